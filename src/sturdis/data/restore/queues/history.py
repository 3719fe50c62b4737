"""Tracks a queue's jobs through the replication stream to determine which were lost.

Every job that a deletion removes from its state is recorded as a `DeletedJob`. The loss is resolved
when the stream puts the job back into a state, or shows that the application added an equivalent
job.

Tracking starts from an export of the queue. Lists and sorted sets are not simulated. Every command
that moves a job into a state includes the job ID, so the last such command gives the job's state at
deletion time.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from sturdis.access.bullmq import rules
from sturdis.access.bullmq.export_format import (
    LIST_STATES,
    ORPHANED,
    SORTED_SET_STATES,
    JobLine,
    KeyLine,
    QueueLine,
    QueueRecord,
    SchedulerLine,
)
from sturdis.data.archive.stream.loss.deletions import Kind, list_unqueued_jobs
from sturdis.data.archive.stream.loss.job_writes import list_deleted_keys
from sturdis.data.archive.stream.parsing import DELETE_COMMANDS, WriteCommand, extract_members
from sturdis.data.restore.queues.gap_verdicts import GapVerdict
from sturdis.data.restore.queues.job_records import (
    CommandArgs,
    DeletedJob,
    JobPosition,
    LossStatus,
    TrackedJob,
    TrackedScheduler,
    parse_zadd_members,
    update_hash,
)
from sturdis.model.bullmq import identity, layout
from sturdis.model.bullmq.events import STARTED_STATES
from sturdis.model.bullmq.keys import (
    BULLMQ_ONLY_SUFFIXES,
    PART_TYPES,
    QUEUE_KEYS,
    RESERVED_SUFFIXES,
    KeyRole,
)
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.text import to_bytes, to_text

_STATE_BY_KEY = {b"wait": "waiting", b"paused": "waiting", b"active": "active"} | {
    name.encode(): name for name in SORTED_SET_STATES
}
_MERGE_KEY_PREFIX = b"sturdis:merge:"
"""Key prefix of the temporary list used to merge restored jobs into the wait list."""
_BULL_MAJOR_VERSION = 2
"""The `major` value that identifies Bull in an export."""
_HASH_WRITES = (b"HSET", b"HMSET")
_PARENT_KEY_SUFFIXES = (b"dependencies", b"processed")

_NON_JOB_ROLES = (KeyRole.DEDUPLICATION, KeyRole.METRICS, KeyRole.SETTINGS, KeyRole.TRANSIENT)


class QueueReplayState:
    """Tracks a queue's jobs, schedulers and settings, including those lost to deletions.

    Args:
        undo_removals: Whether to treat individually removed jobs as lost.
    """

    def __init__(self, *, undo_removals: bool = False) -> None:
        self._undo_removals = undo_removals
        self.keeps_content = True
        """Whether to record writes to jobs. Off after the last deletion, to save memory."""
        self.jobs: dict[bytes, TrackedJob] = {}
        self.losses: list[DeletedJob] = []
        self._losses_by_id: dict[bytes, list[DeletedJob]] = {}
        self._deduplicated: dict[bytes, list[DeletedJob]] = {}
        """Unfinished lost jobs, keyed by deduplication ID."""
        self._schedulers: dict[bytes, TrackedScheduler] = {}
        self._next_jobs = identity.NextJobIndex()
        self.lost_schedulers: dict[bytes, TrackedScheduler] = {}
        self.lost_templates: dict[bytes, TrackedScheduler] = {}
        """Schedulers that still exist but whose job template hash was deleted."""
        self.removed_schedulers: set[bytes] = set()
        self._settings: dict[str, str] = {}
        self._was_paused = False
        """Paused state before the latest pause, since an obliterate pauses the queue first."""
        self.lost_settings: dict[str, str] = {}
        self._keys: list[int] = []
        self.lost_keys: list[int] = []
        """References to the exported metrics."""
        self._deduplication: dict[bytes, tuple[bytes, bytes]] = {}
        self.lost_deduplication: dict[bytes, tuple[bytes, bytes]] = {}
        """Maps each deduplication key to (job ID, expiry). An expiry of -1 means no TTL."""
        self._merges: dict[bytes, deque[bytes]] = {}
        """Job IDs in each `_MERGE_KEY_PREFIX` list, from head to tail."""
        self._unwritable: set[bytes] = set()
        self.lost_unwritable: set[bytes] = set()
        """IDs of lost Bull jobs that collide with BullMQ key names. Their data is unknown."""
        self.has_paused_list = False
        self.major = 0
        self.last_id = 0
        self._counter = 0
        self.counter_lost_ms = 0
        """When the ID counter was evicted. After that, new jobs overwrite old jobs with the same
        ID."""
        self._above_counter: set[bytes] = set()
        """The generated IDs that the counter will reach again. Their jobs' content is kept."""
        self.stranded: set[tuple[bytes, bytes]] = set()
        """The ID and timestamp of each `StrandedJob` that has yet to be deleted."""
        self._lowest_rank = 0
        self._highest_rank = 0
        self._rank_before_export = 0
        self._next_insertions: dict[tuple[float, int], int] = {}
        """Maps a job's (rank, insertion) to the insertion that is directly behind it."""
        self._insertion_count = 0

    @property
    def has_losses(self) -> bool:
        """Whether any lost job or scheduler has not been restored yet."""
        return bool(self.lost_schedulers) or any(loss.fate == "lost" for loss in self.losses)

    def get_orphaned_next_jobs(self) -> list[DeletedJob]:
        """Return the upcoming jobs of deleted schedulers, as of the time of deletion."""
        stopped = (self.lost_templates | self.lost_schedulers).values()
        next_jobs = filter(None, (scheduler.next_job for scheduler in stopped))
        return [loss for loss in next_jobs if loss.job.id not in self._losses_by_id]

    def get_next_job_ids(self, name: bytes, scheduler: TrackedScheduler) -> list[bytes]:
        """Return the IDs that a scheduler's upcoming job can have."""
        return self._next_jobs.get_ids(name, layout.parse_due_time(scheduler.next))

    def make_position_key(self) -> Callable[[TrackedJob], JobPosition]:
        """Return a sort key for the order in which waiting jobs run, as of now."""
        places: dict[int, int] = {}
        for rank in (rank for rank, insertion in self._next_insertions if not insertion):
            insertion = 0
            while insertion := self._next_insertions.get((rank, insertion), 0):
                places[insertion] = len(places) + 1
        return lambda job: (job.rank, places.get(job.insertion, 0))

    def load_export(self, lines: Iterable[tuple[int, QueueRecord]]) -> None:
        """Reset the state from an export's (reference, line) pairs, keeping recorded losses."""
        previous_jobs = self.jobs
        self.jobs = {}
        self._schedulers = {}
        self._settings = {}
        self._keys = []
        self._counter = 0
        self._rank_before_export = self._highest_rank
        self._deduplication = {}
        for reference, line in lines:
            match line:
                case JobLine():
                    self._load_job(reference, line, previous_jobs.get(to_bytes(line.id)))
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
                    self._was_paused = line.is_paused
                    self.major = line.major or self.major
                    self._set_counter(line.last_id)
        self._find_jobs_above_counter()

    def reopen_losses(self, previous_jobs: Mapping[bytes, TrackedJob]) -> None:
        """After a full restore, reopen the losses that only an earlier full restore had closed."""
        for loss in (loss for loss in self.losses if loss.is_swapped_in and loss.fate == "back"):
            job = previous_jobs.get(loss.job.id)
            if job is None or job.state in FINISHED_STATES or not _is_same_job(loss.job, job):
                loss.is_swapped_in = False
            elif not _is_same_job(job, self.jobs.get(job.id)):
                loss.fate, loss.has_hash, loss.is_swapped_in = "lost", False, False

    def _find_jobs_above_counter(self) -> None:
        ids = (job.id for job in self.jobs.values() if job.has_generated_id)
        self._above_counter = {job for job in ids if int(job) > self._counter}
        self.last_id = max((self.last_id, *map(int, self._above_counter)))

    def resume(
        self,
        lines: Callable[[], Iterable[tuple[int, QueueRecord]]],
        time_ms: int,
        verdicts: Mapping[bytes, GapVerdict],
        *,
        went_back: bool,
    ) -> bool:
        """Resume from the export taken after a gap. Return True if any data was lost.

        Args:
            lines: Returns the lines of that export.
            time_ms: When the gap began.
            verdicts: The jobs that are gone, unless they have finished or were removed.
            went_back: Whether the queue is known to have been rolled back.
        """
        old_jobs = self.jobs
        old_schedulers = self._schedulers
        old_settings = self._settings
        old_keys = self._keys
        old_deduplication = self._deduplication
        self.load_export(lines())

        judged = [job for job in old_jobs.values() if job.id in verdicts]
        missing_jobs = [job for job in judged if not verdicts[job.id].has_hash]
        fate: LossStatus = "lost" if went_back or self._undo_removals else "vanished"
        for job in self._exclude_rescheduled(missing_jobs, old_schedulers):
            self._record_gap_loss(job, verdicts[job.id], time_ms)

        missing_schedulers = [name for name in old_schedulers if name not in self._schedulers]
        for name in missing_schedulers:
            if fate != "lost":
                self.removed_schedulers.add(name)
            elif old_schedulers[name].next:
                self.lost_schedulers[name] = old_schedulers[name]

        # Without a rollback, these changes were made by the application.
        missing_settings: set[str] = set()
        if went_back:
            missing_settings = old_settings.keys() - self._settings.keys()
            self.lost_settings |= {name: old_settings[name] for name in missing_settings}
            self.lost_keys += old_keys
            self.lost_deduplication |= old_deduplication

        # Reload the export to match the new losses against jobs that were already restored.
        if missing_jobs:
            self.load_export(lines())
        orphans = [job for job in judged if verdicts[job.id].has_hash]
        for loss in self._record_orphans(orphans, "lost", time_ms):
            loss.is_of_gap, loss.may_have_run = True, verdicts[loss.job.id].verdict == "unsure"
        has_lost_jobs = any(verdicts[job.id].verdict != "presumed" for job in judged)
        return has_lost_jobs or (fate == "lost" and bool(missing_schedulers or missing_settings))

    def _record_gap_loss(self, job: TrackedJob, verdict: GapVerdict, time_ms: int) -> None:
        fate: LossStatus = "vanished" if verdict.verdict == "presumed" else "lost"
        loss = DeletedJob(job, fate, time_ms, was_locked=True, has_hash=False, is_of_gap=True)
        loss.may_have_run, loss.is_untraced = verdict.verdict == "unsure", verdict.is_untraced
        other = self.jobs.get(job.id)
        if other and not rules.is_added_later(other.timestamp, job.timestamp):
            loss.outdated_timestamp = other.timestamp
        self._record_loss(job, loss)

    def has_job(self, line: QueueRecord) -> bool:
        """Return whether a line of a later export is one of the tracked jobs."""
        if not isinstance(line, JobLine) or (job := self.jobs.get(to_bytes(line.id))) is None:
            return False
        return job.timestamp == to_bytes(line.fields["timestamp"])

    def is_id_reused(self, line: QueueRecord, finished_ids: Collection[bytes]) -> bool:
        """Return whether the counter gave a later export's job the ID of an unfinished job."""
        if not isinstance(line, JobLine) or (job := self.jobs.get(to_bytes(line.id))) is None:
            return False
        if not job.has_generated_id or job.id in finished_ids or self.has_job(line):
            return False
        return identity.is_generated(job.id, line.fields.get("opts"))

    def forget_loaded(self, is_loaded: Callable[[bytes], bool]) -> None:
        """Before `resume`, drop the schedulers and the pause that a restart has not lost."""
        for name, scheduler in [*self._schedulers.items()]:
            if any(
                job in self.jobs and is_loaded(job)
                for job in self.get_next_job_ids(name, scheduler)
            ):
                del self._schedulers[name]
        if self.major == _BULL_MAJOR_VERSION and is_loaded(b"meta-paused"):
            self._settings.pop("paused", None)

    def track_unexportable(self, ids: Collection[bytes], *, is_loss: bool) -> bool:
        """Record the current IDs of Bull jobs that cannot be exported, such as `meta`.

        If `is_loss` is true, previously recorded IDs that are missing are marked as lost. Return
        True if any were lost.
        """
        lost = self._unwritable.difference(ids) if is_loss else set()
        self._unwritable = set(ids)
        self.lost_unwritable |= lost
        return bool(lost)

    def _exclude_rescheduled(
        self, missing_jobs: list[TrackedJob], previous: dict[bytes, TrackedScheduler]
    ) -> list[TrackedJob]:
        """Exclude upcoming jobs whose scheduler still exists and has replaced them."""
        rescheduled: set[bytes] = set()
        for name in previous.keys() & self._schedulers.keys():
            ids = self.get_next_job_ids(name, previous[name])
            has_advanced = ids != self.get_next_job_ids(name, self._schedulers[name])
            if has_advanced or any(job in self.jobs for job in ids):
                rescheduled.update(ids)
        return [job for job in missing_jobs if job.id not in rescheduled]

    def _load_job(self, reference: int, line: JobLine, previous_job: TrackedJob | None) -> None:
        job = self._create_job(
            to_bytes(line.id),
            to_bytes(line.fields["timestamp"]),
            line.fields.get("opts"),
            line.fields,
        )
        job.source = reference
        job.deduplication_id = to_bytes(line.fields.get("deid", ""))
        if job.timestamp.isdigit():  # an export also has jobs that are older than the loss
            self._replace_duplicates(job, before_ms=int(job.timestamp))
        self.has_paused_list |= line.state == "paused"
        if line.state in LIST_STATES:
            self._set_state(job, "active" if line.state == "active" else "waiting")
            job.rank = self._rank_before_export + line.rank
        elif line.state != ORPHANED:
            self._set_state(job, line.state, to_bytes(line.place))
        if previous_job and _is_same_job(job, previous_job) and job.state == previous_job.state:
            job.rank = previous_job.rank  # keeps its place among the lost jobs
            job.insertion = previous_job.insertion

    def write(self, writes: Sequence[WriteCommand]) -> None:
        """Apply this queue's writes from one command or transaction of normal processing."""
        for _db, name, args in writes:
            if name in DELETE_COMMANDS:
                for suffix in args[1:]:
                    self._delete_key(suffix)
            else:
                self._write(name, args)
        for _db, name, args in writes:  # a job's deduplication key is set before its hash
            if name in (b"SET", b"PEXPIREAT") and args[1].startswith(b"de:"):
                self._write_deduplication(name, args)
            elif name in _HASH_WRITES and args[1].startswith(b"dn:"):
                self._record_held_job(args)

    def _record_held_job(self, args: CommandArgs) -> None:
        """Record a job that `keepLastIfActive` holds until the active job finishes."""
        owner, _expires = self._deduplication.get(b"de:" + args[1][3:], (b"", b""))
        if job := self.jobs.get(owner):
            job.writes += ((b"HSET", b"dn", *args[2:]),)

    def _write_deduplication(self, name: bytes, args: CommandArgs) -> None:
        key = args[1]
        options = args[3:]
        owner, expires = self._deduplication.get(key, (b"", b"-1"))
        if name == b"PEXPIREAT":
            expires = args[2]
        elif b"PXAT" in options:
            owner = args[2]
            expires = options[options.index(b"PXAT") + 1]
        elif b"PX" not in options:  # before Redis 7, PX is replicated without a start time
            owner = args[2]
            if b"KEEPTTL" not in options:
                expires = b"-1"
        self._deduplication[key] = (owner, expires)
        self.lost_deduplication.pop(key, None)
        if job := self.jobs.get(owner):
            job.writes += ((b"SET", b"de", key[3:], expires),)

    def apply_deletion(
        self, kind: Kind, writes: Sequence[WriteCommand], time_ms: int, *, is_undone: bool = True
    ) -> None:
        """Apply a command or transaction that deletes jobs or keys, or flushes the database."""
        fate: LossStatus = "lost"
        if not is_undone:
            fate = "later"
        elif kind == "remove" and not self._undo_removals:
            fate = "removed"

        deleted_keys = list_deleted_keys(writes)
        if kind in ("flushall", "flushdb"):
            deleted_keys = [*self.jobs, *self._unwritable, b"repeat", b"meta", b"id"]
        keys = set(deleted_keys)
        self.track_unexportable(self._unwritable - keys, is_loss=fate == "lost")
        self._record_lost_jobs(kind, deleted_keys, keys, fate=fate, time_ms=time_ms)
        unqueued = filter(None, map(self.jobs.get, list_unqueued_jobs(writes)))
        self._record_orphans([job for job in unqueued if job.state], fate, time_ms)

        if kind == "del" and fate == "lost":
            self._save_stopped_schedulers(keys, time_ms)
        schedulers = [*self._schedulers] if b"repeat" in keys else _find_removed_schedulers(writes)
        for name in schedulers:
            self._record_lost_scheduler(name, fate)
        if b"meta" in keys or b"meta-paused" in keys:
            self._record_lost_settings(is_own_pause=kind == "obliterate", is_undone=is_undone)
        if b"id" in keys:
            self._counter = 0
            self._find_jobs_above_counter()
            self.counter_lost_ms = time_ms if kind == "del" and fate == "lost" else 0
        # Restoring a job also restores its deduplication key.
        for key in keys & self._deduplication.keys():
            del self._deduplication[key]
        # The other writes release parents. If the children are restored, the parents must wait.
        if fate != "lost":
            self.write([write for write in writes if write[1] not in DELETE_COMMANDS])

    def _record_lost_jobs(
        self,
        kind: Kind,
        deleted_keys: Sequence[bytes],
        keys: set[bytes],
        fate: LossStatus,
        time_ms: int,
    ) -> None:
        """Record the jobs whose hash or state was deleted. `keys` is `deleted_keys` as a set."""
        missing_jobs = [self.jobs.pop(suffix) for suffix in deleted_keys if suffix in self.jobs]
        # A DEL or flush does not show whether a job was locked, so assume it was.
        hides_locks = kind in ("del", "flushall", "flushdb")
        for job in missing_jobs:
            if (job.id, job.timestamp) in self.stranded:
                self._record_stranded_job(job)
                continue
            was_locked = hides_locks or job.id + b":lock" in keys
            self._record_loss(job, DeletedJob(job, fate, time_ms, was_locked, has_hash=False))

        # These jobs keep their hashes, but no worker will ever find them.
        orphans = []
        if states := {_STATE_BY_KEY[suffix] for suffix in keys & _STATE_BY_KEY.keys()}:
            orphans = [job for job in self.jobs.values() if job.state in states]
        elif kind == "drain":
            orphans = self._find_trimmed_jobs(missing_jobs)
        if kind == "del" and fate == "lost":
            orphans += (
                job for job in self._find_broken_parents(deleted_keys) if job not in orphans
            )
        self._record_orphans(orphans, fate, time_ms)
        if kind == "del":
            self._flag_lost_children(deleted_keys)

    def _record_orphans(
        self, orphans: Iterable[TrackedJob], fate: LossStatus, time_ms: int
    ) -> list[DeletedJob]:
        losses = [DeletedJob(job, fate, time_ms, was_locked=True, has_hash=True) for job in orphans]
        for loss in losses:
            job = loss.job
            self._record_loss(job, loss)
            self.jobs[job.id] = TrackedJob(
                job.id,
                job.timestamp,
                undoes=loss,
                deduplication_id=job.deduplication_id,
                has_generated_id=job.has_generated_id,
            )
        return losses

    def _flag_lost_children(self, deleted_keys: Sequence[bytes]) -> None:
        for owner, _colon, part in (suffix.rpartition(b":") for suffix in deleted_keys):
            if part == b"dependencies" and (job := self.jobs.get(owner)) and job.undoes:
                job.undoes.has_lost_children = True

    def _find_broken_parents(self, deleted_keys: Sequence[bytes]) -> list[TrackedJob]:
        """Return waiting parents whose dependency set or child results were deleted."""
        parts = (suffix.rpartition(b":") for suffix in deleted_keys)
        owners = {owner for owner, _colon, part in parts if part in _PARENT_KEY_SUFFIXES}
        jobs = filter(None, map(self.jobs.get, sorted(owners)))
        return [job for job in jobs if job.state == "waiting-children"]

    def _save_stopped_schedulers(self, keys: set[bytes], time_ms: int) -> None:
        """Save the templates and upcoming jobs of schedulers affected by deleting `keys`."""
        for name, scheduler in self._schedulers.items():
            loses_template = layout.SCHEDULED_JOB_PREFIX + name in keys
            if not scheduler.next or not (loses_template or b"repeat" in keys):
                continue
            ids = self.get_next_job_ids(name, scheduler)
            for job in filter(None, map(self.jobs.get, ids)):
                if job.state and job.state not in FINISHED_STATES:
                    job_copy = replace(job)
                    scheduler.next_job = DeletedJob(
                        job_copy, "lost", time_ms, was_locked=False, has_hash=True
                    )
            if loses_template:
                self.lost_templates[name] = replace(scheduler, fields=dict(scheduler.fields))

    def _find_trimmed_jobs(self, drained: Sequence[TrackedJob]) -> list[TrackedJob]:
        """Return the waiting scheduler jobs that a drain trimmed from the list.

        BullMQ 5 and 6 keep their hashes, but then trim the list by count, starting with the newest
        jobs.
        """
        position = self.make_position_key()
        waiting = (job for job in drained if job.state == "waiting")
        oldest = min(map(position, waiting), default=(math.inf, 0))
        ids = (
            b"repeat:%b:%d" % (name, layout.parse_due_time(scheduler.next))
            for name, scheduler in self._schedulers.items()
        )
        surviving_jobs = filter(None, map(self.jobs.get, ids))
        return [job for job in surviving_jobs if job.state == "waiting" and position(job) > oldest]

    def _record_loss(self, job: TrackedJob, loss: DeletedJob) -> None:
        if loss.fate == "removed":  # cancelling an outdated job also cancels its lost successor
            for earlier in self._losses_by_id.get(job.id, ()):
                if earlier.fate == "lost" and earlier.outdated_timestamp == job.timestamp:
                    earlier.fate = "added again" if job.has_same_custom_id(earlier.job) else "lost"
        if job.state:
            self.losses.append(loss)
            self._losses_by_id.setdefault(job.id, []).append(loss)
            if job.deduplication_id and job.state not in FINISHED_STATES:
                self._deduplicated.setdefault(job.deduplication_id, []).append(loss)
        elif job.undoes:
            # It had already lost its state, and now its hash is gone too.
            job.undoes.has_hash = False
            if loss.fate == "removed":
                job.undoes.fate = "removed"

    def _record_lost_scheduler(self, name: bytes, fate: LossStatus) -> None:
        if (scheduler := self._schedulers.pop(name, None)) is None or not scheduler.next:
            return
        without_template = self.lost_templates.pop(name, None)
        if fate == "lost":
            self.lost_schedulers[name] = without_template or scheduler
        else:
            if fate == "removed":
                self.removed_schedulers.add(name)
            self._supersede(name, scheduler, fate)

    def _record_lost_settings(self, *, is_own_pause: bool, is_undone: bool) -> None:
        if is_own_pause and not self._was_paused:
            self._settings.pop("paused", None)
        if is_undone:
            self.lost_settings.pop("paused", None)
            self.lost_settings |= self._settings
            self.lost_keys += self._keys
            self.lost_deduplication |= self._deduplication
        self._settings = {}
        self._keys = []
        self._was_paused = False
        self._deduplication = {}

    def _record_stranded_job(self, job: TrackedJob) -> None:
        self.stranded.remove((job.id, job.timestamp))
        self.counter_lost_ms = self.counter_lost_ms or int(job.timestamp)
        if job.state in STARTED_STATES:
            self._set_state(job, "waiting")
        loss = DeletedJob(job, "lost", self.counter_lost_ms, was_locked=False, has_hash=False)
        loss.is_stranded = True
        self._record_loss(job, loss)

    def _delete_key(self, suffix: bytes) -> None:
        self._unwritable.discard(suffix)
        if job := self.jobs.pop(suffix, None):
            if (suffix, job.timestamp) in self.stranded:
                self._record_stranded_job(job)
            return
        if suffix == b"meta-paused":
            self._settings.pop("paused", None)
        elif key := self._deduplication.pop(suffix, None):
            if job := self.jobs.get(key[0]):
                job.writes += ((b"DEL", b"de"),)
        elif suffix.startswith(layout.SCHEDULED_JOB_PREFIX) and (
            scheduler := self._schedulers.get(suffix.removeprefix(layout.SCHEDULED_JOB_PREFIX))
        ):
            scheduler.fields = {}
        else:
            self._write_job(b"DEL", (b"DEL", suffix))

    def _write(self, name: bytes, args: CommandArgs) -> None:
        suffix = args[1]
        if suffix in BULLMQ_ONLY_SUFFIXES and name in _HASH_WRITES and b"timestamp" in args[2::2]:
            self._unwritable.add(suffix)
        elif state := _STATE_BY_KEY.get(suffix):
            if suffix == b"paused" or (name == b"RENAME" and b"paused" in args[2:3]):
                self.has_paused_list = True
            self._write_state(state, name, args)
        elif suffix == b"id" and name in (b"INCR", b"INCRBY", b"SET"):
            number = int(args[-1]) if args[-1].isdigit() else 1
            self._set_counter(number if name == b"SET" else self._counter + number)
        elif suffix == b"repeat" and name == b"ZADD":
            for member, score in parse_zadd_members(args):
                self._schedule(member, score)
        elif suffix in (b"meta", b"meta-paused"):
            self._write_settings(name, args)
        elif suffix.startswith(_MERGE_KEY_PREFIX):
            self._write_merge(name, args)
        elif suffix not in RESERVED_SUFFIXES:
            self._write_job(name, args)

    def _write_merge(self, name: bytes, args: CommandArgs) -> None:
        merged_ids = self._merges.setdefault(args[1], deque())
        if name == b"RPUSH":
            merged_ids.extend(args[2:])
        elif name == b"LPUSH":
            merged_ids.extendleft(args[2:])
        elif name == b"RENAME":
            for job in filter(None, map(self.jobs.get, reversed(self._merges.pop(args[1])))):
                if job.state in ("", "waiting"):  # otherwise a worker fetched it during the copy
                    self._set_state(job, "waiting")

    def _write_settings(self, name: bytes, args: CommandArgs) -> None:
        if args[1] == b"meta-paused":
            self._was_paused = "paused" in self._settings
            self._settings["paused"] = "1"
            return
        # Bull 4 sets the field after its own key, which has recorded the pause already.
        if name == b"HSET" and args[2] == b"paused" and self.major != _BULL_MAJOR_VERSION:
            self._was_paused = "paused" in self._settings
        update_hash(self._settings, name, args)

    def _write_state(self, state: str, name: bytes, args: CommandArgs) -> None:
        if name == b"ZADD":
            for member, score in parse_zadd_members(args):
                if job := self.jobs.get(member):
                    self._set_state(job, state, score)
        elif name in (b"LPUSH", b"RPUSH", b"LINSERT"):
            for job in filter(None, map(self.jobs.get, extract_members(name, args))):
                self._set_state(job, state)
                # Workers take jobs from the right end, so further left means later.
                if name == b"RPUSH":
                    self._lowest_rank -= 1
                    job.rank = self._lowest_rank
                elif name == b"LINSERT" and (pivot := self.jobs.get(args[3])):
                    if args[2].upper() == b"BEFORE":
                        self._insert_behind(pivot, job)
                    else:
                        job.rank = pivot.rank - 0.5

    def _insert_behind(self, pivot: TrackedJob, job: TrackedJob) -> None:
        """Link a job in, since no gap between two ranks has room for any number of jobs."""
        self._insertion_count += 1
        job.rank, job.insertion = pivot.rank, self._insertion_count
        if following := self._next_insertions.get((pivot.rank, pivot.insertion)):
            self._next_insertions[job.rank, job.insertion] = following
        self._next_insertions[pivot.rank, pivot.insertion] = job.insertion

    def _write_job(self, name: bytes, args: CommandArgs) -> None:
        suffix = args[1]
        names = args[2::2] if name in _HASH_WRITES else ()
        job = self.jobs.get(suffix)
        part = b""
        # Queue key names such as `limiter` are valid job IDs if the queue does not use those keys.
        if b"timestamp" in names and (
            suffix in QUEUE_KEYS or layout.classify(suffix).role not in _NON_JOB_ROLES
        ):
            timestamp = args[3 + 2 * names.index(b"timestamp")]
            if job is None or job.timestamp != timestamp:
                if job and suffix in self._above_counter and timestamp.isdigit():
                    self.counter_lost_ms = self.counter_lost_ms or int(timestamp)
                if job and self.counter_lost_ms and job.state not in FINISHED_STATES:
                    loss = DeletedJob(
                        job, "lost", self.counter_lost_ms, was_locked=True, has_hash=False
                    )
                    self._record_loss(job, loss)
                job = self._create_written_job(args, timestamp)
        elif job and b"processedOn" in names:
            self._set_state(job, "active")
        elif job is None:
            # The key may be a part of a job, such as `ID:logs`.
            owner, _colon, part = suffix.rpartition(b":")
            job = self.jobs.get(owner) if to_text(part) in PART_TYPES else None
        if job and not part and b"deid" in names:
            job.deduplication_id = args[3 + 2 * names.index(b"deid")]
            self._replace_duplicates(job)
        if job:
            is_at_risk = job.id in self._above_counter or (job.id, job.timestamp) in self.stranded
            if self.keeps_content or is_at_risk:
                job.writes += ((name, part, *args[2:]),)
        elif suffix.startswith(layout.SCHEDULED_JOB_PREFIX):
            scheduler = self._schedulers.get(suffix.removeprefix(layout.SCHEDULED_JOB_PREFIX))
            if scheduler:
                update_hash(scheduler.fields, name, args)
            if b"name" in names:
                self.lost_templates.pop(suffix.removeprefix(layout.SCHEDULED_JOB_PREFIX), None)

    def _create_written_job(self, args: CommandArgs, timestamp: bytes) -> TrackedJob:
        names = args[2::2]
        options = args[3 + 2 * names.index(b"opts")] if b"opts" in names else None
        fields = None
        if args[1].startswith(layout.SCHEDULED_JOB_PREFIX):
            fields = identity.decode_scheduler_fields(dict(zip(names, args[3::2], strict=True)))
        return self._create_job(args[1], timestamp, options, fields)

    def _create_job(
        self,
        name: bytes,
        timestamp: bytes,
        options: str | bytes | None,
        fields: Mapping[str, str] | None,
    ) -> TrackedJob:
        """Track a new job. Its `fields` are only needed if a scheduler may have created it."""
        self._highest_rank += 1
        job = self.jobs[name] = TrackedJob(name, timestamp, rank=self._highest_rank)
        job.has_generated_id = identity.is_generated(name, options)
        if fields and not job.has_generated_id:
            self._next_jobs.add(to_text(name), fields)
        if not self._losses_by_id:
            return job
        # The job can have been lost under a new ID, and be restored under its own.
        ids = identity.list_job_ids(name, timestamp)
        open_losses = [loss for job_id in ids for loss in self._losses_by_id.get(job_id, ())]
        for loss in open_losses:
            if loss.fate == "back":
                continue
            if loss.job.timestamp == timestamp:
                # A restore is writing the lost job, which counts as restored once it has a state.
                job.undoes = loss
                loss.new_id = b"" if name == loss.job.id else name
            elif loss.outdated_timestamp == timestamp:
                continue
            elif loss.fate == "lost" and job.has_same_custom_id(loss.job):
                # The application has added an equivalent job.
                is_scheduled = fields and identity.find_scheduled_run(to_text(name), fields)
                loss.fate = "back" if is_scheduled else "added again"
        return job

    def _replace_duplicates(self, job: TrackedJob, before_ms: float = math.inf) -> None:
        """Mark lost jobs as re-added if a new job has the same deduplication ID."""
        if job.undoes:
            return
        for loss in self._deduplicated.get(job.deduplication_id, ()):
            is_older = rules.is_added_later(loss.job.timestamp, job.timestamp)
            if loss.fate == "lost" and loss.time_ms <= before_ms and not is_older:
                loss.fate = "added again"

    def _set_state(self, job: TrackedJob, state: str, score: bytes = b"") -> None:
        if loss := job.undoes:
            # A repair puts a parent back without its children, which only a restore can link.
            is_linked = any(args[1] == b"dependencies" for args in job.writes)
            if state == "waiting-children" and loss.has_lost_children and not is_linked:
                return
            # The hash survived, so the restore did not write the job's content again.
            if loss.has_hash and job.source is None and not loss.new_id:
                job.source = loss.job.source
                job.writes = loss.job.writes + job.writes
            loss.fate = "back"
            job.undoes = None
        job.state = state
        job.score = score
        if state == "waiting":
            self._highest_rank += 1
            job.rank, job.insertion = self._highest_rank, 0

    def _schedule(self, name: bytes, due: bytes) -> None:
        scheduler = self._schedulers.setdefault(name, TrackedScheduler())
        previous = self.lost_schedulers.pop(name, scheduler)
        if previous.next and float(previous.next) != float(due):
            self._supersede(name, previous, "back")
        scheduler.next = due
        self.removed_schedulers.discard(name)

    def _supersede(self, name: bytes, scheduler: TrackedScheduler, fate: LossStatus) -> None:
        """Drop a scheduler's lost next job, which would run in addition to its successor."""
        if not self._losses_by_id:
            return
        for job in self.get_next_job_ids(name, scheduler):
            for loss in self._losses_by_id.get(job, ()):
                if loss.fate == "lost":
                    loss.fate = fate

    def _set_counter(self, value: int) -> None:
        self._counter = value
        self.last_id = max(self.last_id, value)


def _find_removed_schedulers(writes: Sequence[WriteCommand]) -> list[bytes]:
    members: list[bytes] = []
    for _db, name, args in writes:
        if name == b"ZREM" and args[1] == b"repeat":
            members += args[2:]
    return members


def _is_same_job(job: TrackedJob, other: TrackedJob | None) -> bool:
    return other is not None and other.timestamp == job.timestamp
