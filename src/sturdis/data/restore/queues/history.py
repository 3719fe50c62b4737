"""Follows each job of one queue through the replication stream, and decides which are lost.

It starts from an export of the queue. Lists and sorted sets are not simulated: every command that
puts a job into a state names it, so its last such command says where it was when it was deleted.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Literal

from msgspec import Struct, field

from sturdis.access.bullmq.export_format import (
    LISTED,
    ORPHANED,
    SCORED,
    JobLine,
    KeyLine,
    QueueLine,
    QueuePart,
    SchedulerLine,
    to_bytes,
    to_text,
)
from sturdis.access.bullmq.rules import names_its_work
from sturdis.data.archive.stream.loss.deletions import Kind
from sturdis.data.archive.stream.parsing import DELETES, Write, members_of
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.keys import ONLY_OF_BULLMQ, RESERVED
from sturdis.model.bullmq.layout import Role
from sturdis.model.bullmq.queues import FINISHED

Fate = Literal["lost", "removed", "back", "added again", "later", "vanished"]
"""As in `rules.Fate`, with two differences.

`back` also covers a job whose scheduler has moved on. `added again` means that the application
added a job with the same custom id, or with the deduplication id of an unfinished lost job.
"""

Words = Sequence[bytes]

_STATES = {b"wait": "waiting", b"paused": "waiting", b"active": "active"} | {
    name.encode(): name for name in SCORED
}
_MERGE = b"sturdis:merge:"
"""Prefix of the temporary list in which a restore merges its jobs with the wait list."""
_BULL = 2
"""The `major` of Bull in an export."""
_HASH_WRITES = (b"HSET", b"HMSET")
_NEVER_JOBS = (Role.DEDUPLICATION, Role.METRICS, Role.SETTINGS, Role.TRANSIENT)


class Job(Struct, gc=False):
    """One job. Its content is the exported line plus the writes since."""

    id: bytes
    timestamp: bytes
    source: int | None = None
    """The caller's reference to its exported line; None if it was added later."""
    state: str = ""
    """Its last known state; empty while it is in no list or sorted set."""
    score: bytes = b""
    rank: float = 0
    """For waiting jobs, the position in line, lowest first. For others, the creation order."""
    writes: tuple[Words, ...] = ()
    """Commands since the export. The key is replaced by its suffix, such as `logs`."""
    undoes: "Loss | None" = None
    """The earlier loss of this job, which counts as restored once the job is in a state again."""
    deduplication_id: bytes = b""


class Loss(Struct, gc=False):
    """A job as it was when it was deleted."""

    job: Job
    fate: Fate
    time_ms: int
    was_locked: bool
    """Whether a worker may have been running it."""
    has_hash: bool
    """Whether only its state was deleted, and its hash is still on the server."""
    new_id: bytes = b""
    """The id under which it was restored, if that differs from the original."""
    is_of_gap: bool = False
    """Whether it was lost during a gap in the archive, which began at `time_ms`."""


class Scheduler(Struct):
    """A member of `repeat`, with its template."""

    next: bytes = b""
    fields: dict[str, str] = field(default_factory=dict)


