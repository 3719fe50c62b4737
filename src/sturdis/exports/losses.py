"""Asks the live server whether it has lost the jobs of an export, and whether they are back."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec.structs import replace

from sturdis.archive import losses
from sturdis.archive.losses import MARKS, Marks
from sturdis.archive.store import Store
from sturdis.bullmq.queues import FINISHED, Queue
from sturdis.bullmq.text import to_bytes
from sturdis.errors import ArchiveError
from sturdis.exports import retention, storage
from sturdis.exports.records import Listing, Loss, QueueState, Record, Witness, event_order
from sturdis.exports.retention import Signs
from sturdis.facts import Unseen
from sturdis.jobs import export_format, restore_file
from sturdis.jobs.export_format import ORPHANED, BadLineError, JobLine, QueuePart, SchedulerLine
from sturdis.local import clock
from sturdis.redis import client, queues
from sturdis.redis.client import Link, ask
from sturdis.redis.masters import Masters
from sturdis.replies import Reply, strings

AT_ONCE = 500


def run_ids(masters: Masters) -> tuple[str, ...]:
    """Return the run ids of the masters that tell theirs."""
    found = (client.info(link, "server") for link in masters.links.values())
    return tuple(one["run_id"] for one in found if not isinstance(one, Unseen) and "run_id" in one)


def with_witnesses(states: Sequence[QueueState], path: Path) -> tuple[QueueState, ...]:
    """Return the queues of an export file, with a witness where the events do not count entries.

    Bull has no events, and Redis 6.2 does not count them. Once such a queue is refilled, its
    counters no longer show that it was deleted.
    """
    wanted = {
        (one.prefix, one.queue, one.db): one.name
        for one in states
        if one.jobs and one.progress.events_added is None
    }
    found: dict[Queue, Witness] = {}
    for _offset, job in restore_file.lines(path) if wanted else ():
        queue = wanted.get((job.prefix, job.queue, job.db or 0))
        if queue and isinstance(job, JobLine) and (witness := _witness(job)):
            # The one that is due last is the most likely to be there at the next export.
            found[queue] = max(found.get(queue, witness), witness, key=lambda one: one.due_ms)
    return tuple(replace(one, witness=found.get(one.name)) for one in states)


def _witness(job: JobLine) -> Witness | None:
    timestamp, delay = job.fields.get("timestamp", ""), job.fields.get("delay", "")
    is_generated = job.id.isdecimal() and '"jobId"' not in job.fields.get("opts", "")
    if job.state in FINISHED or not (is_generated and timestamp.isdecimal()):
        return None
    is_delayed = job.state == "delayed" and delay.isdecimal()
    return Witness(job.id, timestamp, int(timestamp) + int(delay) if is_delayed else 0)


def find(
    store: Store,
    listing: Listing,
    newest: Record,
    masters: Masters,
    states: Sequence[QueueState],
    *,
    checkpoint: Callable[[], None] = lambda: None,
    is_checked: bool = False,
) -> tuple[Loss, ...]:
    """Return the unaccepted losses up to now, each with the queues that are back.

    Args:
        store: The exports.
        listing: Its objects.
        newest: The last export.
        masters: The live server.
        states: Its queues.
        checkpoint: Called between two steps; raises to cancel.
        is_checked: Whether `newest` already says what is back of its major losses.

    Raises:
        ArchiveError: `archive.store`.
        RefusedError: The user may not read a queue.
    """
    now = {one.name: one for one in states}
    found = []
    for loss in retention.losses(newest, states, listing, _signs(newest, masters, now)):
        there = [now[queue] for queue in retention.missing(loss, listing) if queue in now]
        is_known = loss.export_ms != newest.time_ms
        if is_known and loss.is_major and is_checked:
            there = []
        elif is_known and not loss.is_major:
            # Some applications delete queues all day: read an export only after a restore.
            there = [one for one in there if _has_marks(masters, one)]
        back = _queues_back(store, loss, masters, there, checkpoint) if there else []
        checked = replace(loss, back=(*loss.back, *back))
        found.append(replace(checked, is_made_up=not retention.missing(checked, listing)))
    return tuple(found)


def _on_server(masters: Masters, state: QueueState) -> tuple[Link, Queue]:
    """Return the connection to a queue's master, and the queue's name on it."""
    queue = Queue(state.prefix, state.queue, None if state.db == masters.entry.db else state.db)
    return masters.link_of(queue), queue


def _has_marks(masters: Masters, state: QueueState) -> bool:
    link, queue = _on_server(masters, state)
    with queues.selected(link, queue.db):
        return ask(link, [("EXISTS", queue.key(MARKS))]) == [1]


def _signs(newest: Record, masters: Masters, now: Mapping[Queue, QueueState]) -> Signs:
    running = run_ids(masters)
    has_restarted = bool(running) and not {*newest.run_ids} <= {*running}
    replaced = []
    for state in newest.queues:
        if (witness := state.witness) and state.name in now:
            link, queue = _on_server(masters, state)
            with queues.selected(link, queue.db):
                (reply,) = ask(link, [("HMGET", queue.key(witness.id), "timestamp", "opts")])
            match reply:
                case (bytes(timestamp), bytes(opts)):
                    if timestamp != to_bytes(witness.timestamp) and b'"jobId"' not in opts:
                        replaced.append(state.name)
                case _ if has_restarted and witness.due_ms > clock.now_ms():
                    replaced.append(state.name)
    return Signs(has_restarted, replaced)


def _queues_back(
    store: Store,
    loss: Loss,
    masters: Masters,
    states: Sequence[QueueState],
    checkpoint: Callable[[], None],
) -> list[Queue]:
    """Return those of some live queues that have their jobs of the export before a loss."""
    try:
        record = storage.read_record(store, loss.export_ms)
        exported = {one.name: one for one in record.queues}
        checks = {
            (one.prefix, one.queue, one.db): _Check(masters, one, exported[one.name])
            for one in states
        }
        pending = set(checks)
        for line in _lines(storage.read(store, record), checkpoint):
            if (name := (line.prefix, line.queue, line.db or 0)) in pending:
                checks[name].add(line)
                if checks[name].lacks_one:
                    pending.discard(name)
            if not pending:
                return []
    except BadLineError:
        return []
    except ArchiveError as error:
        if error.code != "archive.damaged":  # `verify` reports damage
            raise
        return []
    return [check.name for check in checks.values() if check.finish()]


def _lines(chunks: Iterable[bytes], checkpoint: Callable[[], None]) -> Iterator[QueuePart]:
    start: list[bytes] = []
    for chunk in chunks:
        checkpoint()
        *whole, rest = chunk.split(b"\n")
        for end in whole:
            line, start = export_format.decode(b"".join((*start, end)), "the export"), []
            if isinstance(line, QueuePart):
                yield line
        start.append(rest)


class _Check:
    """Whether a live queue has what an export has of it. It stops at the first job that is missing.

    An unfinished job is back if the queue has it, has run it, or was given it by a restore.
    Finished jobs leave no trace when they are trimmed, so they count only in a queue that had no
    others, and one of them is enough.
    """

    def __init__(self, masters: Masters, now: QueueState, exported: QueueState) -> None:
        self.name, self._live, self._exported = now.name, now, exported
        self._link, self._queue = _on_server(masters, now)
        self._batch: list[JobLine | SchedulerLine] = []
        self._marks = Marks()
        self._restored: set[tuple[bytes, int]] | None = None
        self._ran: frozenset[bytes] = frozenset()
        self._had_finished = self._is_any_back = self.lacks_one = False

    def add(self, line: QueuePart) -> None:
        if isinstance(line, SchedulerLine) or (  # which stands for the jobs that it has added
            isinstance(line, JobLine) and not losses.scheduler_of(to_bytes(line.id))
        ):
            self._batch.append(line)
        if len(self._batch) >= AT_ONCE:
            self._ask()

    def finish(self) -> bool:
        """Return whether the queue is back."""
        if self._batch:
            self._ask()
        return not self.lacks_one and (self._is_any_back or not self._had_finished)

    def _ask(self) -> None:
        batch, self._batch, link, queue = self._batch, [], self._link, self._queue
        jobs = [one for one in batch if isinstance(one, JobLine)]
        finished = [job for job in jobs if job.state in (*FINISHED, ORPHANED)]
        unfinished = [job for job in jobs if job.state not in (*FINISHED, ORPHANED)]
        schedulers = [to_bytes(one.id) for one in batch if isinstance(one, SchedulerLine)]
        with queues.selected(link, queue.db):
            scores = ask(link, [("ZSCORE", queue.key("repeat"), one) for one in schedulers])
            self.lacks_one |= None in scores or bool(self._lacking(unfinished))
            self._had_finished |= bool(finished)
            self._is_any_back |= bool(unfinished)
            if not self._is_any_back:
                self._is_any_back = len(self._lacking(finished)) < len(finished)

    def _lacking(self, lines: Sequence[JobLine]) -> list[tuple[bytes, bytes]]:
        if not lines:
            return []
        restored = self._read_history(lines[0].file)
        jobs = [(to_bytes(one.id), to_bytes(one.fields["timestamp"])) for one in lines]
        marked = {job: (job[0], int(job[1]) if job[1].isdigit() else 0) for job in jobs}
        jobs = [job for job in jobs if marked[job] not in restored and job[0] not in self._ran]
        staged = [job for job in jobs if marked[job] in self._marks.staged]
        for new_id in (False, True):
            keys = (self._queue.key(b"-".join(job) if new_id else job[0]) for job in jobs)
            found = ask(self._link, [("HGET", key, "timestamp") for key in keys])
            jobs = [job for job, timestamp in zip(jobs, found, strict=True) if timestamp != job[1]]
        return staged or jobs

    def _read_history(self, file: str) -> set[tuple[bytes, int]]:
        """Read once which jobs were restored from the export, and which have run since it."""
        if self._restored is None:
            # An obliterate leaves the marks, so those of other files may be from before the loss.
            own = b"@" + to_bytes(file)
            fields = (one for one in self._fields() if one[0].endswith(own) or b"@" not in one[0])
            self._restored = set(self._marks.read(fields))
            if since := self._exported.before.last_event:
                now, entry = self._live.progress, event_order(since)
                is_complete = now.is_untrimmed or event_order(now.first_event) <= entry
                if is_complete and now.last_event:
                    found = events(self._link, self._queue.key("events"), since, now.last_event)
                    entries = ((event_order(one), fields) for one, fields in found)
                    self._ran = losses.events_since(entry, entries, is_untrimmed=True).ran
        return self._restored

    def _fields(self) -> Iterator[tuple[bytes, bytes]]:
        cursor = b"0"
        while True:
            (reply,) = ask(
                self._link, [("HSCAN", self._queue.key(MARKS), cursor, "COUNT", AT_ONCE)]
            )
            match reply:
                case (bytes(cursor), page):
                    words = strings(page)
                    yield from zip(words[::2], words[1::2], strict=True)
                    if cursor != b"0":
                        continue
            return


def events(link: Link, key: str, after: str, last: str) -> Iterator[tuple[str, dict[bytes, bytes]]]:
    """Yield id and fields of the entries of a stream after one id, or all, up to another."""
    while event_order(after) < event_order(last):
        start = f"({after}" if after else "-"
        (reply,) = ask(link, [("XRANGE", key, start, last, "COUNT", AT_ONCE)])
        page: tuple[Reply, ...] = reply if isinstance(reply, tuple) else ()
        for entry in page:
            match entry:
                case (bytes(event), fields):
                    after, words = event.decode(), strings(fields)
                    yield after, dict(zip(words[::2], words[1::2], strict=True))
        if len(page) < AT_ONCE:
            return
