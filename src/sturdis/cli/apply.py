"""`sturdis apply`: deploy Redis to a Kubernetes cluster and wait until it is ready."""

import functools
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import plan_screen, screen
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.help import FoldingCommand
from sturdis.cli.shared.options import (
    current_context_option,
    dry_run_option,
    json_option,
    namespace_option,
    spec_option,
    typed_spec,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import WaitingLine
from sturdis.cli.shared.terminal import is_terminal, paint
from sturdis.errors import CHECK_FAILED, OK, UsageError
from sturdis.text.units import counted

if TYPE_CHECKING:
    from sturdis.deploy.apply.plan import Plan, Step
    from sturdis.deploy.apply.run import Applied
    from sturdis.model.spec import Spec


COLOURS = {"create": "green"} | dict.fromkeys(
    ("change", "re-create", "replace", "hand over", "remove"), "yellow"
)


@click.command(cls=FoldingCommand)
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
    spec = _in_namespace(loaded_spec, namespace)
    target = ClusterRequest(context, namespace, commands=typed_spec(spec_file, environment))
    progress, line = (
        _ApplyProgress(
            output=output, spec=spec, adopt=adopt, dry_run=dry_run, yes=yes, prepare=prepare
        ),
        WaitingLine(output),
    )
    run_apply = functools.partial(run.apply, adopt=adopt, seconds=seconds, waiting=line.show)

    def on_step_done(step: "Step") -> None:
        line.end()
        progress.on_step_done(step)

    try:
        result = (run.prepare if prepare else run_apply)(
            target, loaded_spec, agree=progress.confirm, done=on_step_done
        )
    except KeyboardInterrupt:
        line.end()
        progress.on_interrupt()
        raise
    finally:
        line.end()
    if output.json:
        output.print_json(_values(spec, result))
    elif not dry_run:
        output.text(_prepared_text(result.plan) if prepare else _text(spec, result))
    return CHECK_FAILED if result.not_archived else OK


def _in_namespace(spec: "Spec", namespace: str | None) -> "Spec":
    """Validate the `-n` option and return the config with that namespace.

    Raises:
        UsageError: `usage`: it is a system namespace.
    """
    from msgspec import structs

    from sturdis.model.spec.rules import KUBERNETES_OWN

    if namespace in KUBERNETES_OWN:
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
    adopt: bool
    dry_run: bool
    yes: bool
    prepare: bool = False
    plan: "Plan | None" = None
    agreed: bool = False
    applied: "list[Step]" = field(default_factory=list)

    def confirm(self, plan: "Plan") -> bool:
        """Show the plan; return whether to carry it out.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in plan.warnings:
            plan_screen.warn(self.output, warning)
        if not self.output.json or not self.dry_run:
            ending = screen.DRY_RUN if self.dry_run else ""
            text = screen.sections(_plan_text(self.spec, plan), ending)
            self.output.text(text, err=not self.dry_run)
        self.plan = plan
        if self.dry_run:
            return False
        # A script that only creates objects need not pass --yes.
        yes = (
            self.yes
            or not plan.mutating_steps
            or (plan.is_create_only and not cli_output.can_ask())
        )
        advice = f"apply the plan without being asked:\n  {self._rerun_command(plan, '--yes')}"
        cli_output.ask("Apply this plan?", yes=yes, refused="nothing was applied", do=advice)
        self.agreed = True
        return True

    def _rerun_command(self, plan: "Plan", *extra_args: str) -> str:
        flags = {"--adopt": self.adopt, "--prepare": self.prepare}
        return plan.commands.sturdis("apply", *(flag for flag in flags if flags[flag]), *extra_args)

    def on_step_done(self, step: "Step") -> None:
        """Record and print a completed step."""
        self.applied.append(step)
        self.output.info(plan_screen.step_done(step))

    def on_interrupt(self) -> None:
        """Print how far the deployment got and how to resume it."""
        if self.plan is None or not self.agreed:
            return
        rerun_command = self._rerun_command(self.plan)
        if len(self.applied) < len(self.plan.mutating_steps):
            step = self.plan.mutating_steps[len(self.applied)]
            purpose = (
                f'Interrupted during the step "{step.action.value} {step.ref}", which may be '
                "incomplete. The steps listed above are done. Continue from there:"
            )
            self.output.info(screen.suggestion(purpose, rerun_command))
            return
        purpose = "All changes were applied, and the rollout continues in the cluster. Follow it:"
        watch = self.plan.commands.kubectl("get", "pods,pvc,events")
        self.output.info(screen.suggestion(purpose, watch, rerun_command))


def _plan_text(spec: "Spec", plan: "Plan") -> str:
    if not plan.steps:
        return screen.headline("Nothing to prepare")
    if not plan.mutating_steps:
        current = counted(len(plan.steps), "object is", "objects are")
        steps_with_notes = [step for step in plan.steps if step.note]
        headline = screen.headline(f"Nothing to change: {current} up to date")
        return screen.sections(headline, _steps_table(steps_with_notes))
    return screen.sections(
        plan_screen.title(spec.namespace, plan.commands),
        _steps_table(plan.steps),
        *(_changes_text(step) for step in plan.steps if step.changes),
        plan.downtime and screen.paragraph(f"Downtime: {plan.downtime}."),
    )


def _steps_table(steps: "Sequence[Step]") -> str:
    headers = ["Action", "Object", *(["Note"] if any(step.note for step in steps) else [])]
    rows = (
        (paint(step.action.value, COLOURS.get(step.action.value, "")), str(step.ref), step.note)
        for step in steps
    )
    return screen.table(headers, (row[: len(headers)] for row in rows))


def _changes_text(step: "Step") -> str:
    # Not wrapped, since these are values and diffs.
    lines = (line for change in step.changes for line in str(change).splitlines())
    return screen.lines(f"Changes to {step.ref}:", *(screen.INDENT + line for line in lines))


def _prepared_text(plan: "Plan") -> str:
    from sturdis.deploy.apply.plan import Action

    headline = screen.headline("The deployment is prepared for the change", "green")
    if plan.unchecked:
        warning = "Could not confirm that the new pod will start and work. See the warnings above."
        headline = screen.headline(warning, "yellow")
    steps = "Next, render the manifests if you have not done so yet, then commit and push them."
    if any(step.action is Action.HAND_OVER for step in plan.steps):
        steps += " To keep three servers instead, run this command again with topology: sentinel."
    return screen.sections(headline, screen.paragraph(steps))


def _text(spec: "Spec", applied: "Applied") -> str:
    from sturdis.model.render import objects

    commands, count = applied.plan.commands, len(applied.plan.mutating_steps)
    changed = f"{counted(count, 'object') if count else 'Nothing'} changed"
    if not applied.serves:
        return screen.sections(
            screen.headline(f"Applied without waiting for the pods. {changed}."),
            _login(spec, applied),
            screen.suggestion("Check whether they are ready:", commands.kubectl("get", "pods")),
        )
    address = f"{spec.name}.{spec.namespace}.svc:{objects.served_port(spec)}"
    color = "yellow" if applied.not_archived else "green"
    return screen.sections(
        screen.lines(
            screen.headline(f"Redis is ready at {address}", color),
            f"{changed}. The deployment was ready after {applied.seconds:.1f}s.",
        ),
        _login(spec, applied),
        *_problems_and_notes(spec, applied),
        screen.lines(
            screen.suggestion(
                "Print the connection code for your workers:", commands.sturdis("connect")
            ),
            screen.suggestion(
                "Check that the deployment is safe for BullMQ:", commands.sturdis("verify")
            ),
        ),
    )


def _problems_and_notes(spec: "Spec", applied: "Applied") -> Iterator[str]:
    from sturdis.model.render import network

    if applied.not_archived:
        why, fix = _why_not_archived(applied), applied.not_archived.do
        yield screen.problem("error", "", "nothing is being backed up", why=why, fix=fix)
    if applied.crowded:
        yield screen.problem("warning", "", applied.crowded[0], fix=applied.crowded[1])
    notes = (network.lost_node_notice(spec), applied.first_proof)
    yield screen.lines(*(screen.advice(note, "Note:") for note in notes if note))


def _why_not_archived(applied: "Applied") -> str:
    problem = applied.not_archived
    return f"{problem.what}: {problem.why}" if problem else ""


def _login(spec: "Spec", applied: "Applied") -> str:
    """Describe a newly created password; empty if there is none.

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
        return screen.lines(shown_once, screen.fields([login], screen.INDENT))
    path = f"jsonpath={{.data.{metadata.PASSWORD_KEY}}}"
    show = applied.plan.commands.kubectl("get", "secret", applied.secret.name, "-o", path)
    return screen.suggestion("A password was generated. Print it:", f"{show} | base64 -d")


def _values(spec: "Spec", applied: "Applied") -> dict[str, object]:
    return {
        "name": spec.name,
        "namespace": spec.namespace,
        "serves": applied.serves,
        "not_archived": _why_not_archived(applied) or None,
        "seconds": round(applied.seconds, 3),
        "changed": len(applied.plan.mutating_steps) if applied.done else 0,
        "steps": [
            {
                "action": step.action.value,
                "object": str(step.ref),
                "note": step.note,
                "changes": [
                    {
                        "path": change.path,
                        "before": change.before,
                        "after": change.after,
                        "lines": list(change.lines),
                    }
                    for change in step.changes
                ],
            }
            for step in applied.plan.steps
        ],
        "downtime": applied.plan.downtime or None,
        "warnings": list(applied.plan.warnings),
        "unchecked": list(applied.plan.unchecked),
    }