class History:
    """The jobs, schedulers and settings of one queue, and what deletions took from them.

    Args:
        undo_removals: Whether jobs that the application removed one by one count as lost.
    """

    def __init__(self, *, undo_removals: bool = False) -> None:
        self._undo_removals = undo_removals
        self.keeps_content = True
        """Whether to record writes to jobs. Off after the last deletion, to save memory."""
        self.jobs: dict[bytes, Job] = {}
        self.losses: list[Loss] = []
        self._open: dict[bytes, list[Loss]] = {}
        self._deduplicated: dict[bytes, list[Loss]] = {}
        """The lost jobs that were still to run, by deduplication id."""
        self._schedulers: dict[bytes, Scheduler] = {}
        self.lost_schedulers: dict[bytes, Scheduler] = {}
        self.removed_schedulers: set[bytes] = set()
        self._settings: dict[str, str] = {}
        self._was_paused = False
        """Whether the queue was paused before the latest pause: an obliterate pauses first."""
        self.lost_settings: dict[str, str] = {}
        self._keys: list[int] = []
        self.lost_keys: list[int] = []
        """References to the exported metrics."""
        self._deduplication: dict[bytes, tuple[bytes, bytes]] = {}
        self.lost_deduplication: dict[bytes, tuple[bytes, bytes]] = {}
        """The job and the expiry of each deduplication key; the expiry is -1 if it has none."""
        self._merges: dict[bytes, deque[bytes]] = {}
        """The ids in each `_MERGE` list, from its head to its tail."""
        self._unwritable: set[bytes] = set()
        self.lost_unwritable: set[bytes] = set()
        """The ids of lost Bull jobs that collide with BullMQ's key names. Their data is unknown."""
        self.has_paused_list = False
        self._counter = self.last_id = self.major = 0
        self._first = self._last = self._loaded = 0
        """The lowest and highest rank so far, and the highest before the last export."""

    @property
    def has_lost(self) -> bool:
        """Whether a job or scheduler is lost, and has not come back so far."""
        return bool(self.lost_schedulers) or any(loss.fate == "lost" for loss in self.losses)

    def begin(self, lines: Iterable[tuple[int, QueuePart]]) -> None:
        """Reset the state to an export's lines, each given with a reference. Keeps the losses."""
        known = self.jobs
        self.jobs, self._schedulers, self._settings, self._keys = {}, {}, {}, []
        self._counter, self._loaded, self._deduplication = 0, self._last, {}
        for reference, line in lines:
            match line:
                case JobLine():
                    self._load_job(reference, line, known.get(to_bytes(line.id)))
                case SchedulerLine():
                    self._schedule(to_bytes(line.id), to_bytes(line.next))
                    self._schedulers[to_bytes(line.id)].fields = dict(line.fields)
                case KeyLine() if line.key.startswith("de:"):
                    owner = (to_bytes(line.values[0]), b"%d" % (line.expires or -1))
                    self._deduplication[to_bytes(line.key)] = owner
                case KeyLine():
                    self._keys.append(reference)
                case QueueLine():
                    self._settings = {
                        **line.settings,
                        **({"paused": "1"} if line.is_paused else {}),
                    }
                    self._was_paused, self.major = line.is_paused, line.major or self.major
                    self._set_counter(line.last_id)

    def resume(
        self,
        lines: Callable[[], Iterable[tuple[int, QueuePart]]],
        time_ms: int,
        done: Collection[bytes],
        *,
        went_back: bool,
    ) -> bool:
        """Continue from the export after a gap, and return whether the server has lost anything.

        Args:
            lines: Reads that export.
            time_ms: When the gap began.
            done: The jobs that are known to have been finished or removed in it.
            went_back: Whether the queue is known to be in an earlier state than before the gap.
                Otherwise what it lacks may have been finished or removed in the gap.
        """
        jobs, schedulers, settings, keys = self.jobs, self._schedulers, self._settings, self._keys
        deduplication = self._deduplication
        self.begin(lines())
        gone = [job for job in jobs.values() if not _is_same(job, self.jobs.get(job.id))]
        gone = [job for job in gone if job.id not in done]
        went_back |= any(job.id.isdigit() and job.id in self.jobs for job in gone)
        fate: Fate = "lost" if went_back or self._undo_removals else "vanished"
        ended = {
            name: scheduler
            for name, scheduler in schedulers.items()
            if name not in self._schedulers
        }
        for job in self._without_rescheduled(gone, schedulers):
            self._lose(
                job, Loss(job, fate, time_ms, was_locked=True, has_hash=False, is_of_gap=True)
            )
        if fate == "lost":
            self.lost_schedulers |= {
                name: scheduler for name, scheduler in ended.items() if scheduler.next
            }
        else:
            self.removed_schedulers.update(ended)
        unset = {name: settings[name] for name in settings.keys() - self._settings.keys()}
        if went_back:
            self.lost_settings |= unset
            self.lost_keys += keys
            self.lost_deduplication |= deduplication
        if gone:  # load again, to match the new losses with jobs that are back
            self.begin(lines())
        return fate == "lost" and bool(gone or ended or (went_back and unset))

    def keep_unwritable(self, ids: Collection[bytes], *, is_loss: bool) -> bool:
        """Record the current ids of Bull jobs that cannot be exported, such as `meta`.

        With `is_loss`, recorded ids that are now gone count as lost. Return whether there were any.
        """
        lost = self._unwritable.difference(ids) if is_loss else set()
        self._unwritable = set(ids)
        self.lost_unwritable |= lost
        return bool(lost)

    def _without_rescheduled(self, gone: list[Job], before: dict[bytes, Scheduler]) -> list[Job]:
        """Drop the next jobs of schedulers that still exist, and so have a new next job."""
        rescheduled: set[bytes] = set()
        for name in before.keys() & self._schedulers.keys():
            rescheduled.update(layout.next_job_ids(name, int(float(before[name].next or 0))))
        return [job for job in gone if job.id not in rescheduled]

    def _load_job(self, reference: int, line: JobLine, known: Job | None) -> None:
        job = self._create(to_bytes(line.id), to_bytes(line.fields["timestamp"]))
        job.source = reference
        job.deduplication_id = to_bytes(line.fields.get("deid", ""))
        if job.timestamp.isdigit():  # an export also has jobs that are older than the loss
            self._replace_duplicates(job, before_ms=int(job.timestamp))
        self.has_paused_list |= line.state == "paused"
        if line.state in LISTED:
            self._place(job, "active" if line.state == "active" else "waiting")
            job.rank = self._loaded + line.rank
        elif line.state != ORPHANED:
            self._place(job, line.state, to_bytes(line.place))
        if known and _is_same(job, known) and job.state == known.state:
            job.rank = known.rank  # keeps its place among the lost jobs

    def write(self, writes: Sequence[Write]) -> None:
        """Apply one command or transaction of normal processing, from `Detector.by_queue`."""
        for _db, name, words in writes:
            if name in DELETES:
                for suffix in words[1:]:
                    self._forget(suffix)
            else:
                self._write(name, words)
        for _db, name, words in writes:  # a job's deduplication key is set before its hash
            if name in (b"SET", b"PEXPIREAT") and words[1].startswith(b"de:"):
                self._write_deduplication(name, words)

    def _write_deduplication(self, name: bytes, words: Words) -> None:
        key, options = words[1], words[3:]
        owner, expires = self._deduplication.get(key, (b"", b"-1"))
        if name == b"PEXPIREAT":
            expires = words[2]
        elif b"PXAT" in options:
            owner, expires = words[2], options[options.index(b"PXAT") + 1]
        elif b"PX" not in options:  # before Redis 7 the stream does not say from when PX counts
            owner, expires = words[2], expires if b"KEEPTTL" in options else b"-1"
        self._deduplication[key] = (owner, expires)
        self.lost_deduplication.pop(key, None)
        if job := self.jobs.get(owner):
            job.writes += ((b"SET", b"de", key[3:], expires),)

    def delete(
        self, kind: Kind, writes: Sequence[Write], time_ms: int, *, is_undone: bool = True
    ) -> None:
        """Apply a command or transaction that deletes jobs or keys, or flushes the database."""
        fate: Fate = "lost" if kind != "remove" or self._undo_removals else "removed"
        fate = fate if is_undone else "later"
        deleted = [suffix for _db, name, words in writes if name in DELETES for suffix in words[1:]]
        if kind in ("flushall", "flushdb"):
            deleted = [*self.jobs, *self._unwritable, b"repeat", b"meta", b"id"]
        keys = set(deleted)
        self.keep_unwritable(self._unwritable - keys, is_loss=fate == "lost")
        gone = [*filter(None, (self.jobs.pop(suffix, None) for suffix in deleted))]
        for job in gone:
            was_locked = kind in ("del", "flushall", "flushdb") or job.id + b":lock" in keys
            self._lose(job, Loss(job, fate, time_ms, was_locked, has_hash=False))
        unlinked = self._trimmed_with(gone) if kind == "drain" else []
        if states := {_STATES[suffix] for suffix in keys & _STATES.keys()}:
            unlinked = [job for job in self.jobs.values() if job.state in states]
        for job in unlinked:
            loss = Loss(job, fate, time_ms, was_locked=True, has_hash=True)
            self._lose(job, loss)
            self.jobs[job.id] = Job(
                job.id, job.timestamp, undoes=loss, deduplication_id=job.deduplication_id
            )
        for name in [*self._schedulers] if b"repeat" in keys else _removed_schedulers(writes):
            self._lose_scheduler(name, fate)
        if not keys.isdisjoint((b"meta", b"meta-paused")):
            self._lose_settings(is_own_pause=kind == "obliterate", is_undone=is_undone)
        if b"id" in keys:
            self._counter = 0
        for key in keys & self._deduplication.keys():  # a job that comes back has its own
            del self._deduplication[key]
        if fate != "lost":  # else a parent keeps waiting for its children, which come back
            self.write([write for write in writes if write[1] not in DELETES])

    def _trimmed_with(self, drained: Sequence[Job]) -> list[Job]:
        """Return the waiting jobs of schedulers that a drain has cut from the list.

        BullMQ 5 and 6 spare their hashes, but then trim the list by count, from its newest end.
        """
        oldest = min((job.rank for job in drained if job.state == "waiting"), default=math.inf)
        ids = (
            b"repeat:%b:%d" % (name, float(scheduler.next))
            for name, scheduler in self._schedulers.items()
        )
        spared = filter(None, map(self.jobs.get, ids))
        return [job for job in spared if job.state == "waiting" and job.rank > oldest]

    def _lose(self, job: Job, loss: Loss) -> None:
        if job.state:
            self.losses.append(loss)
            self._open.setdefault(job.id, []).append(loss)
            if job.deduplication_id and job.state not in FINISHED:
                self._deduplicated.setdefault(job.deduplication_id, []).append(loss)
        elif job.undoes:
            job.undoes.has_hash = False

    def _lose_scheduler(self, name: bytes, fate: Fate) -> None:
        if (scheduler := self._schedulers.pop(name, None)) is None or not scheduler.next:
            return
        if fate == "lost":
            self.lost_schedulers[name] = scheduler
        else:
            self.removed_schedulers.update([name] if fate == "removed" else [])
            self._supersede(name, scheduler, fate)

    def _lose_settings(self, *, is_own_pause: bool, is_undone: bool) -> None:
        if is_own_pause and not self._was_paused:
            self._settings.pop("paused", None)
        if is_undone:
            self.lost_settings.pop("paused", None)
            self.lost_settings |= self._settings
            self.lost_keys += self._keys
            self.lost_deduplication |= self._deduplication
        self._settings, self._keys, self._was_paused, self._deduplication = {}, [], False, {}

    def _forget(self, suffix: bytes) -> None:
        self._unwritable.discard(suffix)
        if self.jobs.pop(suffix, None):
            return
        if suffix == b"meta-paused":
            self._settings.pop("paused", None)
        elif key := self._deduplication.pop(suffix, None):
            if job := self.jobs.get(key[0]):
                job.writes += ((b"DEL", b"de"),)
        elif scheduler := self._schedulers.get(suffix.removeprefix(layout.SCHEDULED)):
            scheduler.fields = {}
        else:
            self._write_job(b"DEL", (b"DEL", suffix))

    def _write(self, name: bytes, words: Words) -> None:
        suffix = words[1]
        if suffix in ONLY_OF_BULLMQ and name in _HASH_WRITES and b"timestamp" in words[2::2]:
            self._unwritable.add(suffix)
        elif state := _STATES.get(suffix):
            self.has_paused_list |= b"paused" in words[1 : 3 if name == b"RENAME" else 2]
            self._write_state(state, name, words)
        elif suffix == b"id" and name in (b"INCR", b"INCRBY", b"SET"):
            number = int(words[-1]) if words[-1].isdigit() else 1
            self._set_counter(number if name == b"SET" else self._counter + number)
        elif suffix == b"repeat" and name == b"ZADD":
            for member, score in scored_members(words):
                self._schedule(member, score)
        elif suffix in (b"meta", b"meta-paused"):
            self._write_settings(name, words)
        elif suffix.startswith(_MERGE):
            self._write_merge(name, words)
        elif suffix not in RESERVED:
            self._write_job(name, words)

    def _write_merge(self, name: bytes, words: Words) -> None:
        copy = self._merges.setdefault(words[1], deque())
        if name == b"RPUSH":
            copy.extend(words[2:])
        elif name == b"LPUSH":
            copy.extendleft(words[2:])
        elif name == b"RENAME":
            for job in filter(None, map(self.jobs.get, reversed(self._merges.pop(words[1])))):
                if job.state in ("", "waiting"):  # else a worker took it while it was copied
                    self._place(job, "waiting")

    def _write_settings(self, name: bytes, words: Words) -> None:
        if words[1] == b"meta-paused":
            self._was_paused = "paused" in self._settings
            self._settings["paused"] = "1"
            return
        # Bull 4 sets the field after its own key, which has recorded the pause already.
        if name == b"HSET" and words[2] == b"paused" and self.major != _BULL:
            self._was_paused = "paused" in self._settings
        update_hash(self._settings, name, words)

    def _write_state(self, state: str, name: bytes, words: Words) -> None:
        if name == b"ZADD":
            for member, score in scored_members(words):
                if job := self.jobs.get(member):
                    self._place(job, state, score)
        elif name in (b"LPUSH", b"RPUSH", b"LINSERT"):
            for job in filter(None, map(self.jobs.get, members_of(name, words))):
                self._place(job, state)
                if name == b"RPUSH":
                    job.rank = self._first = self._first - 1
                elif name == b"LINSERT" and (pivot := self.jobs.get(words[3])):
                    job.rank = pivot.rank + (words[2].upper() == b"BEFORE") - 0.5

    def _write_job(self, name: bytes, words: Words) -> None:
        suffix, names = words[1], words[2::2] if name in _HASH_WRITES else ()
        job, part = self.jobs.get(suffix), b""
        # Some keys of a queue, such as `limiter`, are legal ids where the queue does not use them.
        if b"timestamp" in names and (
            suffix in layout.QUEUE_KEYS or layout.classify(suffix).role not in _NEVER_JOBS
        ):
            timestamp = words[3 + 2 * names.index(b"timestamp")]
            if job is None or job.timestamp != timestamp:
                job = self._create(suffix, timestamp)
        elif job and b"processedOn" in names:
            self._place(job, "active")
        elif job is None:
            owner, _colon, part = suffix.rpartition(b":")
            job = self.jobs.get(owner) if to_text(part) in layout.JOB_PARTS else None
        if job and not part and b"deid" in names:
            job.deduplication_id = words[3 + 2 * names.index(b"deid")]
            self._replace_duplicates(job)
        if job:
            job.writes += ((name, part, *words[2:]),) if self.keeps_content else ()
        elif suffix.startswith(layout.SCHEDULED) and (
            scheduler := self._schedulers.get(suffix[7:])
        ):
            update_hash(scheduler.fields, name, words)

    def _create(self, name: bytes, timestamp: bytes) -> Job:
        self._last += 1
        job = self.jobs[name] = Job(name, timestamp, rank=self._last)
        saved_id = name.removesuffix(b"-" + timestamp)  # as `--new-ids` names it
        open_losses = [loss for job_id in {name, saved_id} for loss in self._open.get(job_id, ())]
        for loss in open_losses:
            if loss.fate == "back":
                continue
            if loss.job.timestamp == timestamp:
                job.undoes, loss.new_id = loss, b"" if name == loss.job.id else name
            elif loss.fate == "lost" and name == loss.job.id and names_its_work(to_text(name)):
                loss.fate = "back" if name.startswith(layout.SCHEDULED) else "added again"
        return job

    def _replace_duplicates(self, job: Job, before_ms: float = math.inf) -> None:
        """Mark lost jobs as added again if a new job has their deduplication id."""
        for loss in () if job.undoes else self._deduplicated.get(job.deduplication_id, ()):
            if loss.fate == "lost" and loss.time_ms <= before_ms:
                loss.fate = "added again"

    def _place(self, job: Job, state: str, score: bytes = b"") -> None:
        if job.undoes:
            if job.undoes.has_hash and job.source is None and not job.undoes.new_id:
                job.source, job.writes = job.undoes.job.source, job.undoes.job.writes + job.writes
            job.undoes.fate, job.undoes = "back", None
        job.state, job.score = state, score
        if state == "waiting":
            job.rank = self._last = self._last + 1

    def _schedule(self, name: bytes, due: bytes) -> None:
        scheduler = self._schedulers.setdefault(name, Scheduler())
        before = self.lost_schedulers.pop(name, scheduler)
        if before.next and float(before.next) != float(due):
            self._supersede(name, before, "back")
        scheduler.next = due
        self.removed_schedulers.discard(name)

    def _supersede(self, name: bytes, scheduler: Scheduler, fate: Fate) -> None:
        """Drop a scheduler's lost next job, which would run in addition to its successor."""
        for job in layout.next_job_ids(name, int(float(scheduler.next))) if self._open else ():
            for loss in self._open.get(job, ()):
                if loss.fate == "lost":
                    loss.fate = fate

    def _set_counter(self, value: int) -> None:
        self._counter, self.last_id = value, max(self.last_id, value)


def _removed_schedulers(writes: Sequence[Write]) -> list[bytes]:
    members: list[bytes] = []
    for _db, name, words in writes:
        if name == b"ZREM" and words[1] == b"repeat":
            members += words[2:]
    return members


def _is_same(job: Job, other: Job | None) -> bool:
    return other is not None and other.timestamp == job.timestamp


def scored_members(words: Words) -> Iterable[tuple[bytes, bytes]]:
    """Return the members of a ZADD with their scores, whatever flags precede them."""
    flags = (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR")
    start = next(index for index in range(2, len(words)) if words[index].upper() not in flags)
    return zip(words[start + 1 :: 2], words[start::2], strict=True)


def update_hash(fields: dict[str, str], name: bytes, words: Words) -> None:
    """Apply a command to the fields of a hash."""
    texts = [*map(to_text, words[2:])]
    if name in (*_HASH_WRITES, b"HSETNX"):  # HSETNX replicates only if it has set the field
        fields.update(zip(texts[::2], texts[1::2], strict=True))
    elif name == b"HINCRBY":
        fields[texts[0]] = str(int(fields.get(texts[0], 0)) + int(texts[1]))
    elif name == b"HDEL":
        for text in texts:
            fields.pop(text, None)
