"""`sturdis grow`: expand a running deployment's volumes to the configured size."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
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
from sturdis.cli.shared.terminal import colorize

if TYPE_CHECKING:
    from sturdis.deploy.apply.plan import ApplyStep
    from sturdis.deploy.grow.plan import GrowPlan
    from sturdis.deploy.grow.run import GrowResult
    from sturdis.model.spec import Spec


@click.command(cls=SturdisCommand)
@spec_option()
@current_context_option
@namespace_option
@dry_run_option
@yes_option
@click.option(
    "--wait",
    "seconds",
    type=Seconds(min=0, min_open=True),
    metavar="SECONDS",
    help="How long to wait for the volume to be expanded (default: 600s).",
)
@json_option
@click.pass_obj
def command(
    output: Output,
    spec_file: Path | None,
    environment: str | None,
    context: str | None,
    namespace: str | None,
    dry_run: bool,
    yes: bool,
    seconds: float | None,
) -> None:
    """Expand the volumes of a Kubernetes deployment.

    Increase storage.size in sturdis.yaml, then run this command. It expands the volume claims
    (PVCs) and re-creates the StatefulSet while the pods keep running. If it is interrupted, run it
    again to continue.

    If Argo CD or Flux manages the StatefulSet, only the PVCs are expanded, and the remaining steps
    are printed.
    """
    from msgspec import structs

    from sturdis.deploy.grow import plan, run
    from sturdis.model.render import metadata
    from sturdis.model.spec.load import load_spec_file
    from sturdis.model.target import ClusterRequest

    file = load_spec_file(spec_file)
    spec = file.get_deployment(environment).spec
    claims = [metadata.claim_name(spec, number) for number in metadata.pod_numbers(spec)]
    display_spec = structs.replace(spec, namespace=namespace or spec.namespace)
    deployment = _GrowTarget(display_spec, claims, plan.list_affected_files(file, environment))
    progress = _GrowProgress(output, deployment, dry_run, yes)
    line = KubernetesProgress(output)
    try:
        grow_result = run.grow(
            ClusterRequest(
                context, namespace, commands=make_command_builder(spec_file, environment)
            ),
            spec,
            seconds=run.RESIZE_TIMEOUT_SECONDS if seconds is None else seconds,
            confirm=progress.confirm,
            on_step=progress.on_step_done,
            waiting=line.show,
        )
    except KeyboardInterrupt:
        line.end()
        progress.on_interrupt()
        raise
    finally:
        line.end()
    if output.json:
        output.print_json(_result_to_dict(deployment, grow_result))
    elif not dry_run:
        output.text(_format_result(deployment, grow_result))


@dataclass(frozen=True)
class _GrowTarget:
    """The deployment whose volumes are expanded."""

    spec: "Spec"
    claims: Sequence[str]
    files: Sequence[str]
    """The rendered files that contain the volume size."""

    @property
    def claim_names(self) -> str:
        """The volume claim names formatted for display, such as `PVC a` or `PVCs a, b`."""
        return f"{'PVCs' if self.claims[1:] else 'PVC'} {', '.join(self.claims)}"


@dataclass
class _GrowProgress:
    """Prompts to confirm the plan and prints each completed step."""

    output: Output
    about: _GrowTarget
    dry_run: bool
    yes: bool
    agreed: "GrowPlan | None" = None

    def confirm(self, growth: "GrowPlan") -> bool:
        """Show the plan and return whether to proceed.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in growth.warnings:
            plan_screen.warn(self.output, warning)
        if self.dry_run and not self.output.json:
            self.output.text(
                screen.join_sections(_format_plan(self.about, growth), screen.DRY_RUN_MESSAGE)
            )
        elif not self.dry_run and not growth.is_done:
            self.output.text(_format_plan(self.about, growth), err=True)
        if self.dry_run:
            return False
        yes = self.yes or not growth.mutating_steps
        advice = f"expand the volume without being asked:\n  {rerun.suggest_rerun('--yes')}"
        cli_output.confirm("Expand the volume?", yes=yes, refused="nothing was expanded", do=advice)
        self.agreed = growth
        return True

    def on_step_done(self, step: "ApplyStep") -> None:
        """Print a completed step."""
        self.output.info(plan_screen.format_completed_step(step))

    def on_interrupt(self) -> None:
        """Print instructions for resuming if the expansion had already started."""
        if self.agreed is not None:
            rerun_command = rerun.suggest_resuming()
            purpose = "Interrupted. The pod is still running. Continue the expansion:"
            self.output.info(screen.format_suggestion(purpose, rerun_command))


