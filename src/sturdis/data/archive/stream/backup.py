"""The `Backup` implementation for replication mode."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from itertools import pairwise, takewhile
from typing import ClassVar

import msgspec

from sturdis.access.bullmq import scripts
from sturdis.access.connect.connected_server import Reached
from sturdis.access.local import clock
from sturdis.access.redis import client
from sturdis.access.redis.client import Link
from sturdis.data.archive import evictions, lease, run, segments
from sturdis.data.archive import losses as lost_jobs
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.after_restores import with_restores
from sturdis.data.archive.interface import (
    KEPT_FOR_LOSS,
    QUIET,
    Accepted,
    Deletions,
    Kind,
    Loss,
    Point,
    Pruned,
    Purpose,
    Ranges,
    Status,
)
from sturdis.data.archive.layout import Chain, Segment, shown_time
from sturdis.data.archive.losses import OF_ONE_QUEUE, QuietLoss
from sturdis.data.archive.prune import DAY_MS, Expired
from sturdis.data.archive.status import FOR_A_CLUSTER, is_of_server, status_of
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream import damage, inventory
from sturdis.data.archive.stream.inventory import ArchivedChain, Verified
from sturdis.data.archive.stream.loss import deletions, quiet, unrecorded
from sturdis.data.archive.stream.loss.deletion_index import Index
from sturdis.data.archive.stream.loss.loss_detection import Shrinkage
from sturdis.data.archive.stream.loss.review import KEPT_QUIET
from sturdis.model import replies
from sturdis.model.facts import Unseen
from sturdis.text import units

KINDS = {"flushall": "flush", "flushdb": "flush", "del": evictions.IN_STREAM}
"""The kinds of loss that are not named after their command."""

_FLUSHES = {"flushall": "FLUSHALL", "flushdb": "FLUSHDB"}

NOT_COMPARED = "it is unknown whether the server has lost jobs since the backup's last write"

QUIET_MS, SEARCH_SECONDS = 7 * DAY_MS, 10.0
"""How far back, and for how long, a restore searches for deletions that raise no alarm."""


@dataclass(frozen=True)
class StreamBackup:
    """See `Backup`."""

    store: Store
    address: str
    """The store's address as the user typed it."""
    kind: ClassVar[Kind] = "stream"

    def status(
        self, server: Reached | None = None, advice: Advice | None = None, use: Purpose = "check"
    ) -> Status:
        """See `Backup.status`."""
        suspected, deleted, compared_ms = None, list[QuietLoss](), clock.now_ms()
        unrecorded_losses: list[Loss] = []
        notes: list[str] = []
        if server is None:
            status = status_of(self.store, None, advice=advice)
            advice = status.advice or Advice(str(self.store))
        else:
            server.require_one_server("archive status", FOR_A_CLUSTER)
            advice = advice or Advice.from_server(str(self.store), server)
            with Link(server.address) as conn:
                status = status_of(self.store, conn, advice=advice)
                if status.chain and status.chain.server and status.behind is None:
                    suspected = _unseen_restart(status.chain, conn)
                    is_unattended = any(fault.code == "no_archiver" for fault in status.faults)
                    if is_unattended and suspected is None and use != "routine":
                        try:
                            unrecorded_losses += self._compare_jobs(status.chain, conn, advice)
                        except unrecorded.ComparisonError as error:
                            notes.append(f"{NOT_COMPARED}: {error}")
                if use == "restore":
                    deleted = self._find_quiet_losses(status, server, conn)
        values = {"chain": status.chain, "behind": status.behind, "losses": status.losses}
        recorded_losses = evictions.joined(as_loss(loss, advice) for loss in status.losses)
        result = Status(
            summary=[*_summary(status)],
            proof=status.proof,
            faults=status.faults,
            losses=[*recorded_losses, *unrecorded_losses],
            notes=(*status.notes, *notes),
            advice=advice,
            values=msgspec.to_builtins(values),
            suspected=suspected,
            quiet=[_as_quiet(loss) for loss in deleted],
            stored_until_ms=compared_ms if status.behind == 0 else None,
        )
        return with_restores(result, self.store, server)

    def _compare_jobs(self, chain: ArchivedChain, conn: Link, advice: Advice) -> Iterator[Loss]:
        """Yield the loss of jobs that were deleted after the backup's last write, if any were."""
        deleted = unrecorded.find_lost_queues(self.store, segments.chains(self.store)[-1], conn)
        calls = client.info(conn, "commandstats") if deleted else {}
        was_flushed = not isinstance(calls, Unseen) and replies.calls(calls, "flushall", "flushdb")
        rules = lease.expected(self.store)
        kinds = {}
        jobs = 0
        for cause, lost in deleted:
            kind = "flush" if cause == "obliterate" and was_flushed else cause
            if not rules.allows_deletion(kind, lost.queue):
                kinds[lost.queue] = kind
                jobs += lost.jobs
        if not kinds:
            return
        point = chain.positions[1]
        queues = tuple(kinds)
        affects_all_queues = len(kinds) == len(deleted)
        names = units.listed([queue.short_name for queue in queues], evictions.SHOWN_QUEUES)
        into = (lost_jobs.target_for(advice.target, queues), *advice.options)
        yield Loss(
            time_ms=chain.end_ms,
            point=point,
            kind=kinds[queues[0]] if len({*kinds.values()}) == 1 else "",
            queues=queues,
            jobs=jobs,
            is_certain=True,
            is_of_all_queues=affects_all_queues,
            description=f"the server has lost {units.counted(jobs, 'job')} of {names} since the "
            f"backup's last write at {shown_time(chain.end_ms)}. Some of them may have run",
            advice=lost_jobs.loss_command(
                advice.store, point, () if affects_all_queues else queues, into
            ),
            is_recorded=False,
        )

    def _find_quiet_losses(
        self, status: run.Status, server: Reached, conn: Link
    ) -> list[QuietLoss]:
        """Return recent deletions that trigger no alert and have not been restored."""
        since_ms = clock.now_ms() - QUIET_MS
        events = self.deletions(since_ms, SEARCH_SECONDS).events
        server_losses = (loss for loss in status.of_failed_jobs if loss.time_ms >= since_ms)
        losses = [*server_losses, *quiet.of_events(events, lease.expected(self.store))]
        losses.sort(key=lambda loss: loss.time_ms)
        with scripts.allowed(conn, f"{server.name} does not allow reading its queues"):
            return [loss for loss in losses[-KEPT_QUIET:] if not quiet.is_restored(conn, loss)]

    def points(self, last: int = 0) -> tuple[int, Iterator[Point]]:
        """See `Backup.points`."""
        chains = segments.chains(self.store)
        selected = chains[-last:]
        summaries = (inventory.describe(self.store, chain) for chain in selected)
        return len(chains) - len(selected), map(_point, summaries)

    def ranges(self) -> Ranges:
        """See `Backup.ranges`."""
        chains = segments.chains(self.store)
        return Ranges(chains=[inventory.describe(self.store, chain) for chain in chains])

    def last_stored_ms(self) -> int:
        """See `Backup.last_stored_ms`."""
        chains = [chain for chain in segments.chains(self.store) if chain.snapshots]
        return inventory.describe(self.store, chains[-1]).end_ms if chains else 0

    def find_restart_points(self, since_ms: int) -> list[str]:
        """See `Backup.find_restart_points`."""
        chains = [chain for chain in segments.chains(self.store) if chain.snapshots]
        return [
            inventory.describe(self.store, before).positions[1]
            for before, after in pairwise(chains)
            if after.started_ms >= since_ms and after.history != before.history
        ]

    def verify(self, tell: Callable[[int, int], None]) -> Iterator[Point]:
        """See `Backup.verify`."""
        return map(_verified_point, inventory.verify(self.address, tell))

    def deletions(self, since_ms: int, seconds: float) -> Deletions:
        """See `Backup.deletions`."""
        deadline = time.monotonic() + seconds

        def read(chain: Chain) -> Iterator[Segment]:
            earlier = sum(stored.place.time_ms <= since_ms for stored in chain.segments)
            stream = segments.read_segments(
                self.store, chain, chain.segments[max(0, earlier - 1) :]
            )
            return takewhile(lambda _segment: time.monotonic() < deadline, stream)

        chains = segments.chains(self.store)
        older_chains = [chain for chain in chains if chain.started_ms <= since_ms]
        index, bulk_deletions = Index(self.store), list[deletions.Event]()
        for chain in reversed(chains[max(0, len(older_chains) - 1) :]):
            events = deletions.grouped(
                index.add_job_counts(chain, index.iter_traces(chain, read), ())
            )
            recent = (event for event in events if event.time_ms >= since_ms)
            bulk_deletions += (event for event in recent if event.kind in deletions.ACCIDENTS)
        bulk_deletions.sort(key=lambda event: event.time_ms)
        range_end = (
            inventory.describe(self.store, older_chains[-1]).positions[1] if older_chains else ""
        )
        return Deletions(bulk_deletions, time.monotonic() < deadline, range_end)

    def prune(self, days: float, agree: Callable[[Expired], None], *, dry_run: bool) -> Pruned:
        """See `Backup.prune`."""
        expired = run.prune(self.address, days, agree, dry_run=dry_run)
        loss = expired.held_by
        if loss is None:
            return Pruned(expired, [])
        return Pruned(expired, [f"{KEPT_FOR_LOSS} {loss}:\n{loss.format_advice(self.address)}"])

    def accept(self, queues: Sequence[str] = (), point: str | None = None) -> Accepted:
        """See `Backup.accept`."""
        losses = run.accept_losses(self.address, queues, point)
        values = {"accepted": losses[-1] if losses else None, "losses": losses}
        lines = [str(loss) for loss in losses]
        return Accepted(lines, msgspec.to_builtins(values))

    def recording_damage(self) -> AbstractContextManager[None]:
        """See `Backup.recording_damage`."""
        return damage.recording_damage(self.store)


