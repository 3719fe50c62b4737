"""`sturdis grow`: expand a running deployment's volumes to the configured size."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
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
from sturdis.cli.shared.terminal import paint

if TYPE_CHECKING:
    from sturdis.deploy.apply.plan import Step
    from sturdis.deploy.grow.plan import GrowPlan
    from sturdis.deploy.grow.run import Grown
    from sturdis.model.spec import Spec


@click.command(cls=FoldingCommand)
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
    deployment = _Deployment(display_spec, claims, plan.files(file, environment))
    progress, line = _GrowProgress(output, deployment, dry_run, yes), WaitingLine(output)
    try:
        grow_result = run.grow(
            ClusterRequest(context, namespace, commands=typed_spec(spec_file, environment)),
            spec,
            seconds=run.GROW_SECONDS if seconds is None else seconds,
            agree=progress.confirm,
            done=progress.on_step_done,
            waiting=line.show,
        )
    except KeyboardInterrupt:
        line.end()
        progress.on_interrupt()
        raise
    finally:
        line.end()
    if output.json:
        output.print_json(_values(deployment, grow_result))
    elif not dry_run:
        output.text(_text(deployment, grow_result))


@dataclass(frozen=True)
class _Deployment:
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
    """Asks for confirmation of the plan, and prints each step when it is done."""

    output: Output
    about: _Deployment
    dry_run: bool
    yes: bool
    agreed: "GrowPlan | None" = None

    def confirm(self, growth: "GrowPlan") -> bool:
        """Show the plan; return whether to carry it out.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in growth.warnings:
            plan_screen.warn(self.output, warning)
        if self.dry_run and not self.output.json:
            self.output.text(screen.sections(_plan_text(self.about, growth), screen.DRY_RUN))
        elif not self.dry_run and not growth.is_done:
            self.output.text(_plan_text(self.about, growth), err=True)
        if self.dry_run:
            return False
        yes = self.yes or not growth.mutating_steps
        advice = (
            f"expand the volume without being asked:\n  {growth.commands.sturdis('grow', '--yes')}"
        )
        cli_output.ask("Expand the volume?", yes=yes, refused="nothing was expanded", do=advice)
        self.agreed = growth
        return True

    def on_step_done(self, step: "Step") -> None:
        """Print a completed step."""
        self.output.info(plan_screen.step_done(step))

    def on_interrupt(self) -> None:
        """Print how to continue, if anything was started."""
        if self.agreed is not None:
            rerun_command = self.agreed.commands.sturdis("grow")
            purpose = "Interrupted. The pod is still running. Continue the expansion:"
            self.output.info(screen.suggestion(purpose, rerun_command))


def _plan_text(deployment: _Deployment, growth: "GrowPlan") -> str:
    remaining = screen.lines(*_gitops_steps(deployment, growth))
    if growth.is_done:
        size = f"the size of {deployment.claim_names} is already {growth.size}"
        return screen.sections(screen.headline(f"Nothing to expand: {size}"), remaining)
    rows = ((paint(action, "yellow"), *rest) for action, *rest in _rows(growth))
    return screen.sections(
        plan_screen.title(deployment.spec.namespace, growth.commands),
        screen.table(("Action", "Object", "Note"), rows),
        growth.downtime and screen.paragraph(f"Downtime: {growth.downtime}."),
        remaining,
    )


def _rows(growth: "GrowPlan") -> Iterator[tuple[str, str, str]]:
    for claim in growth.resize_steps:
        change = claim.changes[0]
        yield "grow", str(claim.ref), f"{change.before} → {change.after}"
    if growth.waits:
        yield "wait for", "the volume", f"until its size is {growth.size}; the pod keeps running"
    if growth.stateful_set is not None:
        step = growth.stateful_set
        yield step.action.value, str(step.ref), step.note


def _gitops_steps(deployment: _Deployment, growth: "GrowPlan") -> Iterator[str]:
    """Yield the manual steps required when GitOps or Helm manages the StatefulSet."""
    if not growth.keeper:
        return
    delete_command = growth.commands.kubectl(
        "delete", "statefulset", deployment.spec.name, "--cascade=orphan"
    )
    if growth.helm_release:
        yield screen.suggestion(
            "Helm cannot change a volume claim template, so it has to re-create the StatefulSet. "
            "Once the volume is expanded, delete the StatefulSet. The pod keeps running:",
            delete_command,
        )
        yield screen.paragraph(
            f"Then upgrade the release {growth.helm_release} with the value "
            f"storage.size={growth.size}."
        )
        return
    yield screen.suggestion(
        f"The StatefulSet is managed by {growth.keeper}, so its size must also change in Git. "
        "Render the manifests:",
        growth.commands.sturdis("render", "-o", "DIR"),
    )
    yield "Commit the files that changed:"
    yield screen.bullets(deployment.files)
    yield screen.suggestion(
        "The sync will fail, because a volume claim template cannot be changed. When it does, "
        "delete the StatefulSet. The pod keeps running:",
        delete_command,
    )
    yield "Then sync again. The new StatefulSet adopts the pod."


def _text(deployment: _Deployment, grow_result: "Grown") -> str:
    growth = grow_result.growth
    if growth.is_done:
        return _plan_text(deployment, growth)
    headline = f"Expanded {deployment.claim_names} to {growth.size} in {grow_result.seconds:.1f}s"
    if growth.keeper and growth.helm_release:
        next_step = "Next, upgrade the Helm release as described above."
    elif growth.keeper:
        next_step = "Next, commit the new size as described above."
    else:
        next_step = screen.suggestion("Check the deployment:", growth.commands.sturdis("verify"))
    result = screen.lines(screen.headline(headline, "green"), _pod_note(deployment, grow_result))
    return screen.sections(result, next_step)


def _pod_note(deployment: _Deployment, grow_result: "Grown") -> str:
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


def _values(deployment: _Deployment, grow_result: "Grown") -> dict[str, object]:
    growth = grow_result.growth
    return {
        "name": deployment.spec.name,
        "namespace": deployment.spec.namespace,
        "claim": deployment.claims[0],
        "claims": list(deployment.claims),
        "size": growth.size,
        "done": grow_result.done,
        "seconds": round(grow_result.seconds, 3),
        "podRanOn": grow_result.ran_on,
        "waits": growth.waits,
        "downtime": growth.downtime or None,
        "steps": [
            {
                "action": step.action.value,
                "object": str(step.ref),
                "note": step.note,
                "changes": [
                    {"path": change.path, "before": change.before, "after": change.after}
                    for change in step.changes
                ],
            }
            for step in growth.mutating_steps
        ],
        "commit": {"keeper": growth.keeper, "files": list(deployment.files)}
        if growth.keeper
        else None,
        "warnings": list(growth.warnings),
    }
