"""`sturdis migrate`: move all data to another server without losing jobs."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import Place, place_options
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import screen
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
from sturdis.text.units import capitalized, counted, human_bytes, listed

if TYPE_CHECKING:
    from sturdis.data.migrate.plan import Goal
    from sturdis.data.migrate.run import Moved, MovePlan
    from sturdis.model.target import ClusterRequest, TargetRequest


@click.command(cls=FoldingCommand)
@click.option(
    "--from",
    "source",
    required=True,
    metavar="ADDRESS",
    help="URL of the old server to migrate from.",
)
@click.option(
    "--to",
    "target",
    metavar="ADDRESS",
    help="URL of the new server, which must be empty. On Kubernetes, use --context instead.",
)
@click.option(
    "--confirm",
    is_flag=True,
    help="Make the migration final. After this, you can no longer roll back.",
)
@click.option(
    "--abort",
    is_flag=True,
    help="Roll back to the old server, keeping all writes made since the switch.",
)
@click.option(
    "--forward",
    is_flag=True,
    help="Keep the old address working. On Kubernetes, this points the old Service to the new "
    "server. Otherwise, run it on the old server's machine, where it proxies connections until "
    "you press Ctrl-C.",
)
@click.option(
    "--copy",
    "copies",
    is_flag=True,
    help="Copy the keys instead of replicating, for servers that do not allow REPLICAOF. With "
    "--abort, the copy replaces the old server's outdated data.",
)
@dry_run_option
@yes_option
@click.option(
    "--wait",
    "seconds",
    type=Seconds(min=0),
    default=600,
    metavar="SECONDS",
    help="How long to wait for clients to disconnect (default: 600s).",
)
@click.option(
    "--grace",
    type=Seconds(min=0, max=4),
    default=0.5,
    metavar="SECONDS",
    help="How long clients get to read pending replies before they are disconnected "
    "(default: 0.5s).",
)
@click.option(
    "--to-password-file",
    metavar="FILE",
    help="Read the new server's password from this file, if it differs from the old one.",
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
    """Move all data to another server without losing jobs.

    The new server replicates from the old one while jobs keep running. Once your clients have
    disconnected, Sturdis checks that both servers have the same jobs and switches to the new one.
    The old server keeps its data and becomes read-only. ACL users, passwords and settings are not
    migrated. If the migration is interrupted, run the same command again to resume it.

    With --context, pass the address that clients in the cluster use to --from, such as
    redis://SERVICE.NAMESPACE.

    Exit code: 1 if the old server accepted jobs after the switch or still has clients.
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
    """Resolve the destination, which is either an address or a Kubernetes deployment.

    Raises:
        UsageError: Neither or both were specified.
    """
    where, reach = place.where, place.reach
    if where.names_a_cluster(target):
        typed = typed_spec(place.spec_file, place.environment)
        return ReachOptions(password_file, NO_FILES).deployment(output, where, typed=typed)
    if target is None:
        raise click.UsageError("specify the new server with --to ADDRESS or --context CONTEXT")
    target_options = replace(reach, password_file=password_file or reach.password_file)
    return target_options.server(output, target, *verb)