def _summary(status: run.Status) -> Iterator[tuple[str, str]]:
    if status.chain is not None and status.chain.server:
        age = units.lasting(run.age_seconds(status.chain.end_ms))
        yield "Last write", f"{age} ago ({shown_time(status.chain.end_ms)})"
    if status.behind == 0:
        yield "Lag", "none, the backup has the server's last write"
    elif status.behind is not None:
        yield "Lag", f"{units.human_bytes(status.behind)} of writes are not backed up"


def as_loss(shrinkage: Shrinkage, advice: Advice) -> Loss:
    """Convert a loss found in the replication archive to the common `Loss` type."""
    return Loss(
        time_ms=shrinkage.time_ms,
        point=shrinkage.position,
        kind=KINDS.get(shrinkage.cause, shrinkage.cause),
        queues=tuple(missing.name for missing in shrinkage.queues),
        jobs=sum(missing.jobs for missing in shrinkage.queues) or None,
        is_certain=not shrinkage.unknown,
        is_of_all_queues=not (shrinkage.is_partly_accepted or shrinkage.cause in OF_ONE_QUEUE),
        description=str(shrinkage),
        advice=shrinkage.format_advice(advice.store, advice.target, advice.options),
        noticed_ms=Chain(shrinkage.chain, (), ()).started_ms if shrinkage.cause == "restart" else 0,
        came_back=shrinkage.came_back,
        command=_FLUSHES.get(shrinkage.cause, ""),
    )


