"""`doctor --free-memory`: free memory by deleting completed jobs and old events.

Equivalent to running `queues clean --keep 0s --until-free --no-export` on a single server.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.search import Progress
from sturdis.access.redis.client import RedisConnection
from sturdis.health.doctor.outline import PlanSummary
from sturdis.health.doctor.rules.redis import memory
from sturdis.health.verify.masters import sum_coverage
from sturdis.model.address import Address
from sturdis.model.bullmq import queues
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import MemoryShare
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.queues import clean, log
from sturdis.queues.clean import PlannedDeletion, Retention
from sturdis.queues.memory import TARGET_USAGE_PERCENT, MemoryUsage, get_memory_usage
from sturdis.queues.undo_file import UndoFile
from sturdis.text.units import human_bytes, pluralize

FAR_FUTURE_MS = 1 << 53
"""A timestamp later than any job timestamp."""

CLEAN_WITH_EXPORT_ARGS = ("queues clean", "--keep", "0s", "--until-free")
"""The equivalent command that exports the jobs before it deletes them."""

MAX_ENTRIES_SHOWN = 12
"""Maximum number of entries to list in a plan, largest first."""


@dataclass(frozen=True)
class CleanupPlan:
    """The jobs and events that `--free-memory` will delete."""

    target: str
    use: MemoryUsage
    shares: Sequence[MemoryShare]
    agreed: str
    """The command line that runs this plan without confirmation."""
    saving: str = ""
    """The command line that deletes the same jobs, but exports them first."""

    @property
    def outline(self) -> PlanSummary:
        """The summary shown before asking for confirmation."""
        usage = (
            f"Memory usage is {self.use}. "
            f"Deleting stops when it drops to {TARGET_USAGE_PERCENT}% of "
            "maxmemory."
        )
        retention_note = (
            "Waiting, active, delayed and failed jobs are kept. After a job is deleted, a new job "
            "with the same jobId can be added."
        )
        warning = (
            "This cannot be undone. To save the jobs to a file first, run this instead:\n"
            f"  {self.saving or DEFAULT_COMMANDS.sturdis(*CLEAN_WITH_EXPORT_ARGS)}"
        )
        notes = [usage, retention_note, warning]
        if hidden_count := len(self.shares[MAX_ENTRIES_SHOWN:]):
            notes.insert(
                0, f"Not shown: {pluralize(hidden_count, 'smaller entry', 'smaller entries')}."
            )
        title = f"Plan: delete completed jobs and old events from {self.target}"
        return PlanSummary(
            title, rows=[*map(_format_row, self.shares[:MAX_ENTRIES_SHOWN])], notes=notes
        )

    def __str__(self) -> str:
        """Return the plan as plain text."""
        return str(self.outline)


def _format_row(share: MemoryShare) -> tuple[str, str, str]:
    size = human_bytes(share.size) if share.size else "not measured"
    if share.kind == "events":
        return (
            share.what,
            f"all but the newest {queues.TRIMMED_STREAM_LENGTH:,} of {share.count:,}",
            size,
        )
    return share.what, f"up to {share.count:,}, oldest first", size


@dataclass(frozen=True)
class FreeMemoryResult:
    """The result of `--free-memory`."""

    target: str
    before: MemoryUsage
    after: MemoryUsage
    jobs: int = 0
    events: int = 0
    coverage: SearchCoverage = field(default_factory=SearchCoverage)
    """Queue search coverage. The search only runs if memory is full."""
    nodes: "tuple[FreeMemoryResult, ...]" = ()
    """Per-master results for a Redis Cluster. The other fields then hold the totals."""


def sum_results(target: str, nodes: Sequence[FreeMemoryResult]) -> FreeMemoryResult:
    """Sum the results from all Redis Cluster masters."""

    def total(uses: Sequence[MemoryUsage]) -> MemoryUsage:
        return MemoryUsage(sum(use.used for use in uses), sum(use.limit for use in uses))

    return FreeMemoryResult(
        target=target,
        before=total([node.before for node in nodes]),
        after=total([node.after for node in nodes]),
        jobs=sum(node.jobs for node in nodes),
        events=sum(node.events for node in nodes),
        coverage=sum_coverage({node.target: node.coverage for node in nodes}, {}),
        nodes=tuple(nodes),
    )


def free_memory(
    address: Address,
    name: str,
    commands: Commands,
    confirm: Callable[[CleanupPlan], None],
    *,
    searching: Progress | None = None,
    deleted: Callable[[int, int], None] = lambda _jobs, _events: None,
    origin: str = "",
) -> FreeMemoryResult:
    """Delete any completed jobs and old events if the server's memory is full.

    Args:
        address: The server's address.
        name: The server's display name.
        commands: Builds suggested commands for the server.
        confirm: Called with the plan before deleting anything. Can raise to cancel.
        searching: Progress callback for the queue search, which scans all keys.
        deleted: Called after each step with the jobs and events deleted so far.
        origin: Where the target was specified, for logging.

    Raises:
        TargetError: The server is not responding.
        AccessError: Authentication failed.
    """
    what = f"cannot find out what is using the memory of {name}"
    with RedisConnection(address) as conn, scripts.translate_redis_errors(conn, what):
        before = get_memory_usage(conn)
        if before.is_below_target:
            return FreeMemoryResult(name, before, before)
        retention = Retention(completed=-FAR_FUTURE_MS / 1000)  # even if a worker's clock is ahead
        plan = clean.plan_cleanup(conn, (), retention, progress=searching, whole_node=True)
        if plan.size < memory.MIN_CLEANUP_BYTES:
            return FreeMemoryResult(name, before, before, coverage=plan.coverage)
        confirm_command = commands.sturdis("doctor", "--free-memory", "--yes")
        shares = [*map(_to_memory_share, plan.parts)]
        confirm(
            CleanupPlan(
                target=name,
                use=before,
                shares=shares,
                agreed=confirm_command,
                saving=commands.sturdis(*CLEAN_WITH_EXPORT_ARGS),
            )
        )
        entry: dict[str, object] = {"jobs": 0, "events": 0, "export": None}
        entry |= {"command": "doctor --free-memory", "origin": origin}

        def record_progress(cleaned: clean.CleanupResult) -> None:
            entry.update(jobs=cleaned.jobs, events=cleaned.events)
            deleted(cleaned.jobs, cleaned.events)

        with log.record_change("clean", name, entry):
            result = clean.clean(
                conn, plan, UndoFile(None), on_progress=record_progress, until_free=True
            )
            record_progress(result)
        return FreeMemoryResult(
            target=name,
            before=before,
            after=get_memory_usage(conn),
            jobs=result.jobs,
            events=result.events,
            coverage=plan.coverage,
        )


def _to_memory_share(part: PlannedDeletion) -> MemoryShare:
    if part.kind == "events":
        what = f"events of {part.queue}"
        count = part.count + queues.TRIMMED_STREAM_LENGTH
    else:
        what = f"{part.kind} jobs in {part.queue}"
        count = part.count
    return MemoryShare(
        what=what,
        queue=part.queue,
        kind=part.kind,
        count=count,
        size=part.size or 0,
        error=part.error,
    )