def _goal(*, confirm: bool, abort: bool, forward: bool, copies: bool) -> "Goal":
    from sturdis.data.migrate.plan import Goal

    if confirm + abort + forward > 1 or (forward and copies):
        raise click.UsageError(
            "pass only one of --confirm, --abort and --forward, and do not combine --forward "
            "with --copy"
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
            text = _plan_text(planned, forward=self.forward)
            note = screen.DRY_RUN if self.dry_run else ""
            self.output.text(screen.sections(text, note), err=not self.dry_run)
        if self.dry_run:
            return False
        again = _rerun_command(planned, *self._options(planned), "--yes")
        do = f"to continue without a prompt, add --yes:\n  {again}"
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
        planned = self.agreed
        is_move = planned.goal.value == "move"
        parts = []
        if kind is not KeyboardInterrupt:
            parts.append("Until you run it again, the server that clients use may reject writes.")
        if is_move and planned.master_name and not planned.survey.copies:
            parts.append("Until you resume or roll back, the new server may not fail over.")
        resume = "To resume:"
        if is_move and planned.survey.copies:
            resume = f"If keys were already copied, empty {planned.target} first. To resume:"
        self.output.aside(
            screen.lines(
                screen.paragraph(" ".join(("The command did not finish.", *parts))),
                screen.suggestion(resume, _rerun_command(planned, *self._options(planned))),
                _rollback_suggestion(planned) if is_move else "",
            )
        )

    def _options(self, planned: "MovePlan") -> tuple[str, ...]:
        typed = {"--forward": self.forward, "--copy": planned.survey.asked_to_copy}
        return tuple(option for option, wanted in typed.items() if wanted)

    def done(self, moved: "Moved") -> None:
        """Print the result of the migration."""
        self.line.end()
        if self.output.json:
            self.output.value(_values(moved))
        elif moved.done or moved.plan.is_done:
            self.output.text(_text(moved))


_QUESTIONS = {
    "move": "Start the migration?",
    "abort": "Roll back?",
    "confirm": "Make the migration final?",
}


def _rerun_command(planned: "MovePlan", *options: str) -> str:
    to = () if planned.commands.context else planned.to or ("--to", planned.target)
    goal = () if planned.goal.value == "move" else (f"--{planned.goal.value}",)
    return planned.commands.sturdis("migrate", "--from", planned.source, *to, *goal, *options)


def _rollback_suggestion(planned: "MovePlan") -> str:
    return screen.suggestion("To roll back:", _rerun_command(planned, "--abort"))


TRYING = ("Run a BullMQ test job on the new server. If it fails, nothing is changed.",)
WAITING = (
    (
        "Wait for you to stop the old server's clients, workers first. No jobs are processed until "
        "you restart them with the new address."
    ),
)
FORWARDING = (
    (
        "Proxy the old address to the new server. Clients reconnect after about a second. When "
        "this command exits, the old address stops working."
    ),
)
LEADING = ("Disconnect clients. They reconnect to the same address after about a second.",)
LEADING_BY_PROXY = ("Disconnect clients. They reconnect to the same address after about 5s.",)

_TITLES = {"move": "Migration plan", "abort": "Rollback plan", "confirm": "Confirmation plan"}


def _plan_text(planned: "MovePlan", *, forward: bool) -> str:
    survey, goal = planned.survey, planned.goal.value
    old, new = planned.source, planned.target
    if planned.master_name:
        new += f", the master of {planned.master_name}"
    old, new = (
        f"{name} (from {origin})" if origin else name
        for name, origin in zip((old, new), planned.origins, strict=True)
    )
    jobs = f"{counted(survey.jobs, 'job')} in {counted(len(survey.queues), 'queue')}"
    facts = (
        ("Old server", f"{old}, {survey.source.product}"),
        ("New server", f"{new}, {survey.target.product}"),
        ("Data", f"{jobs} ({human_bytes(survey.used)})"),
        ("Clients", f"{len(survey.clients):,} connected"),
    )
    steps = (
        *(TRYING if planned.begins else ()),
        *(f"{capitalized(action)} {what}." for action, what in planned.changes),
        *{
            "move": _move_steps(planned, forward=forward),
            "abort": _abort_steps(planned),
            "confirm": (
                (
                    "Delete the rollback state from the new server. After this, you can no longer "
                    "roll back with --abort."
                ),
            ),
        }[goal],
    )
    numbered = ((f"{number}.", step) for number, step in enumerate(steps, start=1))
    not_moved = "ACL users, passwords and settings are not migrated. The new server keeps its own."
    return screen.sections(
        screen.headline(_TITLES[goal]),
        screen.fields(facts),
        screen.fields(numbered, screen.INDENT),
        screen.paragraph(not_moved) if goal == "move" else "",
    )


def _move_steps(planned: "MovePlan", *, forward: bool) -> list[str]:
    from sturdis.data.migrate.compatibility import why_copied

    survey = planned.survey
    client_steps = LEADING if planned.forwards else FORWARDING if forward else WAITING
    if planned.forwards and planned.master_name:
        client_steps = LEADING_BY_PROXY
    steps: list[str] = []
    if survey.copies:
        way = " through this machine" if planned.commands.context else ""
        why = why_copied(survey.source, survey.target)
        steps += [*client_steps, f"Copy all keys and functions{way}{why and f', because {why}'}."]
    else:
        if planned.master_name:
            steps.append("Suspend failovers of the new server until it accepts writes.")
        steps += ["Replicate all data to the new server while jobs keep running.", *client_steps]
    steps.append(
        "Check that both servers have the same jobs, then switch writes to the new server. The "
        "old server keeps its data and becomes read-only."
    )
    if replicas := survey.replicas[0]:
        steps.append(f"Wait for {counted(replicas, 'replica')} of the new server to sync.")
    return steps


def _abort_steps(planned: "MovePlan") -> list[str]:
    old = planned.seen.source
    steps = ["Replicate any missing writes back to the old server."]
    if planned.seen.writer.value == "target" and not (old.can_load or old.can_resume):
        steps = [
            *([] if old.is_empty else ["Delete the old server's data from before the migration."]),
            "Wait for you to stop the new server's clients, workers first.",
            "Copy all keys and functions back to the old server.",
        ]
    return [*steps, "Switch writes back to the old server. The new server keeps its data."]


_RESULTS = {"move": "Migrated", "abort": "Rolled back", "confirm": "Migration confirmed"}


def _text(moved: "Moved") -> str:
    planned, goal = moved.plan, moved.plan.goal.value
    current, previous = planned.target, planned.source
    if goal == "abort":
        current, previous = previous, current
    name = planned.pod if planned.pod and previous == planned.source else previous
    if not moved.done:
        return screen.headline(f"Nothing to do: {current} already accepts writes.")
    kept = f"The old server, now on port {moved.spare_port}," if moved.spare_port else name
    details = screen.lines(
        screen.paragraph(
            f"{kept} keeps its data{'' if moved.still_open else ' and is read-only'}."
        ),
        f"Writes were paused for {moved.paused:.2f}s." if moved.paused else "",
    )
    color = "yellow" if moved.strays or moved.astray else "green"
    return screen.sections(
        screen.lines(
            screen.headline(f"{_RESULTS[goal]}: {current} accepts writes.", color), details
        ),
        screen.lines(*_warnings(moved, name, is_forgetful=previous in moved.forgetful)),
        _next_steps(moved) if goal == "move" else "",
    )


def _warnings(moved: "Moved", name: str, *, is_forgetful: bool) -> Iterator[str]:
    """Yield warnings about the remaining risks on the previous server, `name`."""
    if moved.strays:
        yield screen.problem(
            "warning",
            "",
            f"{counted(moved.strays, 'job was', 'jobs were')} added to {name} after the switch "
            "and not migrated",
        )
    if moved.still_open:
        yield screen.problem(
            "warning", "", f"cannot make {name} read-only", fix="make sure that no client uses it"
        )
    if moved.astray:
        yield screen.problem(
            "warning",
            "",
            f"clients are still connected to {name}: {listed(moved.astray, 5)}",
            fix="check that they use the redirected Service, then restart them. They may use "
            "another address, or their node may be slow to apply changes to Services",
        )
    if is_forgetful:
        yield screen.problem(
            "warning",
            "",
            f"if {name} restarts, it will accept writes, and its old jobs could run again",
            fix="make sure that no worker can connect to it",
        )


def _next_steps(moved: "Moved") -> str:
    planned = moved.plan
    return screen.lines(
        screen.suggestion("Get the new connection settings for your clients:", _connect(planned)),
        screen.suggestion(
            "When everything works, make the migration final:", _rerun_command(planned, "--confirm")
        ),
        # There is no rollback to an old server that may have taken writes.
        "" if moved.still_open else _rollback_suggestion(planned),
    )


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