def _as_quiet(loss: QuietLoss) -> Loss:
    return Loss(
        time_ms=loss.time_ms, point=loss.position, kind=KINDS.get(loss.cause, loss.cause),
        queues=tuple(loss.queues), jobs=loss.jobs, is_certain=False, description=QUIET,
        is_of_all_queues=loss.cause in ("flushall", "flushdb", "restart"), advice="", is_quiet=True,
        command=_FLUSHES.get(loss.cause, ""),
    )  # fmt: skip


def _unseen_restart(chain: ArchivedChain, conn: Link) -> Loss | None:
    """Return a possible loss at the archive's end if the server's replication history differs."""
    info = client.info(conn, "replication")
    if isinstance(info, Unseen) or is_of_server(chain, info):
        return None
    return Loss(
        time_ms=chain.end_ms,
        point=chain.positions[1],
        kind="restart",
        queues=(),
        jobs=None,
        is_certain=False,
        is_of_all_queues=True,
        description="the server has restarted since the last backed-up write, or is another server",
        advice="",
    )


def _point(chain: ArchivedChain) -> Point:
    return Point(
        columns={
            "from": shown_time(chain.begin_ms),
            "to": shown_time(chain.end_ms),
            "keys at start": f"{chain.keys:,}",
            "segments": f"{chain.segments:,}",
            "size": units.human_bytes(chain.size),
            "server": chain.server,
        },
        values=msgspec.to_builtins(chain),
        problems=chain.problems,
    )


def _verified_point(verified: Verified) -> Point:
    point, unknown = _point(verified.chain), ""
    if verified.unknown:
        begin = shown_time(verified.chain.begin_ms)
        unknown = f"the range from {begin} was not read: {verified.unknown}"
    values = {"read": verified.size, "damage": list(verified.damage), "advice": verified.advice}
    return Point(
        columns=point.columns,
        values={**point.values, **values, "unknown": verified.unknown or None},
        problems=[problem for problem in point.problems if problem not in verified.damage],
        damage=verified.damage,
        is_damaged=bool(verified.damage),
        advice=verified.advice,
        unknown=unknown,
    )
