"""`sturdis migrate`: move all jobs to another server, without losing one."""

from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import Place, place_options
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.help import FoldingCommand
from sturdis.cli.shared.options import (
    ReachOptions,
    dry_run_option,
    json_option,
    typed_spec,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import StageLine
from sturdis.errors import TargetError
from sturdis.model.address import NO_FILES
from sturdis.text.units import counted, human_bytes, listed

if TYPE_CHECKING:
    from sturdis.data.migrate.plan import Goal
    from sturdis.data.migrate.run import Moved, MovePlan
    from sturdis.model.target import ClusterRequest, TargetRequest


@click.command(cls=FoldingCommand)
@click.option("--from", "source", required=True, metavar="ADDRESS", help="The old server.")
@click.option(
    "--to",
    "target",
    metavar="ADDRESS",
    help="The new, empty server; or use --context.",
)
@click.option("--confirm", is_flag=True, help="Finish the migration; --abort is then impossible.")
@click.option("--abort", is_flag=True, help="Roll back, keeping the writes made since the switch.")
@click.option(
    "--forward",
    is_flag=True,
    help="Keep the old address working: repoint its Service, or on the old server's machine "
    "proxy until Ctrl-C.",
)
@click.option(
    "--copy",
    "copies",
    is_flag=True,
    help="Copy keys, for servers that refuse REPLICAOF. With --abort, replace the old "
    "server's stale data.",
)
@dry_run_option
@yes_option
@click.option(
    "--wait",
    "seconds",
    type=Seconds(min=0),
    default=600,
    metavar="SECONDS",
    help="Timeout for clients to disconnect (default: 600s).",
)
@click.option(
    "--grace",
    type=Seconds(min=0, max=4),
    default=0.5,
    metavar="SECONDS",
    help="Time for clients to read their last replies (default: 0.5s).",
)
@click.option(
    "--to-password-file", metavar="FILE", help="The new server's password, if it differs."
)
@place_options
@json_option
@click.pass_obj
def command(
    output: Output,
    source: str,
    target: str | None,
    confirm: bool,
    abort: bool,
    forward: bool,
    copies: bool,
    dry_run: bool,
    yes: bool,
    seconds: float,
    grace: float,
    to_password_file: str | None,
    place: Place,
) -> int:
    """Move all data to another server, losing no job.

    The new server replicates the old one while jobs run. Once the clients have disconnected, the
    two are compared and the new one takes over; the old one keeps its data, read-only. Users,
    passwords and settings are not moved. Run it again after an interruption. With --context, --from
    is the address that clients in the cluster use: redis://SERVICE.NAMESPACE.

    Exit status: 1 if the old server accepted jobs after the switch, or is still in use.
    """
    from sturdis.data.migrate import run
    from sturdis.model.target import TargetRequest

    goal = _goal(confirm=confirm, abort=abort, forward=forward, copies=copies)
    verb = ("migrate", "--from", source, "--to", target or "ADDRESS")
    old, spec = place.reach.server(output, source, *verb), place.spec
    new = _new_server(output, target, place, to_password_file, verb)
    with _Progress(output, forward, dry_run, yes, StageLine(output)) as progress:
        agree, show_stage = progress.agree, progress.line.show
        if forward and isinstance(new, TargetRequest):
            run.forward(old, new, agree=agree, done=progress.done, tell=show_stage, grace=grace)
            return 0
        moved = run.migrate(
            old, new, goal, agree=agree, tell=show_stage, seconds=seconds, grace=grace,
            copies=copies, forwards=forward, spec=spec,
        )  # fmt: skip
        progress.done(moved)
    return 1 if moved.strays or moved.astray else 0


def _new_server(
    output: Output,
    target: str | None,
    place: Place,
    password_file: str | None,
    verb: tuple[str, ...],
) -> "TargetRequest | ClusterRequest":
    """Return the new server: at an address, or the deployment in a cluster.

    Raises:
        UsageError: None is named, or both are.
    """
    where, reach = place.where, place.reach
    if where.names_a_cluster(target):
        typed = typed_spec(place.spec_file, place.environment)
        return ReachOptions(password_file, NO_FILES).deployment(output, where, typed=typed)
    if target is None:
        raise click.UsageError("name the new server: --to ADDRESS, or --context CONTEXT")
    target_options = replace(reach, password_file=password_file or reach.password_file)
    return target_options.server(output, target, *verb)


def _goal(*, confirm: bool, abort: bool, forward: bool, copies: bool) -> "Goal":
    from sturdis.data.migrate.plan import Goal

    if confirm + abort + forward > 1 or (forward and copies):
        raise click.UsageError(
            "--confirm, --abort and --forward exclude each other, and so do --forward and --copy"
        )
    return Goal.CONFIRM if confirm else Goal.ABORT if abort else Goal.MOVE


@dataclass
class _Progress(AbstractContextManager["_Progress"]):
    """Asks for confirmation of the plan, and prints what was done."""

    output: Output
    forward: bool
    dry_run: bool
    yes: bool
    line: StageLine
    agreed: "MovePlan | None" = None

    def agree(self, planned: "MovePlan") -> bool:
        """Show the plan; return whether to carry it out.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in planned.warnings:
            self.output.warning(warning)
        if not (self.dry_run and self.output.json):
            self.output.text(_plan_text(planned, forward=self.forward), err=not self.dry_run)
        if self.dry_run:
            return False
        do = _rerun_command(planned, *self._options(planned), "--yes")
        question = _QUESTIONS[planned.goal.value]
        cli_output.ask(question, yes=self.yes, refused="nothing was changed", do=do)
        self.agreed = planned
        return True

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        """Clear the progress line. After Ctrl-C or a lost server, print how to continue."""
        self.line.end()
        is_interrupted = kind is not None and issubclass(kind, KeyboardInterrupt | TargetError)
        if not is_interrupted or self.agreed is None:
            return
        lines = [f"  {_rerun_command(self.agreed, *self._options(self.agreed))}\n    continues"]
        if self.agreed.goal.value == "move":
            if self.agreed.survey.copies:
                lines[0] += f"; if keys were copied already, empty {self.agreed.target} before"
            lines.append(f"  {_rerun_command(self.agreed, '--abort')}\n    takes it back")
            if self.agreed.master_name and not self.agreed.survey.copies:
                lines.append("  until then the new server's sentinels may not fail over")
        if kind is not KeyboardInterrupt:
            lines.append("  until then the server that clients use may refuse writes")
        self.output.aside("\n".join(lines))

    def _options(self, planned: "MovePlan") -> tuple[str, ...]:
        typed = {"--forward": self.forward, "--copy": planned.survey.asked_to_copy}
        return tuple(option for option, wanted in typed.items() if wanted)

    def done(self, moved: "Moved") -> None:
        """Print what was done."""
        self.line.end()
        if self.output.json:
            self.output.value(_values(moved))
        elif moved.done or moved.plan.is_done:
            self.output.text(_text(moved))


_QUESTIONS = {
    "move": "Migrate?",
    "abort": "Roll back?",
    "confirm": "Finish the migration?",
}


def _rerun_command(planned: "MovePlan", *options: str) -> str:
    to = () if planned.commands.context else planned.to or ("--to", planned.target)
    goal = () if planned.goal.value == "move" else (f"--{planned.goal.value}",)
    return planned.commands.sturdis("migrate", "--from", planned.source, *to, *goal, *options)


TRYING = ("try", "a BullMQ job on the new server; if it fails, nothing is changed")
WAITING = (
    ("wait", "until you have stopped the clients of the old one, workers first;"),
    ("", "no job is processed until you start them with the new address"),
)
FORWARDING = (
    ("forward", "clients connect again at the old address, where this program listens;"),
    ("", "they wait for about a second, and are refused when it ends"),
)
LEADING = (("wait", "clients connect again at the old address, and wait for about a second"),)
LEADING_BY_PROXY = (("wait", "clients connect again at the old address, and wait for about 5s"),)


def _plan_text(planned: "MovePlan", *, forward: bool) -> str:
    survey = planned.survey
    old, new = planned.source, planned.target
    if planned.master_name:
        new += f", the master of {planned.master_name}"
    old, new = (
        f"{name} (from {origin})" if origin else name
        for name, origin in zip((old, new), planned.origins, strict=True)
    )
    size = (
        f"{human_bytes(survey.used)} with {counted(survey.jobs, 'job')}"
        f" in {counted(len(survey.queues), 'queue')}, {counted(len(survey.clients), 'client')}"
    )
    steps = {
        "move": _move_steps(planned, forward=forward),
        "abort": _abort_steps(planned),
        "confirm": (
            ("forget", "the new server drops its rollback state; --abort is then impossible"),
        ),
    }[planned.goal.value]
    return _lines(
        ("from", f"{old}: {survey.source.product}, {size}"),
        ("to", f"{new}: {survey.target.product}"),
        *([TRYING] if planned.begins else []),
        *planned.changes,
        *steps,
    )


def _move_steps(planned: "MovePlan", *, forward: bool) -> tuple[tuple[str, str], ...]:
    from sturdis.data.migrate.compatibility import why_copied

    survey = planned.survey
    client_steps = LEADING if planned.forwards else FORWARDING if forward else WAITING
    if planned.forwards and planned.master_name:
        client_steps = LEADING_BY_PROXY
    steps: list[tuple[str, str]] = []
    if survey.copies:
        way = ", by way of this machine" if planned.commands.context else ""
        why = why_copied(survey.source, survey.target)
        steps += [*client_steps, ("copy", f"all keys and functions{way}{why and f': {why}'}")]
    else:
        if planned.master_name:
            steps.append(("suspend", "failovers of the new server, until it accepts writes"))
        steps += [
            ("replicate", "the new server receives all data, while jobs go on"),
            *client_steps,
        ]
    steps += [
        ("hand over", "if both have the same jobs, the new server accepts writes; the old"),
        ("", "one keeps its data, and refuses them"),
    ]
    if replicas := survey.replicas[0]:
        steps.append(("wait", f"for {counted(replicas, 'replica')} of the new server"))
    return (*steps, ("not moved", "users, passwords and settings: the new server keeps its own"))


def _abort_steps(planned: "MovePlan") -> tuple[tuple[str, str], ...]:
    old = planned.seen.source
    steps = [("receive", "the old server gets what it lacks")]
    if planned.seen.writer.value == "target" and not (old.can_load or old.can_resume):
        deletes = [] if old.is_empty else [("delete", "the old server's copy from before the move")]
        steps = [
            *deletes,
            ("wait", "until you have stopped the clients of the new server, workers first"),
            ("copy", "all keys and functions"),
        ]
    return (
        *steps,
        ("hand over", "the old server accepts writes again; the new one keeps its data"),
    )


def _lines(*lines: tuple[str, str]) -> str:
    return "\n".join(f"{what:<11}{text}" for what, text in lines)


def _text(moved: "Moved") -> str:
    planned = moved.plan
    current, previous = planned.target, planned.source
    if planned.goal.value == "abort":
        current, previous = previous, current
    previous_name = planned.pod if planned.pod and previous == planned.source else previous
    if not moved.done:
        return f"nothing to do: {current} accepts writes"
    kept = f"the old server, now at port {moved.spare_port}," if moved.spare_port else previous_name
    state = "kept" if moved.still_open else "closed"
    lines = [("moved", f"{current} accepts writes"), (state, f"{kept} keeps its data")]
    if moved.paused:
        lines.append(("paused", f"writes waited for {moved.paused:.2f}s"))
    if moved.strays:
        jobs = counted(moved.strays, "job")
        lines.append(("left", f"{jobs} that {previous_name} accepted after clients had left it"))
    if moved.still_open:
        lines.append(("caution", f"{previous_name} cannot refuse writes: let no client use it"))
    if moved.astray:
        clients = listed(moved.astray, 5)
        lines.append(
            ("caution", f"clients still use {previous_name}, by another address: {clients}")
        )
    if previous in moved.forgetful:
        lines.append(
            ("caution", f"if {previous_name} is started again, it accepts writes, and hands out")
        )
        lines.append(("", "the jobs that it still has once more: let no worker find it"))
    if planned.goal.value == "move":
        lines += [
            ("next", _connect(planned)),
            ("then", _rerun_command(planned, "--confirm")),
        ]
        if not moved.still_open:  # no rollback to an old server that may have taken writes
            lines.append(("or back", _rerun_command(planned, "--abort")))
    return _lines(*lines)


def _connect(planned: "MovePlan") -> str:
    place = () if planned.commands.context else planned.to[1:] or (planned.target,)
    return planned.commands.sturdis("connect", *place)


def _values(moved: "Moved") -> dict[str, object]:
    planned = moved.plan
    return {
        "goal": planned.goal.value,
        "from": planned.source,
        "to": planned.target,
        "target": planned.target,
        "done": moved.done,
        "nothing_to_do": planned.is_done,
        "paused_seconds": round(moved.paused, 3),
        "queues": len(planned.survey.queues),
        "jobs": planned.survey.jobs,
        "clients": len(planned.survey.clients),
        "left_behind": moved.strays,
        "astray": list(moved.astray),
        "forgetful": list(moved.forgetful),
        "changes": [" ".join(change) for change in planned.changes],
        "copies": planned.survey.copies,
        "replicas": planned.survey.replicas[0],
        "warnings": list(planned.warnings),
    }
