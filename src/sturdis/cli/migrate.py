"""`sturdis migrate`: move all data to another server without losing jobs."""

from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import ServerOptions, add_server_options
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.options import (
    ConnectionOptions,
    dry_run_option,
    json_option,
    make_command_builder,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import StageProgress
from sturdis.errors import TargetError
from sturdis.model.address import DEFAULT_TLS
from sturdis.model.command_line import CommandLine
from sturdis.text.units import capitalize, format_list, human_bytes, pluralize

if TYPE_CHECKING:
    from sturdis.data.migrate.plan import MigrationGoal
    from sturdis.data.migrate.run import MigrationPlan, MigrationResult
    from sturdis.model.target import ClusterRequest, TargetRequest


@click.command(cls=SturdisCommand)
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
@add_server_options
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
    server_options: ServerOptions,
) -> int:
    """Move all data to another server without losing jobs.

    The new server replicates from the old one while jobs keep running. Once your clients have
    disconnected, Sturdis checks that both servers have the same jobs and switches to the new one.
    The old server keeps its data and becomes read-only. ACL users, passwords and settings are not
    migrated. If the migration is interrupted, run the same command again to resume it.

    With --context, pass the address that clients in the cluster use to --from, such as
    redis://SERVICE.NAMESPACE.

    Exit code: 1 if jobs were added to or processed on the old server after the switch, or if it
    still has clients.
    """
    from sturdis.data.migrate import run
    from sturdis.model.target import TargetRequest

    goal = _parse_goal(confirm=confirm, abort=abort, forward=forward, copies=copies)
    subcommand = ("migrate", "--from", source, "--to", target or "ADDRESS")
    old = server_options.reach.server(output, source, *subcommand)
    spec = server_options.spec
    new = _resolve_new_server(
        output, target, server_options, password_file=to_password_file, subcommand=subcommand
    )
    with _MigrationProgress(
        output=output, forward=forward, dry_run=dry_run, yes=yes, line=StageProgress(output)
    ) as progress:
        confirm_plan = progress.confirm
        show_stage = progress.line.show
        if forward and isinstance(new, TargetRequest):
            run.migrate_and_forward(
                old,
                new,
                confirm=confirm_plan,
                on_switch=progress.print_result,
                on_progress=show_stage,
                grace=grace,
            )
            return 0
        result = run.migrate(
            old,
            new,
            goal,
            confirm=confirm_plan,
            on_progress=show_stage,
            seconds=seconds,
            grace=grace,
            copies=copies,
            forwards=forward,
            spec=spec,
        )
        progress.print_result(result)
    return 1 if _is_former_master_used(result) and not dry_run else 0


def _is_former_master_used(result: "MigrationResult") -> bool:
    return bool(result.strays or result.repeated or result.astray)


def _resolve_new_server(
    output: Output,
    target: str | None,
    server_options: ServerOptions,
    password_file: str | None,
    subcommand: tuple[str, ...],
) -> "TargetRequest | ClusterRequest":
    """Resolve the destination, which is either an address or a Kubernetes deployment.

    Raises:
        UsageError: Neither or both were specified.
    """
    where = server_options.where
    reach = server_options.reach
    if where.is_cluster_selected(target):
        commands = make_command_builder(server_options.spec_file, server_options.environment)
        return ConnectionOptions(password_file, DEFAULT_TLS).build_cluster_request(
            output, where, typed=commands
        )
    if target is None:
        raise click.UsageError("specify the new server with --to ADDRESS or --context CONTEXT")
    # A copy of `reach` would reuse the old server's password instead of prompting again.
    target_options = ConnectionOptions(
        password_file or reach.password_file, reach.tls, reach.master_name
    )
    return target_options.server(output, target, *subcommand)


def _parse_goal(*, confirm: bool, abort: bool, forward: bool, copies: bool) -> "MigrationGoal":
    from sturdis.data.migrate.plan import MigrationGoal

    if confirm + abort + forward > 1 or (forward and copies):
        raise click.UsageError(
            "pass only one of --confirm, --abort and --forward, and do not combine --forward "
            "with --copy"
        )
    return (
        MigrationGoal.CONFIRM if confirm else MigrationGoal.ABORT if abort else MigrationGoal.MOVE
    )


