"""`sturdis apply`: deploy the spec to a cluster, and wait until it serves."""

import functools
import sys
from dataclasses import dataclass, field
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
from sturdis.cli.shared.terminal import is_terminal, paint
from sturdis.errors import CHECK_FAILED, OK, UsageError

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
@click.option("--adopt", is_flag=True, help="Take over existing objects and their volume claim.")
@click.option(
    "--prepare",
    is_flag=True,
    help="Only prepare the servers for a change that GitOps will apply.",
)
@dry_run_option
@yes_option
@click.option(
    "--wait",
    "seconds",
    type=Seconds(min=0),
    metavar="SECONDS",
    help="Timeout for readiness; 0 does not wait (default: the startup budget plus 120s). "
    "A new proxy is always awaited before clients are sent to it: this long, or else 180s.",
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
    """Deploy the spec to Kubernetes, and wait until ready.

    Shows the plan and asks before it changes anything. A second run changes nothing.
    """
    from sturdis.deploy.apply import run
    from sturdis.model.spec import load
    from sturdis.model.target import ClusterRequest

    written = load.load_spec(spec_file, environment)
    spec = _in_namespace(written, namespace)
    target = ClusterRequest(context, namespace, commands=typed_spec(spec_file, environment))
    progress, line = _ApplyProgress(output, spec, adopt, dry_run, yes, prepare), WaitingLine(output)
    act = functools.partial(run.apply, adopt=adopt, seconds=seconds, waiting=line.show)

    def done(step: "Step") -> None:
        line.end()
        progress.done(step)

    try:
        applied = (run.prepare if prepare else act)(
            target, written, agree=progress.agree, done=done
        )
    except KeyboardInterrupt:
        line.end()
        progress.interrupted()
        raise
    finally:
        line.end()
    if output.json:
        output.value(_values(spec, applied))
    elif not dry_run:
        output.text(_prepared_text(applied.plan) if prepare else _text(spec, applied))
    return CHECK_FAILED if applied.not_archived else OK


def _in_namespace(spec: "Spec", namespace: str | None) -> "Spec":
    """Return the spec with the namespace of `-n`, validated like the spec's own namespace.

    Raises:
        UsageError: `usage`: it is a system namespace.
    """
    from msgspec import structs

    from sturdis.model.spec.rules import KUBERNETES_OWN

    if namespace in KUBERNETES_OWN:
        raise UsageError(
            "usage",
            f"{namespace} is a system namespace",
            why="the deployment's Pod Security labels would keep the pods there from restarting",
            do="name another namespace with -n",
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

    def agree(self, plan: "Plan") -> bool:
        """Show the plan; return whether to carry it out.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in plan.warnings:
            self.output.warning(warning)
        if not self.output.json or not self.dry_run:
            self.output.text(_plan_text(self.spec, plan), err=not self.dry_run)
        self.plan = plan
        if self.dry_run:
            return False
        # A script that only creates objects need not pass --yes.
        yes = self.yes or not plan.changing or (plan.only_creates and not cli_output.can_ask())
        do = self._rerun_command(plan, "--yes")
        cli_output.ask("Apply it?", yes=yes, refused="nothing was applied", do=do)
        self.agreed = True
        return True

    def _rerun_command(self, plan: "Plan", *more: str) -> str:
        flags = {"--adopt": self.adopt, "--prepare": self.prepare}
        return plan.commands.sturdis("apply", *(flag for flag in flags if flags[flag]), *more)

    def done(self, step: "Step") -> None:
        """Print a step that is done."""
        self.applied.append(step)
        self.output.aside(f"done      {step.action.value} {step.ref}")

    def interrupted(self) -> None:
        """Print what is done already, and how to continue."""
        if self.plan is None or not self.agreed:
            return
        again = self._rerun_command(self.plan)
        if len(self.applied) < len(self.plan.changing):
            step = self.plan.changing[len(self.applied)]
            self.output.aside(
                f"interrupted during {step.action.value} {step.ref}, which may be half done; the "
                f"steps listed above are complete\n  {again}\n    continues from there"
            )
            return
        self.output.aside(
            "everything is applied, and the rollout continues; to watch it:\n"
            f"  {self.plan.commands.kubectl('get', 'pods,pvc,events')}\n  {again}"
        )


def _plan_text(spec: "Spec", plan: "Plan") -> str:
    if not plan.steps:
        return "nothing to prepare"
    if not plan.changing:
        return f"nothing to change: {len(plan.steps)} objects are as in the spec" + _kept(plan)
    head = f"plan for namespace {spec.namespace} ({plan.commands.kubectl()}):"
    return "\n".join(filter(None, (head, *map(_step_text, plan.steps), plan.downtime)))


def _kept(plan: "Plan") -> str:
    return "".join(f"\n{_step_text(step)}" for step in plan.steps if step.note)


def _step_text(step: "Step") -> str:
    action = step.action.value
    label = f"{action:<11}"
    coloured = paint(label, COLOURS[action], sys.stderr) if action in COLOURS else label
    lines = [f"  {coloured}{step.ref}" + (f": {step.note}" if step.note else "")]
    lines += [" " * 15 + line for change in step.changes for line in str(change).splitlines()]
    return "\n".join(lines)


def _prepared_text(plan: "Plan") -> str:
    from sturdis.deploy.apply.plan import Action

    verdict = "ready    for the spec"
    if plan.unchecked:
        verdict = "unknown  whether the new pod will start and serve; see the warnings above"
    text = f"{verdict}\nnext     render, if you have not yet; then commit and push"
    if any(step.action is Action.HAND_OVER for step in plan.steps):
        text += "; to keep three servers instead, run this again with topology: sentinel"
    return text


def _text(spec: "Spec", applied: "Applied") -> str:
    from sturdis.model.render import network, objects

    commands = applied.plan.commands
    login = _login(spec, applied)
    changed = len(applied.plan.changing)
    what = f"{changed} objects changed" if changed else "nothing changed"
    if not applied.serves:
        return f"applied  {what}; did not wait\nnext     {commands.kubectl('get', 'pods')}{login}"
    where = f"{spec.name}.{spec.namespace}.svc:{objects.served_port(spec)}"
    notes = (network.lost_node_notice(spec), "; ".join(applied.crowded or ()), applied.first_proof)
    noted = "".join(f"\nnote     {note}" for note in notes if note)
    return (
        f"serves   {where}, after {applied.seconds:.1f}s; "
        f"{what}{login}\nworkers  {commands.sturdis('connect')}\n           prints their connection"
        f"{noted}\nnext     {commands.sturdis('verify')}{_not_archived(applied)}"
    )


def _not_archived(applied: "Applied") -> str:
    if applied.not_archived is None:
        return ""
    why, do = _why_not_archived(applied), applied.not_archived.do
    return f"\n{paint('problem', 'red')}  nothing is archived: {why}\ndo       {do}"


def _why_not_archived(applied: "Applied") -> str:
    trouble = applied.not_archived
    return f"{trouble.what}: {trouble.why}" if trouble else ""


def _login(spec: "Spec", applied: "Applied") -> str:
    """Describe a newly created password; empty if there is none.

    It is printed only on a terminal. Otherwise the kubectl command that reads it is shown.
    """
    if applied.secret is None:
        return ""
    from sturdis.model.render import metadata, objects

    if is_terminal(sys.stdout):
        password = applied.secret.passwords[metadata.PASSWORD_KEY]
        if metadata.is_replicated(spec) and not metadata.has_proxy(spec):
            return f"\npassword {password}    (shown this once)"
        return f"\naddress  redis://:{password}@{objects.client_host(spec)}    (shown this once)"
    path = f"jsonpath={{.data.{metadata.PASSWORD_KEY}}}"
    show = applied.plan.commands.kubectl("get", "secret", applied.secret.name, "-o", path)
    return f"\npassword {show} | base64 -d"


def _values(spec: "Spec", applied: "Applied") -> dict[str, object]:
    return {
        "name": spec.name,
        "namespace": spec.namespace,
        "serves": applied.serves,
        "not_archived": _why_not_archived(applied) or None,
        "seconds": round(applied.seconds, 3),
        "changed": len(applied.plan.changing) if applied.done else 0,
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
