"""`sturdis grow`: grow the volume of a running deployment to the size in its spec."""

import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared import output as cli_output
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
    help="Timeout for the expansion (default: 600s).",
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
    """Expand a deployment's volume to the spec's storage.size.

    Expands the claims, then re-creates the StatefulSet while its pods keep running. Run it again
    after an interruption. If Argo CD or Flux manages the StatefulSet, only the claims are expanded,
    and the remaining steps are printed.
    """
    from msgspec import structs

    from sturdis.deploy.grow import plan, run
    from sturdis.model.render import metadata
    from sturdis.model.spec.load import load_spec_file
    from sturdis.model.target import ClusterRequest

    file = load_spec_file(spec_file)
    spec = file.deployment(environment).spec
    claims = [metadata.claim_name(spec, number) for number in metadata.pod_numbers(spec)]
    shown = structs.replace(spec, namespace=namespace or spec.namespace)
    deployment = _Deployment(shown, claims, plan.files(file, environment))
    progress, line = _GrowProgress(output, deployment, dry_run, yes), WaitingLine(output)
    try:
        grown = run.grow(
            ClusterRequest(context, namespace, commands=typed_spec(spec_file, environment)),
            spec,
            seconds=run.GROW_SECONDS if seconds is None else seconds,
            agree=progress.agree,
            done=progress.done,
            waiting=line.show,
        )
    except KeyboardInterrupt:
        line.end()
        progress.interrupted()
        raise
    finally:
        line.end()
    if output.json:
        output.value(_values(deployment, grown))
    elif not dry_run:
        output.text(_text(deployment, grown))


@dataclass(frozen=True)
class _Deployment:
    """The deployment whose volumes are expanded."""

    spec: "Spec"
    claims: Sequence[str]
    files: Sequence[str]
    """The rendered files that contain the volume size."""

    @property
    def claims_have(self) -> str:
        """The start of a sentence about the volume claims: `a has` or `a, b have`."""
        return f"{', '.join(self.claims)} {'have' if self.claims[1:] else 'has'}"


@dataclass
class _GrowProgress:
    """Asks for confirmation of the plan, and prints each step when it is done."""

    output: Output
    about: _Deployment
    dry_run: bool
    yes: bool
    agreed: "GrowPlan | None" = None

    def agree(self, growth: "GrowPlan") -> bool:
        """Show the plan; return whether to carry it out.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in growth.warnings:
            self.output.warning(warning)
        if self.dry_run and not self.output.json:
            self.output.text(_plan_text(self.about, growth))
        elif not self.dry_run and not growth.is_done:
            self.output.text(_plan_text(self.about, growth), err=True)
        if self.dry_run:
            return False
        yes, do = self.yes or not growth.changing, growth.commands.sturdis("grow", "--yes")
        cli_output.ask("Grow it?", yes=yes, refused="nothing was grown", do=do)
        self.agreed = growth
        return True

    def done(self, step: "Step") -> None:
        """Print a step that is done."""
        self.output.aside(f"done      {step.action.value} {step.ref}")

    def interrupted(self) -> None:
        """Print how to continue, if anything was started."""
        if self.agreed is not None:
            again = self.agreed.commands.sturdis("grow")
            self.output.aside(f"the pod keeps running as before; to continue:\n  {again}")


def _plan_text(deployment: _Deployment, growth: "GrowPlan") -> str:
    if growth.is_done:
        head = f"nothing to do: {deployment.claims_have} {growth.size}"
        return "\n".join((head, *_gitops_steps(deployment, growth)))
    head = f"plan for namespace {deployment.spec.namespace} ({growth.commands.kubectl()}):"
    return "\n".join((head, *_lines(growth), *_gitops_steps(deployment, growth)))


def _lines(growth: "GrowPlan") -> Iterator[str]:
    for claim in growth.claims:
        change = claim.changes[0]
        yield _line("grow", f"{claim.ref}: {change.before} → {change.after}")
    if growth.waits:
        yield _line("wait", f"until the volume has {growth.size}; the pod keeps running")
    if growth.stateful_set is not None:
        step = growth.stateful_set
        yield _line(step.action.value, f"{step.ref}: {step.note}")
    if growth.downtime:
        yield _line("restart", growth.downtime)


def _line(action: str, text: str) -> str:
    return f"  {paint(f'{action:<11}', 'yellow', sys.stderr)}{text}"


def _gitops_steps(deployment: _Deployment, growth: "GrowPlan") -> Iterator[str]:
    """Yield what the user has to do where GitOps manages the StatefulSet."""
    if not growth.keeper:
        return
    if growth.helm_release:
        yield from _helm_steps(deployment, growth)
        return
    yield _line(
        "commit", f"{growth.keeper} manages the StatefulSet, so its size must change in Git:"
    )
    render = growth.commands.sturdis("render", "-o", "DIR")
    orphan = ("delete", "statefulset", deployment.spec.name, "--cascade=orphan")
    yield f"{'':13}{render}, and commit what changed:"
    yield from (f"{'':13}  {path}" for path in deployment.files)
    yield _line("then", "while its sync fails, because a volume template cannot be changed:")
    yield f"{'':13}{growth.commands.kubectl(*orphan)}"
    yield f"{'':13}and sync again; the pod keeps running, and the new StatefulSet adopts it"


def _helm_steps(deployment: _Deployment, growth: "GrowPlan") -> Iterator[str]:
    """Yield what the user has to do where Helm manages the StatefulSet."""
    orphan = ("delete", "statefulset", deployment.spec.name, "--cascade=orphan")
    yield _line(
        "then", "Helm cannot change a volume template, so let it create the StatefulSet again:"
    )
    yield f"{'':13}{growth.commands.kubectl(*orphan)}"
    yield (
        f"{'':13}and upgrade the release {growth.helm_release} with the value "
        f"storage.size={growth.size}; the pod keeps running"
    )


def _text(deployment: _Deployment, grown: "Grown") -> str:
    growth = grown.growth
    if growth.is_done:
        return _plan_text(deployment, growth)
    after = f"after {grown.seconds:.1f}s{_pod_note(deployment, grown)}"
    lines = [f"grown    {deployment.claims_have} {growth.size}, {after}"]
    if growth.keeper and growth.helm_release:
        lines.append("next     upgrade the release, as shown above")
    elif growth.keeper:
        lines.append("next     commit the size, as shown above")
    else:
        lines.append(f"next     {growth.commands.sturdis('verify')}")
    return "\n".join(lines)


def _pod_note(about: _Deployment, grown: "Grown") -> str:
    if grown.ran_on is None:
        return ""
    if about.claims[1:]:
        return "; all pods kept running" if grown.ran_on else "; a pod was replaced meanwhile"
    return (
        f"; pod {about.spec.name}-0 {'kept running' if grown.ran_on else 'was replaced meanwhile'}"
    )


def _values(deployment: _Deployment, grown: "Grown") -> dict[str, object]:
    growth = grown.growth
    return {
        "name": deployment.spec.name,
        "namespace": deployment.spec.namespace,
        "claim": deployment.claims[0],
        "claims": list(deployment.claims),
        "size": growth.size,
        "done": grown.done,
        "seconds": round(grown.seconds, 3),
        "podRanOn": grown.ran_on,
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
            for step in growth.changing
        ],
        "commit": {"keeper": growth.keeper, "files": list(deployment.files)}
        if growth.keeper
        else None,
        "warnings": list(growth.warnings),
    }
