"""`sturdis doctor` options that modify a server: --append-only, --heal and --free-memory."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

from sturdis.cli.doctor import plans
from sturdis.cli.shared import live, progress, rerun, screen
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import announce_server
from sturdis.errors import CHECK_FAILED, OK
from sturdis.text.units import human_bytes, pluralize

if TYPE_CHECKING:
    from sturdis.access.connect.connected_server import ConnectedServer
    from sturdis.health.doctor.fixes.aof_activation import EnableAofResult
    from sturdis.health.doctor.fixes.append_only import EnableAofPlan
    from sturdis.health.doctor.fixes.cleanup import CleanupPlan, FreeMemoryResult
    from sturdis.health.doctor.fixes.heal import HealPlan, HealResult
    from sturdis.model.bullmq.coverage import SearchCoverage
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest


@dataclass(frozen=True)
class _FixJson:
    """The JSON result of a fix. The defaults describe a dry run, which stops at the plan."""

    target: str
    changed: bool = False
    nodes: Sequence[object] = ()


@dataclass(frozen=True)
class _AppendOnlyJson(_FixJson):
    file: str | None = None
    kept: Sequence[str] = ()
    seconds: float = 0.0


@dataclass(frozen=True)
class _HealJson(_FixJson):
    steps: Sequence[str] = ()
    seconds: float = 0.0


@dataclass(frozen=True)
class _FreeMemoryJson(_FixJson):
    jobs: int = 0
    events: int = 0
    used: int | None = None
    maxmemory: int | None = None
    coverage: Mapping[str, object] | None = None


class FixSession(ExitStack):
    """Shows each plan and asks for confirmation; on exit, logs the confirmed plans.

    Args:
        output: Where plans are printed.
        task: The name under which the change is logged.
        option: The `doctor` option that requested the change.
        yes: Whether to skip the confirmation prompt.
        dry_run: Raise `DryRunExit` after showing a plan.
    """

    def __init__(
        self, output: Output, task: str, option: str, *, yes: bool, dry_run: bool = False
    ) -> None:
        super().__init__()
        self._dry_run = dry_run
        self.plans: list[str] = []
        """The plans printed during a dry run."""
        self._output = output
        self._task = task
        self._option = option
        self._yes = yes
        self._server: ConnectedServer | None = None
        self._details: dict[str, object] = {}
        """The log entry for the plan in progress."""
        self._steps: list[str] = []
        self._is_announced = False
        self.callback(live.clear)

    @property
    def origin(self) -> str:
        """Where the target came from, such as the command line or an environment variable."""
        return self._server.origin if self._server else ""

    def on_connected(self, server: "ConnectedServer") -> None:
        """Record the server that the change applies to."""
        self._server = server

    def on_scan_progress(self, coverage: "SearchCoverage") -> None:
        """Show the progress of the queue scan on a terminal."""
        progress.show("Looking for queues", coverage.keys_searched, coverage.keys, "keys")

    def confirm(self, plan: "EnableAofPlan | HealPlan | CleanupPlan") -> None:
        """Show a plan and ask the user to confirm it.

        Raises:
            UsageError: `usage.not_agreed`.
        """
        from sturdis.cli.queues.changes import log_change, report_on_interrupt

        if self._server and not self._is_announced:
            announce_server(self._output, self._server)
        plans.print_plan(self._output, plan.outline)
        if self._dry_run:
            from sturdis.health.doctor.fixes.run import DryRunExit

            self._is_announced = True
            self.plans.append(str(plan))
            raise DryRunExit
        action = "deleted" if self._task == "clean" else "changed"
        decline_message = f"nothing was {action}" + (
            f" on {plan.target}" if self._is_announced else ""
        )
        self._is_announced = True
        advice = f"to continue without being asked, run:\n  {rerun.suggest_rerun('--yes')}"
        cli_output.confirm("Continue?", yes=self._yes, refused=decline_message, do=advice)
        self._steps = []
        self._details = {"command": f"doctor {self._option}", "origin": self.origin}
        if self._task == "clean":  # `cleanup.free_memory` writes the log itself
            self.enter_context(report_on_interrupt(self._output, self._task, self._details, ""))
        else:
            self.enter_context(log_change(self._output, self._task, plan.target, self._details))

    def report_dry_run(self, result_type: type[_FixJson] = _FixJson) -> int:
        """Print the result of a dry run, and return the exit status."""
        target = self._server.name if self._server else ""
        self._output.print_result(self.to_dict(result_type(target)), screen.DRY_RUN_MESSAGE)
        return OK

    def to_dict(self, result: _FixJson) -> dict[str, object]:
        """Return a result's JSON fields, with those that all fixes have."""
        return asdict(result) | {
            "origin": self.origin,
            "dry_run": self._dry_run,
            "plans": self.plans,
        }

    def on_step_done(self, step: str, label: str = "") -> None:
        """Show and log a completed step."""
        plans.print_completed_step(self._output, label + step)
        self._steps.append(step)
        self._details["steps"] = self._steps

    def on_deleted(self, jobs: int, events: int) -> None:
        """Record the number of jobs and events deleted so far."""
        self._details.update(jobs=jobs, events=events)