@dataclass
class _MigrationProgress(AbstractContextManager["_MigrationProgress"]):
    """Prompts to confirm the migration plan and reports progress."""

    output: Output
    forward: bool
    dry_run: bool
    yes: bool
    line: StageProgress
    agreed: "MigrationPlan | None" = None

    def confirm(self, planned: "MigrationPlan") -> bool:
        """Show the plan and return whether to proceed.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        for warning in planned.warnings:
            self.output.warning(warning)
        if not (self.dry_run and self.output.json):
            text = _format_plan(planned, forward=self.forward)
            note = screen.DRY_RUN_MESSAGE if self.dry_run else ""
            self.output.text(screen.join_sections(text, note), err=not self.dry_run)
        if self.dry_run:
            return False
        rerun_command = rerun.suggest_rerun("--yes")
        advice = f"to continue without a prompt, add --yes:\n  {rerun_command}"
        question = _CONFIRM_PROMPTS[planned.goal.value]
        cli_output.confirm(question, yes=self.yes, refused="nothing was changed", do=advice)
        self.agreed = planned
        return True

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        """Clear the progress line, and explain how to resume after Ctrl-C or a disconnect."""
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
            screen.join_lines(
                screen.wrap_paragraph(" ".join(("The command did not finish.", *parts))),
                screen.format_suggestion(resume, _get_command_line(plan).render()),
                _rollback_suggestion(plan) if is_move else "",
            )
        )

    def print_result(self, moved: "MigrationResult") -> None:
        """Print the result of the migration."""
        self.line.end()
        if self.output.json:
            self.output.print_json(_result_to_dict(moved) | {"dry_run": self.dry_run})
        elif moved.is_applied or moved.plan.is_done:
            self.output.text(_format_result(moved))


_CONFIRM_PROMPTS = {
    "move": "Start the migration?",
    "abort": "Roll back?",
    "confirm": "Make the migration final?",
}


def _get_command_line(plan: "MigrationPlan") -> CommandLine:
    """Return the typed command without --yes, with a destination that survives a failover."""
    line = rerun.get_command_line().without("--yes")
    for name, value in zip(plan.to[::2], plan.to[1::2], strict=True):
        line = line.with_option(name, value)
    return line


def _build_final_command(plan: "MigrationPlan", goal: str) -> str:
    """Return the command that ends a migration with --confirm or --abort."""
    if plan.commands.context:
        return plan.commands.sturdis("migrate", "--from", plan.source, goal)
    line = _get_command_line(plan).without("--forward", "--copy", "--json", "--dry-run")
    return line.with_option(goal).render()


def _rollback_suggestion(plan: "MigrationPlan") -> str:
    return screen.format_suggestion("To roll back:", _build_final_command(plan, "--abort"))


TEST_JOB_STEPS = ("Run a BullMQ test job on the new server. If it fails, nothing is changed.",)
WAIT_FOR_CLIENTS_STEPS = (
    (
        "Wait for you to stop the old server's clients, workers first. No jobs are processed until "
        "you restart them with the new address."
    ),
)
FORWARDING_STEPS = (
    (
        "Proxy the old address to the new server. Clients reconnect after about a second. When "
        "this command exits, the old address stops working."
    ),
)
RECONNECT_STEPS = ("Disconnect clients. They reconnect to the same address after about a second.",)
PROXY_RECONNECT_STEPS = ("Disconnect clients. They reconnect to the same address after about 5s.",)
LOST_REPLY_NOTE = (
    "Redis cannot tell whether a client has read a reply. A client that is blocked for the whole "
    "--grace period can miss one, and then adds that job again or gets an error."
)

_PLAN_TITLES = {"move": "Migration plan", "abort": "Rollback plan", "confirm": "Confirmation plan"}


def _format_plan(plan: "MigrationPlan", *, forward: bool) -> str:
    survey = plan.survey
    goal = plan.goal.value
    old = plan.source
    new = plan.target
    if plan.master_name:
        new += f", the master of {plan.master_name}"
    old, new = (
        f"{name} (from {origin})" if origin else name
        for name, origin in zip((old, new), plan.origins, strict=True)
    )
    jobs = f"{pluralize(survey.jobs, 'job')} in {pluralize(len(survey.queues), 'queue')}"
    facts = (
        ("Old server", f"{old}, {survey.source.product}"),
        ("New server", f"{new}, {survey.target.product}"),
        ("Data", f"{jobs} ({human_bytes(survey.used_bytes)})"),
        ("Clients", f"{len(survey.clients):,} connected"),
    )
    steps = (
        *(TEST_JOB_STEPS if plan.begins else ()),
        *(f"{capitalize(action)} {what}." for action, what in plan.changes),
        *{
            "move": _describe_migration_steps(plan, forward=forward),
            "abort": _describe_rollback_steps(plan),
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
    return screen.join_sections(
        screen.format_headline(_PLAN_TITLES[goal]),
        screen.format_fields(facts),
        screen.format_fields(numbered, screen.INDENT),
        screen.wrap_paragraph(exclusions_note) if goal == "move" else "",
    )


def _describe_migration_steps(plan: "MigrationPlan", *, forward: bool) -> list[str]:
    from sturdis.data.migrate.compatibility import get_copy_reason

    survey = plan.survey
    client_steps = (
        RECONNECT_STEPS
        if plan.forwards
        else FORWARDING_STEPS
        if forward
        else WAIT_FOR_CLIENTS_STEPS
    )
    if plan.forwards and plan.master_name:
        client_steps = PROXY_RECONNECT_STEPS
    if forward or plan.forwards:
        client_steps = (f"{client_steps[0]} {LOST_REPLY_NOTE}",)
    steps: list[str] = []
    if survey.uses_copy:
        route = " through this machine" if plan.commands.context else ""
        why = get_copy_reason(survey.source, survey.target)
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
        steps.append(f"Wait for {pluralize(replicas, 'replica')} of the new server to sync.")
    return steps


def _describe_rollback_steps(plan: "MigrationPlan") -> list[str]:
    old = plan.seen.source
    steps = ["Replicate any missing writes back to the old server."]
    if plan.seen.writer.value == "target" and not (old.can_load or old.can_resume):
        steps = [
            *([] if old.is_empty else ["Delete the old server's data from before the migration."]),
            "Wait for you to stop the new server's clients, workers first.",
            "Copy all keys and functions back to the old server.",
        ]
    return [*steps, "Switch writes back to the old server. The new server keeps its data."]


_RESULT_LABELS = {"move": "Migrated", "abort": "Rolled back", "confirm": "Migration confirmed"}


def _format_result(result: "MigrationResult") -> str:
    plan = result.plan
    goal = result.plan.goal.value
    current = plan.target
    previous = plan.source
    if goal == "abort":
        current, previous = previous, current
    name = plan.pod if plan.pod and previous == plan.source else previous
    if not result.is_applied:
        return screen.join_sections(
            screen.format_headline(f"Nothing to do: {current} already accepts writes."),
            screen.join_lines(*_format_warnings(result, name)),
        )
    server_label = (
        f"The old server, now on port {result.spare_port}," if result.spare_port else name
    )
    details = screen.join_lines(
        screen.wrap_paragraph(
            f"{server_label} keeps its data{'' if result.still_open else ' and is read-only'}."
        ),
        "Its queues are paused." if result.has_paused_queues else "",
        f"Writes were paused for {result.paused:.2f}s." if result.paused else "",
    )
    color = "yellow" if _is_former_master_used(result) or result.restart_warnings else "green"
    return screen.join_sections(
        screen.join_lines(
            screen.format_headline(f"{_RESULT_LABELS[goal]}: {current} accepts writes.", color),
            details,
        ),
        screen.join_lines(*_format_warnings(result, name)),
        _format_next_steps(result) if goal == "move" else "",
    )


def _format_warnings(result: "MigrationResult", name: str) -> Iterator[str]:
    """Yield warnings about the remaining risks. `name` is the previous server."""
    if result.strays:
        yield screen.format_problem(
            "warning",
            "",
            f"{pluralize(result.strays, 'job was', 'jobs were')} added to {name} after the switch "
            "and not migrated",
        )
    if result.repeated:
        yield screen.format_problem(
            "warning",
            "",
            f"at least {pluralize(result.repeated, 'job was', 'jobs were')} processed or removed "
            f"on {name} after the switch",
            why="the jobs were migrated before that, so they may run twice",
            fix="make sure that no worker uses that server",
        )
    if result.still_open:
        yield screen.format_problem(
            "warning", "", f"cannot make {name} read-only", fix="make sure that no client uses it"
        )
    if result.astray:
        yield screen.format_problem(
            "warning",
            "",
            f"clients are still connected to {name}: {format_list(result.astray, 5)}",
            fix="check that they use the redirected Service, then restart them. They may use "
            "another address, or their node may be slow to apply changes to Services"
            if result.plan.forwards
            else "restart them with the address of the server that accepts writes",
        )
    for warning in result.restart_warnings:
        yield screen.format_problem("warning", "", warning.what, why=warning.why, fix=warning.fix)


def _format_next_steps(result: "MigrationResult") -> str:
    plan = result.plan
    return screen.join_lines(
        screen.format_suggestion(
            "Get the new connection settings for your clients:", _build_connect_command(plan)
        ),
        screen.format_suggestion(
            "When everything works, make the migration final:",
            _build_final_command(plan, "--confirm"),
        ),
        # Do not suggest a rollback if the old server may have accepted writes.
        "" if result.still_open else _rollback_suggestion(plan),
    )


def _build_connect_command(plan: "MigrationPlan") -> str:
    from sturdis.data.migrate.suggestions import get_server_commands

    commands = plan.commands if plan.commands.context else get_server_commands("--to")
    if plan.to:  # a sentinel's address survives a failover
        commands = replace(commands, address=plan.to[1])
    return commands.sturdis("connect")


def _result_to_dict(result: "MigrationResult") -> dict[str, object]:
    plan = result.plan
    return {
        "goal": plan.goal.value,
        "from": plan.source,
        "to": plan.target,
        "target": plan.target,
        "done": result.is_applied,
        "nothing_to_do": plan.is_done,
        "paused_seconds": round(result.paused, 3),
        "queues": len(plan.survey.queues),
        "jobs": plan.survey.jobs,
        "clients": len(plan.survey.clients),
        "left_behind": result.strays,
        "may_run_twice": result.repeated,
        "astray": list(result.astray),
        "forgetful": list(result.forgetful),
        "restart_warnings": [
            {"what": warning.what, "why": warning.why, "fix": warning.fix}
            for warning in result.restart_warnings
        ],
        "changes": [" ".join(change) for change in plan.changes],
        "copies": plan.survey.uses_copy,
        "replicas": plan.survey.replicas[0],
        "warnings": list(plan.warnings),
    }
