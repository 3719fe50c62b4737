"""`archive missing`: jobs that an archive has, and that its server came back without.

After a power cut a server has what its disk had, and the archive what was written until then. Both
are in the archive: the end of one chain, and the snapshot that the next begins with.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

from msgspec import Struct

from sturdis.archive import segments
from sturdis.archive.store import open_store
from sturdis.bullmq.queues import Queue
from sturdis.jobs.export_format import to_text
from sturdis.jobs.rules import RESTORED, Policy, names_its_work
from sturdis.recover import stream
from sturdis.recover.history import Loss
from sturdis.recover.lost_jobs import LostJobs
from sturdis.recover.outcomes import Found
from sturdis.redis import queues
from sturdis.redis.client import Link, ask
from sturdis.restore.fetching import Tell
from sturdis.restore.plan import AtTime
from sturdis.restore.run import temporary_folder

AT_ONCE = 1000

RAN = {"completed": "yes", "failed": "yes", "active": "perhaps"}
"""Whether a job has run, by its last state in the archive; else: no."""


class Gap(Struct, frozen=True):
    """An interval after which the server had other data than before."""

    since_ms: int
    """The last restore point before it."""
    until_ms: int
    """When the server was back, or was followed again."""


class MissingRequest(Struct, frozen=True):
    """Where and how far back to search."""

    store: str
    """The address of the archive's store."""
    since_ms: int
    """Gaps that ended earlier are left out."""
    server: str | None = None
    """The program that loads the archive; None: an installed one that reads the snapshots."""
    policy: Policy = Policy()


class Group(Struct, frozen=True):
    """The jobs of a queue that were in one state before a gap, and are missing after it."""

    gap: Gap
    queue: Queue
    state: str
    ran: str
    """yes; no; perhaps: a worker had them; unknown: the server may have gone on in the gap."""


class Report(Struct, frozen=True):
    """What is missing."""

    ids: dict[Group, list[str]]
    """A job whose id another has on the live server is named by the id that it returns under."""
    schedulers: dict[Queue, list[str]]
    found: Found | None = None
    """None: the archive has no gap."""
    saved: int | None = None
    """The jobs in the file; None: none was written."""


def search(request: MissingRequest, live: Link | None, path: Path | None, tell: Tell) -> Report:
    """Return what a server came back without, the oldest loss first.

    Args:
        request: Where to look.
        live: The server as it is now. If it is given, what is back is left out.
        path: A new file for what may return, which is not written if nothing may.
        tell: Called with the progress.

    Raises:
        UsageError: `usage.store`.
        SturdisError: As for `restore`; `output.file`.
    """
    whole = [one for one in segments.chains(open_store(request.store)) if one.snapshots]
    ended = [
        one for one, after in pairwise(whole) if after.snapshots[0].time_ms >= request.since_ms
    ]
    if not ended:
        return Report({}, {})
    since = AtTime(ended[0].snapshots[0].time_ms)
    undo = stream.UndoRequest(request.store, since, (), request.policy, request.server)
    with temporary_folder("missing") as folder:
        following = stream.Search(undo, folder, tell)
        lost, saved = following.follow(restarts_only=True), None
        if path and not all(one.is_empty for one in lost):
            following.write(lost, path, "name another file with --export FILE")
            saved = sum(len(one.restored) for one in lost)
    gaps = {gap.since_ms: Gap(gap.since_ms, gap.until_ms) for gap in following.gaps}
    ids: dict[Group, list[str]] = {}
    for one in lost:
        for loss, name in _still_missing(live, one):
            is_known = loss.fate != "vanished"
            ran = RAN.get(loss.job.state, "no") if is_known else "unknown"
            ids.setdefault(Group(gaps[loss.time_ms], one.queue, loss.job.state, ran), []).append(
                name
            )
    schedulers = {one.queue: names for one in lost if (names := _lost_schedulers(live, one))}
    by_gap = dict(sorted(ids.items(), key=lambda pair: pair[0].gap.since_ms))
    return Report(by_gap, schedulers, following.found(lost), saved)


def _still_missing(live: Link | None, lost: LostJobs) -> Iterator[tuple[Loss, str]]:
    """Yield the jobs that a restart took, with their ids; with a server, those that it lacks."""
    losses = [loss for loss in lost.history.losses if loss.is_of_gap]
    if live is None:
        yield from ((loss, to_text(loss.job.id)) for loss in losses)
        return
    losses = [loss for loss in losses if lost.fate_of(loss) in (*RESTORED, "vanished")]
    for start in range(0, len(losses), AT_ONCE):
        yield from _lacking(live, lost.queue, losses[start : start + AT_ONCE])


def _lacking(live: Link, queue: Queue, losses: Sequence[Loss]) -> Iterator[tuple[Loss, str]]:
    names = [(one.job.id, one.job.id + b"-" + one.job.timestamp) for one in losses]
    asked = [("HGET", queue.key(name), "timestamp") for both in names for name in both]
    with queues.selected(live, queue.db):
        replies = iter(ask(live, asked))
    for loss, (own, new), at_own, at_new in zip(losses, names, replies, replies, strict=True):
        if at_own is None and at_new is None:
            yield loss, to_text(own)
        elif loss.job.timestamp not in (at_own, at_new) and not names_its_work(to_text(own)):
            yield loss, to_text(new)


def _lost_schedulers(live: Link | None, lost: LostJobs) -> list[str]:
    names = sorted(lost.history.lost_schedulers)
    if live and names:
        queue = lost.queue
        with queues.selected(live, queue.db):
            scores = ask(live, [("ZSCORE", queue.key("repeat"), name) for name in names])
        names = [name for name, score in zip(names, scores, strict=True) if score is None]
    return [*map(to_text, names)]
