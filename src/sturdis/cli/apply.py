"""`sturdis apply`: deploy Redis to a Kubernetes cluster and wait until it is ready."""

import functools
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import plan_screen, rerun, screen
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.options import (
    current_context_option,
    dry_run_option,
    json_option,
    make_command_builder,
    namespace_option,
    spec_option,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import KubernetesProgress
from sturdis.cli.shared.terminal import colorize, is_terminal
from sturdis.errors import CHECK_FAILED, OK, UsageError
from sturdis.text.units import pluralize

if TYPE_CHECKING:
    from sturdis.deploy.apply.plan import ApplyPlan, ApplyStep
    from sturdis.deploy.apply.run import ApplyResult
    from sturdis.model.spec import Spec


ACTION_COLORS = {"create": "green"} | dict.fromkeys(
    ("change", "re-create", "replace", "hand over", "remove"), "yellow"
)


@click.command(cls=SturdisCommand)
@spec_option()
@current_context_option
@namespace_option
@click.option(
    "--adopt",
    is_flag=True,
    help="Take over existing objects that Sturdis did not create, including their volume.",
)
@click.option(
    "--prepare",
    is_flag=True,
    help="Only prepare the running servers for a change that Argo CD or Flux will apply.",
)
@dry_run_option
@yes_option
@click.option(
    "--wait",
    "seconds",
    type=Seconds(min=0),
    metavar="SECONDS",
    help="How long to wait for the deployment to become ready; 0 does not wait (default: the "
    "startup timeout plus 120s). Sturdis always waits for a new proxy before sending clients "
    "to it, for the same timeout (180s if none is set).",
)
@json_option
@click.pass_obj
def command(
    output: Output,
    spec_file: Path | None,
    environment: str | None,
    context: str | None,
    namespace: str | None,
    adopt: bool,
    prepare: bool,
    dry_run: bool,
    yes: bool,
    seconds: float | None,
) -> int:
    """Deploy Redis to Kubernetes and wait until it is ready.

    Compares sturdis.yaml with the cluster, shows a plan, and asks for confirmation before making
    changes. It is safe to run again: objects that are up to date are left alone.
    """
    from sturdis.deploy.apply import run
    from sturdis.model.spec import load
    from sturdis.model.target import ClusterRequest

    loaded_spec = load.load_spec(spec_file, environment)
    spec = _override_namespace(loaded_spec, namespace)
    target = ClusterRequest(
        context, namespace, commands=make_command_builder(spec_file, environment)
    )
    progress = _ApplyProgress(output=output, spec=spec, dry_run=dry_run, yes=yes)
    line = KubernetesProgress(output)
    run_apply = functools.partial(run.apply, adopt=adopt, seconds=seconds, waiting=line.show)

    def on_step_done(step: "ApplyStep") -> None:
        line.end()
        progress.on_step_done(step)

    try:
        result = (run.prepare if prepare else run_apply)(
            target, loaded_spec, confirm=progress.confirm, on_step=on_step_done
        )
    except KeyboardInterrupt:
        line.end()
        progress.on_interrupt()
        raise
    finally:
        line.end()
    for warning in result.plan.warnings[len((progress.plan or result.plan).warnings) :]:
        plan_screen.warn(output, warning)  # found after the confirmation
    if output.json:
        output.print_json(_result_to_dict(spec, result))
    elif not dry_run:
        output.text(
            _format_prepare_result(result.plan) if prepare else _format_result(spec, result)
        )
    return CHECK_FAILED if result.not_archived else OK


def _override_namespace(spec: "Spec", namespace: str | None) -> "Spec":
    """Validate the `-n` option and return the config with that namespace.

    Raises:
        UsageError: `usage` if the namespace is a system namespace.
    """
    from msgspec import structs

    from sturdis.model.spec.rules import SYSTEM_NAMESPACES

    if namespace in SYSTEM_NAMESPACES:
        raise UsageError(
            "usage",
            f"{namespace} is a system namespace",
            why="the deployment's Pod Security labels would prevent the system pods from "
            "restarting",
            do="pass another namespace to -n",
        )
    return spec if namespace is None else structs.replace(spec, namespace=namespace)


@dataclass
class _ApplyProgress:
    """Asks for confirmation of the plan, and prints each step when it is done."""

    output: Output
    spec: "Spec"
    dry_run: bool
    yes: bool
    plan: "ApplyPlan | None" = None
    agreed: bool = False
    applied: "list[ApplyStep]" = field(default_factory=list)

    def confirm(self, plan: "ApplyPlan") -> bool:
        """Show the plan and return whether to proceed.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in plan.warnings:
            plan_screen.warn(self.output, warning)
        if not self.output.json or not self.dry_run:
            ending = screen.DRY_RUN_MESSAGE if self.dry_run else ""
            text = screen.join_sections(_format_plan(self.spec, plan), ending)
            self.output.text(text, err=not self.dry_run)
        self.plan = plan
        if self.dry_run:
            return False
        # A script that only creates objects need not pass --yes.
        yes = (
            self.yes
            or not plan.mutating_steps
            or (plan.is_create_only and not cli_output.can_prompt())
        )
        advice = f"apply the plan without being asked:\n  {rerun.suggest_rerun('--yes')}"
        cli_output.confirm("Apply this plan?", yes=yes, refused="nothing was applied", do=advice)
        self.agreed = True
        return True

    def on_step_done(self, step: "ApplyStep") -> None:
        """Record and print a completed step."""
        self.applied.append(step)
        self.output.info(plan_screen.format_completed_step(step))

    def on_interrupt(self) -> None:
        """Print how far the deployment got and how to resume it."""
        if self.plan is None or not self.agreed:
            return
        rerun_command = rerun.suggest_resuming()
        if len(self.applied) < len(self.plan.mutating_steps):
            step = self.plan.mutating_steps[len(self.applied)]
            purpose = (
                f'Interrupted during the step "{step.action.value} {step.ref}", which may be '
                "incomplete. The steps listed above are done. Continue from there:"
            )
            self.output.info(screen.format_suggestion(purpose, rerun_command))
            return
        purpose = "All changes were applied, and the rollout continues in the cluster. Follow it:"
        watch = self.plan.commands.kubectl("get", "pods,pvc,events")
        self.output.info(screen.format_suggestion(purpose, watch, rerun_command))


def _format_plan(spec: "Spec", plan: "ApplyPlan") -> str:
    if not plan.steps:
        headline = screen.format_headline("Nothing to prepare")
        return screen.join_sections(headline, _format_differences(plan))
    if not plan.mutating_steps:
        current = pluralize(len(plan.steps), "object is", "objects are")
        steps_with_notes = [step for step in plan.steps if step.note]
        headline = screen.format_headline(f"Nothing to change: {current} up to date")
        return screen.join_sections(headline, _format_steps_table(steps_with_notes))
    return screen.join_sections(
        plan_screen.format_title(spec.namespace, plan.commands),
        _format_steps_table(plan.steps),
        *(_format_changes(step) for step in plan.steps if step.changes),
        _format_differences(plan),
        plan.downtime and screen.wrap_paragraph(f"Downtime: {plan.downtime}."),
    )


def _format_differences(plan: "ApplyPlan") -> str:
    from sturdis.deploy.apply.config_suggestions import format_merge_advice

    if not plan.differences:
        return ""
    heading = "Differences from the running deployment:"
    sections = [screen.join_lines(heading, screen.format_bullets(map(str, plan.differences)))]
    if plan.suggested_config:
        advice = format_merge_advice(plan.suggested_config, plan.commands)
        sections.append(screen.format_advice(advice, "Optional:"))
    return screen.join_sections(*sections)


def _format_steps_table(steps: "Sequence[ApplyStep]") -> str:
    headers = ["Action", "Object", *(["Note"] if any(step.note for step in steps) else [])]
    rows = (
        (
            colorize(step.action.value, ACTION_COLORS.get(step.action.value, "")),
            str(step.ref),
            step.note,
        )
        for step in steps
    )
    return screen.format_table(headers, (row[: len(headers)] for row in rows))


def _format_changes(step: "ApplyStep") -> str:
    # Not wrapped, since these are values and diffs.
    lines = (line for change in step.changes for line in str(change).splitlines())
    return screen.join_lines(f"Changes to {step.ref}:", *(screen.INDENT + line for line in lines))


def _format_prepare_result(plan: "ApplyPlan") -> str:
    from sturdis.deploy.apply.plan import Action

    headline = screen.format_headline("The deployment is prepared for the change", "green")
    if plan.unchecked:
        warning = "Could not confirm that the new pod will start and work. See the warnings above."
        headline = screen.format_headline(warning, "yellow")
    steps = "Next, render the manifests if you have not done so yet, then commit and push them."
    if any(step.action is Action.HAND_OVER for step in plan.steps):
        steps += " To keep three servers instead, run this command again with topology: sentinel."
    check = screen.format_suggestion(
        "After the rollout, check that the Services and Prometheus reach Redis:",
        plan.commands.sturdis("verify"),
    )
    return screen.join_sections(headline, screen.wrap_paragraph(steps), check)


def _format_result(spec: "Spec", applied: "ApplyResult") -> str:
    from sturdis.model.render import objects

    commands = applied.plan.commands
    count = len(applied.plan.mutating_steps)
    changed = f"{pluralize(count, 'object') if count else 'Nothing'} changed"
    if not applied.serves:
        return screen.join_sections(
            screen.format_headline(f"Applied without waiting for the pods. {changed}."),
            _format_credentials(spec, applied),
            screen.format_suggestion(
                "Check whether they are ready:", commands.kubectl("get", "pods")
            ),
        )
    address = f"{spec.name}.{spec.namespace}.svc:{objects.get_service_port(spec)}"
    color = "yellow" if applied.not_archived else "green"
    return screen.join_sections(
        screen.join_lines(
            screen.format_headline(f"Redis is ready at {address}", color),
            f"{changed}. The deployment was ready after {applied.seconds:.1f}s.",
        ),
        _format_credentials(spec, applied),
        *_format_problems_and_notes(spec, applied),
        screen.join_lines(
            screen.format_suggestion(
                "Print the connection code for your workers:", commands.sturdis("connect")
            ),
            screen.format_suggestion(
                "Check that the deployment is safe for BullMQ:", commands.sturdis("verify")
            ),
        ),
    )


def _format_problems_and_notes(spec: "Spec", applied: "ApplyResult") -> Iterator[str]:
    from sturdis.model.render import network

    if applied.not_archived:
        why = _describe_backup_problem(applied)
        fix = applied.not_archived.do
        yield screen.format_problem("error", "", "nothing is being backed up", why=why, fix=fix)
    if applied.crowded:
        yield screen.format_problem("warning", "", applied.crowded[0], fix=applied.crowded[1])
    notes = (network.get_node_failure_advice(spec), applied.first_proof)
    yield screen.join_lines(*(screen.format_advice(note, "Note:") for note in notes if note))


def _describe_backup_problem(applied: "ApplyResult") -> str:
    problem = applied.not_archived
    return f"{problem.what}: {problem.why}" if problem else ""


def _format_credentials(spec: "Spec", applied: "ApplyResult") -> str:
    """Describe the newly created password, or return an empty string if there is none.

    It is printed only on a terminal. Otherwise the kubectl command that reads it is shown.
    """
    if applied.secret is None:
        return ""
    from sturdis.model.render import metadata, objects

    if is_terminal(sys.stdout):
        password = applied.secret.passwords[metadata.PASSWORD_KEY]
        login = "URL", f"redis://:{password}@{objects.client_host(spec)}"
        if metadata.is_replicated(spec) and not metadata.has_proxy(spec):
            login = "Password", password
        shown_once = "A password was generated. It is shown only this once:"
        return screen.join_lines(shown_once, screen.format_fields([login], screen.INDENT))
    path = f"jsonpath={{.data.{metadata.PASSWORD_KEY}}}"
    show = applied.plan.commands.kubectl("get", "secret", applied.secret.name, "-o", path)
    return screen.format_suggestion("A password was generated. Print it:", f"{show} | base64 -d")


def _result_to_dict(spec: "Spec", applied: "ApplyResult") -> dict[str, object]:
    return {
        "name": spec.name,
        "namespace": spec.namespace,
        "serves": applied.serves,
        "not_archived": _describe_backup_problem(applied) or None,
        "seconds": round(applied.seconds, 3),
        "changed": len(applied.plan.mutating_steps) if applied.is_applied else 0,
        "steps": [step.to_dict() for step in applied.plan.steps],
        "downtime": applied.plan.downtime or None,
        "warnings": list(applied.plan.warnings),
        "unchecked": list(applied.plan.unchecked),
        "differences": [
            {"id": item.id, "description": item.description, "accepted": item.is_accepted}
            for item in applied.plan.differences
        ],
        "suggested_config": list(applied.plan.suggested_config),
    }
