"""`doctor --free-memory`: delete completed jobs and old events until memory is no longer full.

It is `queues clean --keep 0s --until-free --no-export` on one server.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.search import Progress
from sturdis.access.redis.client import Link
from sturdis.health.doctor.outline import Outline
from sturdis.health.doctor.rules import memory
from sturdis.health.verify.masters import sum_coverage
from sturdis.model.address import Address
from sturdis.model.bullmq import queues
from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.bullmq.queues import MemoryShare
from sturdis.model.commands import PLAIN, Commands
from sturdis.queues import clean, log
from sturdis.queues.clean import Part, Retention
from sturdis.queues.memory import ENOUGH_PERCENT, MemoryUse, memory_use
from sturdis.queues.undo_file import Export
from sturdis.text.units import counted, human_bytes

ALWAYS = 1 << 53
"""A timestamp later than any job timestamp."""

SAVING = ("queues clean", "--keep", "0s", "--until-free")
"""The equivalent command that exports the jobs before it deletes them."""

SHOWN = 12
"""Maximum number of entries that a plan lists, the largest first."""


@dataclass(frozen=True)
class CleanupPlan:
    """The jobs and events that `--free-memory` will delete."""

    target: str
    use: MemoryUse
    shares: Sequence[MemoryShare]
    agreed: str
    """The command line that runs this plan without confirmation."""
    saving: str = ""
    """The command line that deletes the same jobs, but exports them first."""

    @property
    def outline(self) -> Outline:
        """The summary shown before asking for confirmation."""
        usage = (
            f"Memory usage is {self.use}. Deleting stops when it drops to {ENOUGH_PERCENT}% of "
            "maxmemory."
        )
        retention_note = (
            "Waiting, active, delayed and failed jobs are kept. After a job is deleted, a new job "
            "with the same jobId can be added."
        )
        warning = (
            "This cannot be undone. To save the jobs to a file first, run this instead:\n"
            f"  {self.saving or PLAIN.sturdis(*SAVING)}"
        )
        notes = [usage, retention_note, warning]
        if hidden_count := len(self.shares[SHOWN:]):
            notes.insert(
                0, f"Not shown: {counted(hidden_count, 'smaller entry', 'smaller entries')}."
            )
        title = f"Plan: delete completed jobs and old events from {self.target}"
        return Outline(title, rows=[*map(_row, self.shares[:SHOWN])], notes=notes)

    def __str__(self) -> str:
        """Return the plan as plain text."""
        return str(self.outline)


def _row(share: MemoryShare) -> tuple[str, str, str]:
    size = human_bytes(share.size) if share.size else "not measured"
    if share.kind == "events":
        return share.what, f"all but the newest {queues.EVENTS_KEPT:,} of {share.count:,}", size
    return share.what, f"up to {share.count:,}, oldest first", size


@dataclass(frozen=True)
class Freed:
    """The result of `--free-memory`."""

    target: str
    before: MemoryUse
    after: MemoryUse
    jobs: int = 0
    events: int = 0
    coverage: Coverage = field(default_factory=Coverage)
    """How complete the search for queues was. There is no search unless memory is full."""
    nodes: "tuple[Freed, ...]" = ()
    """Per-master results for a Redis Cluster. The other fields then hold the totals."""


def sum_freed(target: str, nodes: Sequence[Freed]) -> Freed:
    """Add up the results of a Redis Cluster's masters."""

    def total(uses: Sequence[MemoryUse]) -> MemoryUse:
        return MemoryUse(sum(use.used for use in uses), sum(use.limit for use in uses))

    return Freed(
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
    agree: Callable[[CleanupPlan], None],
    *,
    searching: Progress | None = None,
    deleted: Callable[[int, int], None] = lambda _jobs, _events: None,
    origin: str = "",
) -> Freed:
    """Delete completed jobs and old events, if memory is full and there are any.

    Args:
        address: The server's address.
        name: The server's name in messages.
        commands: Builds the command lines that messages suggest for that server.
        agree: Called with the plan first; if it raises, nothing is deleted.
        searching: Called with the progress of the search for queues, which scans all keys.
        deleted: Called after each step with the jobs and events deleted so far.
        origin: Where the target was named, for the log.

    Raises:
        TargetError: The server does not answer.
        AccessError: The server refuses the credentials.
    """
    what = f"cannot find out what is using the memory of {name}"
    with Link(address) as conn, scripts.allowed(conn, what):
        before = memory_use(conn)
        if before.is_below_target:
            return Freed(name, before, before)
        retention = Retention(completed=-ALWAYS / 1000)  # even if a worker's clock is ahead
        plan = clean.plan(conn, (), retention, progress=searching, whole_node=True)
        if plan.size < memory.WORTH_CLEANING:
            return Freed(name, before, before, coverage=plan.coverage)
        confirm_command = commands.sturdis("doctor", "--free-memory", "--yes")
        shares = [*map(_share, plan.parts)]
        agree(
            CleanupPlan(
                target=name,
                use=before,
                shares=shares,
                agreed=confirm_command,
                saving=commands.sturdis(*SAVING),
            )
        )
        entry: dict[str, object] = {"jobs": 0, "events": 0, "export": None}
        entry |= {"command": "doctor --free-memory", "origin": origin}

        def record_progress(cleaned: clean.Cleaned) -> None:
            entry.update(jobs=cleaned.jobs, events=cleaned.events)
            deleted(cleaned.jobs, cleaned.events)

        with log.recording("clean", name, entry):
            result = clean.clean(conn, plan, Export(None), done=record_progress, until_free=True)
            record_progress(result)
        return Freed(
            target=name,
            before=before,
            after=memory_use(conn),
            jobs=result.jobs,
            events=result.events,
            coverage=plan.coverage,
        )


def _share(part: Part) -> MemoryShare:
    if part.kind == "events":
        what, count = f"events of {part.queue}", part.count + queues.EVENTS_KEPT
    else:
        what, count = f"{part.kind} jobs of {part.queue}", part.count
    return MemoryShare(
        what=what,
        queue=part.queue,
        kind=part.kind,
        count=count,
        size=part.size or 0,
        error=part.error,
    )