def enable_aof(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    *,
    yes: bool,
    dry_run: bool = False,
) -> int:
    """Run `--append-only`, and return the exit status."""
    from sturdis.health.doctor.fixes import run

    with FixSession(output, "append-only", "--append-only", yes=yes, dry_run=dry_run) as change:
        try:
            result = run.enable_append_only(
                request,
                spec,
                confirm=change.confirm,
                on_step=change.on_step_done,
                reached=change.on_connected,
            )
        except run.DryRunExit:
            return change.report_dry_run(_AppendOnlyJson)
    if output.json:
        values = _AppendOnlyJson(
            target=result.facts.target,
            changed=result.seconds > 0,
            file=result.facts.location,
            kept=[str(path) for path in result.kept],
            seconds=round(result.seconds, 3),
            nodes=[
                {
                    "target": node.facts.target,
                    "changed": node.seconds > 0,
                    "file": node.facts.location,
                }
                for node in result.nodes
            ],
        )
        output.print_json(change.to_dict(values))
        return OK
    text = screen.join_lines(*map(_format_aof_enabled, result.nodes or (result,)))
    restart_hint = "To see how to keep the append-only file enabled after a restart, run:"
    output.text(
        screen.join_sections(
            text, screen.format_suggestion(restart_hint, result.next) if result.seconds else ""
        )
    )
    return OK


def _format_aof_enabled(node: "EnableAofResult") -> str:
    target = node.facts.target
    if not node.seconds:
        return screen.format_headline(
            f"Nothing to change: the append-only file is already enabled on {target}"
        )
    return screen.join_lines(
        screen.format_headline(f"Enabled the append-only file on {target}", "green"),
        screen.wrap_paragraph(
            f"All data was written to {node.facts.location} in {node.seconds:.1f}s."
        ),
    )


def repair_aof(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    *,
    yes: bool,
    dry_run: bool = False,
) -> int:
    """Run `--heal`, and return the exit status."""
    from sturdis.health.doctor.fixes import run

    with FixSession(output, "heal", "--heal", yes=yes, dry_run=dry_run) as change:
        try:
            result = run.heal(
                request,
                spec,
                confirm=change.confirm,
                reached=change.on_connected,
                on_step=change.on_step_done,
            )
        except run.DryRunExit:
            return change.report_dry_run(_HealJson)
    if output.json:
        values = _HealJson(
            target=result.target,
            changed=bool(result.steps),
            steps=list(result.steps),
            seconds=round(result.seconds, 3),
            nodes=[{"target": node.target, "changed": bool(node.steps)} for node in result.nodes],
        )
        output.print_json(change.to_dict(values))
        return OK
    output.text(screen.join_lines(*map(_format_repair_result, result.nodes or (result,))))
    return OK


def _format_repair_result(node: "HealResult") -> str:
    if not node.steps:
        return screen.format_headline(f"Nothing to repair: {node.target} accepts writes")
    return screen.join_lines(
        screen.format_headline(f"Repaired the append-only file of {node.target}", "green"),
        screen.wrap_paragraph(f"The server accepts writes. The repair took {node.seconds:.1f}s."),
    )


def free_memory(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    *,
    yes: bool,
    dry_run: bool = False,
) -> int:
    """Run `--free-memory`, and return the exit status."""
    from sturdis.health.doctor.fixes import run

    with FixSession(output, "clean", "--free-memory", yes=yes, dry_run=dry_run) as change:
        try:
            result = run.free_memory(
                request,
                spec,
                confirm=change.confirm,
                reached=change.on_connected,
                searching=change.on_scan_progress,
                deleted=change.on_deleted,
            )
        except run.DryRunExit:
            return change.report_dry_run(_FreeMemoryJson)
    if output.json:
        values = _FreeMemoryJson(
            target=result.target,
            changed=bool(result.jobs or result.events),
            jobs=result.jobs,
            events=result.events,
            used=result.after.used,
            maxmemory=result.after.limit,
            coverage=result.coverage.to_dict(),
            nodes=[_cleanup_result_to_dict(node) for node in result.nodes],
        )
        output.print_json(change.to_dict(values))
    else:
        text = screen.join_lines(*map(_format_cleanup_result, result.nodes or (result,)))
        retention = (
            "To keep memory from filling up again, set `removeOnComplete: { count: N }` on your "
            "workers."
        )
        output.text(
            screen.join_sections(
                text, screen.wrap_paragraph(retention) if result.jobs or result.events else ""
            )
        )
        if not result.coverage.is_complete:
            output.warning(f"some queues may have been missed: {result.coverage}")
    return (
        OK
        if all(node.after.is_below_target for node in result.nodes or (result,))
        else CHECK_FAILED
    )


def _cleanup_result_to_dict(result: "FreeMemoryResult") -> dict[str, object]:
    return {
        "target": result.target,
        "jobs": result.jobs,
        "events": result.events,
        "used": result.after.used,
        "maxmemory": result.after.limit,
    }


def _format_cleanup_result(result: "FreeMemoryResult") -> str:
    title = f"Nothing can be deleted safely from {result.target}"
    color = "yellow"
    usage = f"Memory usage is {result.before}."
    if result.jobs or result.events:
        deleted = (
            f"{pluralize(result.jobs, 'completed job')} and {pluralize(result.events, 'event')}"
        )
        title = f"Deleted {deleted} from {result.target}"
        color = "green" if result.after.is_below_target else "yellow"
        usage = (
            f"Memory usage is now {result.after}. Before, it was {human_bytes(result.before.used)}."
        )
    elif result.before.is_below_target:
        title = f"Nothing to delete: the memory of {result.target} is not full"
        color = "bold"
    return screen.join_lines(screen.format_headline(title, color), screen.wrap_paragraph(usage))
