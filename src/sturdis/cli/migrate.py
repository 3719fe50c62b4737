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
    subcommand = ("migrate", "--from", source, "--to", target or "ADDRESS")
    old, spec = place.reach.server(output, source, *subcommand), place.spec
    new = _new_server(output, target, place, password_file=to_password_file, subcommand=subcommand)
    with _Progress(
        output=output, forward=forward, dry_run=dry_run, yes=yes, line=StageLine(output)
    ) as progress:
        confirm_plan, show_stage = progress.confirm, progress.line.show
        if forward and isinstance(new, TargetRequest):
            run.forward(
                old,
                new,
                agree=confirm_plan,
                done=progress.print_result,
                tell=show_stage,
                grace=grace,
            )
            return 0
        result = run.migrate(
            old, new, goal, agree=confirm_plan, tell=show_stage, seconds=seconds, grace=grace,
            copies=copies, forwards=forward, spec=spec,
        )  # fmt: skip
        progress.print_result(result)
    return 1 if result.strays or result.astray else 0


def _new_server(
    output: Output,
    target: str | None,
    place: Place,
    password_file: str | None,
    subcommand: tuple[str, ...],
) -> "TargetRequest | ClusterRequest":
    """Resolve the destination, which is either an address or a Kubernetes deployment.

    Raises:
        UsageError: Neither or both were specified.
    """
    where, reach = place.where, place.reach
    if where.is_cluster_selected(target):
        commands = typed_spec(place.spec_file, place.environment)
        return ReachOptions(password_file, NO_FILES).build_cluster_request(
            output, where, typed=commands
        )
    if target is None:
        raise click.UsageError("specify the new server with --to ADDRESS or --context CONTEXT")
    target_options = replace(reach, password_file=password_file or reach.password_file)
    return target_options.server(output, target, *subcommand)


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

    def confirm(self, planned: "MovePlan") -> bool:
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
        rerun_command = _rerun_command(planned, *self._get_rerun_flags(planned), "--yes")
        advice = f"to continue without a prompt, add --yes:\n  {rerun_command}"
        question = _QUESTIONS[planned.goal.value]
        cli_output.ask(question, yes=self.yes, refused="nothing was changed", do=advice)
        self.agreed = planned
        return True

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        """Clear the progress line. After Ctrl-C or a lost server, print how to continue."""
        self.line.end()
        is_interrupted = kind is not None and issubclass(kind, KeyboardInterrupt | TargetError)
        if not is_interrupted or self.agreed is None:
            return
        plan = self.agreed
        is_move = plan.goal.value == "move"
        parts = []
        if kind is not KeyboardInterrupt:
            parts.append("Until you run it again, the server that clients use may reject writes.")
        if is_move and plan.master_name and not plan.survey.uses_copy:
            parts.append("Until you resume or roll back, the new server may not fail over.")
        resume = "To resume:"
        if is_move and plan.survey.uses_copy:
            resume = f"If keys were already copied, empty {plan.target} first. To resume:"
        self.output.info(
            screen.lines(
                screen.paragraph(" ".join(("The command did not finish.", *parts))),
                screen.suggestion(resume, _rerun_command(plan, *self._get_rerun_flags(plan))),
                _rollback_suggestion(plan) if is_move else "",
            )
        )

    def _get_rerun_flags(self, plan: "MovePlan") -> tuple[str, ...]:
        flags = {"--forward": self.forward, "--copy": plan.survey.asked_to_copy}
        return tuple(option for option, enabled in flags.items() if enabled)

    def print_result(self, moved: "Moved") -> None:
        """Print the result of the migration."""
        self.line.end()
        if self.output.json:
            self.output.print_json(_values(moved))
        elif moved.done or moved.plan.is_done:
            self.output.text(_text(moved))


_QUESTIONS = {
    "move": "Start the migration?",
    "abort": "Roll back?",
    "confirm": "Make the migration final?",
}


def _rerun_command(plan: "MovePlan", *options: str) -> str:
    target_args = () if plan.commands.context else plan.to or ("--to", plan.target)
    goal = () if plan.goal.value == "move" else (f"--{plan.goal.value}",)
    return plan.commands.sturdis("migrate", "--from", plan.source, *target_args, *goal, *options)


def _rollback_suggestion(plan: "MovePlan") -> str:
    return screen.suggestion("To roll back:", _rerun_command(plan, "--abort"))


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


def _plan_text(plan: "MovePlan", *, forward: bool) -> str:
    survey, goal = plan.survey, plan.goal.value
    old, new = plan.source, plan.target
    if plan.master_name:
        new += f", the master of {plan.master_name}"
    old, new = (
        f"{name} (from {origin})" if origin else name
        for name, origin in zip((old, new), plan.origins, strict=True)
    )
    jobs = f"{counted(survey.jobs, 'job')} in {counted(len(survey.queues), 'queue')}"
    facts = (
        ("Old server", f"{old}, {survey.source.product}"),
        ("New server", f"{new}, {survey.target.product}"),
        ("Data", f"{jobs} ({human_bytes(survey.used_bytes)})"),
        ("Clients", f"{len(survey.clients):,} connected"),
    )
    steps = (
        *(TRYING if plan.begins else ()),
        *(f"{capitalized(action)} {what}." for action, what in plan.changes),
        *{
            "move": _move_steps(plan, forward=forward),
            "abort": _abort_steps(plan),
            "confirm": (
                (
                    "Delete the rollback state from the new server. After this, you can no longer "
                    "roll back with --abort."
                ),
            ),
        }[goal],
    )
    numbered = ((f"{number}.", step) for number, step in enumerate(steps, start=1))
    exclusions_note = (
        "ACL users, passwords and settings are not migrated. The new server keeps its own."
    )
    return screen.sections(
        screen.headline(_TITLES[goal]),
        screen.fields(facts),
        screen.fields(numbered, screen.INDENT),
        screen.paragraph(exclusions_note) if goal == "move" else "",
    )