def _format_plan(deployment: _GrowTarget, growth: "GrowPlan") -> str:
    remaining = screen.join_lines(*_format_gitops_steps(deployment, growth))
    if growth.is_done:
        size = f"the size of {deployment.claim_names} is already {growth.size}"
        return screen.join_sections(screen.format_headline(f"Nothing to expand: {size}"), remaining)
    rows = ((colorize(action, "yellow"), *rest) for action, *rest in _iter_plan_rows(growth))
    return screen.join_sections(
        plan_screen.format_title(deployment.spec.namespace, growth.commands),
        screen.format_table(("Action", "Object", "Note"), rows),
        growth.downtime and screen.wrap_paragraph(f"Downtime: {growth.downtime}."),
        remaining,
    )


def _iter_plan_rows(growth: "GrowPlan") -> Iterator[tuple[str, str, str]]:
    for claim in growth.resize_steps:
        change = claim.changes[0]
        yield "grow", str(claim.ref), f"{change.before} → {change.after}"
    if growth.waits:
        yield "wait for", "the volume", f"until its size is {growth.size}; the pod keeps running"
    if growth.stateful_set is not None:
        step = growth.stateful_set
        yield step.action.value, str(step.ref), step.note


def _format_gitops_steps(deployment: _GrowTarget, growth: "GrowPlan") -> Iterator[str]:
    """Yield the manual steps required when GitOps or Helm manages the StatefulSet."""
    if not growth.keeper:
        return
    delete_command = growth.commands.kubectl(
        "delete", "statefulset", deployment.spec.name, "--cascade=orphan"
    )
    if growth.helm_release:
        yield screen.format_suggestion(
            "Helm cannot change a volume claim template, so it has to re-create the StatefulSet. "
            "Once the volume is expanded, delete the StatefulSet. The pod keeps running:",
            delete_command,
        )
        yield screen.wrap_paragraph(
            f"Then upgrade the release {growth.helm_release} with the value "
            f"storage.size={growth.size}."
        )
        return
    yield screen.format_suggestion(
        f"The StatefulSet is managed by {growth.keeper}, so its size must also change in Git. "
        "Render the manifests:",
        growth.commands.sturdis("render"),
    )
    yield "Commit the files that changed:"
    yield screen.format_bullets(deployment.files)
    yield screen.format_suggestion(
        "The sync will fail, because a volume claim template cannot be changed. When it does, "
        "delete the StatefulSet. The pod keeps running:",
        delete_command,
    )
    yield "Then sync again. The new StatefulSet adopts the pod."


def _format_result(deployment: _GrowTarget, grow_result: "GrowResult") -> str:
    growth = grow_result.growth
    if growth.is_done:
        return _format_plan(deployment, growth)
    headline = f"Expanded {deployment.claim_names} to {growth.size} in {grow_result.seconds:.1f}s"
    if growth.keeper and growth.helm_release:
        next_step = "Next, upgrade the Helm release as described above."
    elif growth.keeper:
        next_step = "Next, commit the new size as described above."
    else:
        next_step = screen.format_suggestion(
            "Check the deployment:", growth.commands.sturdis("verify")
        )
    result = screen.join_lines(
        screen.format_headline(headline, "green"), _format_pod_note(deployment, grow_result)
    )
    return screen.join_sections(result, next_step)


def _format_pod_note(deployment: _GrowTarget, grow_result: "GrowResult") -> str:
    if grow_result.ran_on is None:
        return ""
    if deployment.claims[1:]:
        return (
            "All pods kept running."
            if grow_result.ran_on
            else "A pod was replaced in the meantime."
        )
    outcome = "kept running" if grow_result.ran_on else "was replaced in the meantime"
    return f"Pod {deployment.spec.name}-0 {outcome}."


def _result_to_dict(deployment: _GrowTarget, grow_result: "GrowResult") -> dict[str, object]:
    growth = grow_result.growth
    return {
        "name": deployment.spec.name,
        "namespace": deployment.spec.namespace,
        "claim": deployment.claims[0],
        "claims": list(deployment.claims),
        "size": growth.size,
        "done": grow_result.is_applied,
        "seconds": round(grow_result.seconds, 3),
        "podRanOn": grow_result.ran_on,
        "waits": growth.waits,
        "downtime": growth.downtime or None,
        "steps": [step.to_dict() for step in growth.mutating_steps],
        "commit": {"keeper": growth.keeper, "files": list(deployment.files)}
        if growth.keeper
        else None,
        "warnings": list(growth.warnings),
    }