def _move_steps(plan: "MovePlan", *, forward: bool) -> list[str]:
    from sturdis.data.migrate.compatibility import why_copied

    survey = plan.survey
    client_steps = LEADING if plan.forwards else FORWARDING if forward else WAITING
    if plan.forwards and plan.master_name:
        client_steps = LEADING_BY_PROXY
    steps: list[str] = []
    if survey.uses_copy:
        route = " through this machine" if plan.commands.context else ""
        why = why_copied(survey.source, survey.target)
        steps += [*client_steps, f"Copy all keys and functions{route}{why and f', because {why}'}."]
    else:
        if plan.master_name:
            steps.append("Suspend failovers of the new server until it accepts writes.")
        steps += ["Replicate all data to the new server while jobs keep running.", *client_steps]
    steps.append(
        "Check that both servers have the same jobs, then switch writes to the new server. The "
        "old server keeps its data and becomes read-only."
    )
    if replicas := survey.replicas[0]:
        steps.append(f"Wait for {counted(replicas, 'replica')} of the new server to sync.")
    return steps


def _abort_steps(plan: "MovePlan") -> list[str]:
    old = plan.seen.source
    steps = ["Replicate any missing writes back to the old server."]
    if plan.seen.writer.value == "target" and not (old.can_load or old.can_resume):
        steps = [
            *([] if old.is_empty else ["Delete the old server's data from before the migration."]),
            "Wait for you to stop the new server's clients, workers first.",
            "Copy all keys and functions back to the old server.",
        ]
    return [*steps, "Switch writes back to the old server. The new server keeps its data."]


_RESULTS = {"move": "Migrated", "abort": "Rolled back", "confirm": "Migration confirmed"}


def _text(result: "Moved") -> str:
    plan, goal = result.plan, result.plan.goal.value
    current, previous = plan.target, plan.source
    if goal == "abort":
        current, previous = previous, current
    name = plan.pod if plan.pod and previous == plan.source else previous
    if not result.done:
        return screen.headline(f"Nothing to do: {current} already accepts writes.")
    server_label = (
        f"The old server, now on port {result.spare_port}," if result.spare_port else name
    )
    details = screen.lines(
        screen.paragraph(
            f"{server_label} keeps its data{'' if result.still_open else ' and is read-only'}."
        ),
        f"Writes were paused for {result.paused:.2f}s." if result.paused else "",
    )
    color = "yellow" if result.strays or result.astray else "green"
    return screen.sections(
        screen.lines(
            screen.headline(f"{_RESULTS[goal]}: {current} accepts writes.", color), details
        ),
        screen.lines(*_warnings(result, name, is_forgetful=previous in result.forgetful)),
        _next_steps(result) if goal == "move" else "",
    )


def _warnings(result: "Moved", name: str, *, is_forgetful: bool) -> Iterator[str]:
    """Yield warnings about the remaining risks on the previous server, `name`."""
    if result.strays:
        yield screen.problem(
            "warning",
            "",
            f"{counted(result.strays, 'job was', 'jobs were')} added to {name} after the switch "
            "and not migrated",
        )
    if result.still_open:
        yield screen.problem(
            "warning", "", f"cannot make {name} read-only", fix="make sure that no client uses it"
        )
    if result.astray:
        yield screen.problem(
            "warning",
            "",
            f"clients are still connected to {name}: {listed(result.astray, 5)}",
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


def _next_steps(result: "Moved") -> str:
    plan = result.plan
    return screen.lines(
        screen.suggestion("Get the new connection settings for your clients:", _connect(plan)),
        screen.suggestion(
            "When everything works, make the migration final:", _rerun_command(plan, "--confirm")
        ),
        # There is no rollback to an old server that may have taken writes.
        "" if result.still_open else _rollback_suggestion(plan),
    )


def _connect(plan: "MovePlan") -> str:
    target_args = () if plan.commands.context else plan.to[1:] or (plan.target,)
    return plan.commands.sturdis("connect", *target_args)


def _values(result: "Moved") -> dict[str, object]:
    plan = result.plan
    return {
        "goal": plan.goal.value,
        "from": plan.source,
        "to": plan.target,
        "target": plan.target,
        "done": result.done,
        "nothing_to_do": plan.is_done,
        "paused_seconds": round(result.paused, 3),
        "queues": len(plan.survey.queues),
        "jobs": plan.survey.jobs,
        "clients": len(plan.survey.clients),
        "left_behind": result.strays,
        "astray": list(result.astray),
        "forgetful": list(result.forgetful),
        "changes": [" ".join(change) for change in plan.changes],
        "copies": plan.survey.uses_copy,
        "replicas": plan.survey.replicas[0],
        "warnings": list(plan.warnings),
    }
