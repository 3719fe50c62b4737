"""Builds the lives of jobs from the writes, events and snapshots in a backup.

A sighting is a job's whole hash. A slot is a database and a key, which many jobs can have in turn.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import get_args

from sturdis.data.history.jobs import Coverage, Departure, PastJob, Step, StepKind
from sturdis.data.history.query import HistoryQuery
from sturdis.model.bullmq import identity, layout
from sturdis.model.bullmq.events import Event
from sturdis.model.bullmq.keys import KeyRole
from sturdis.model.bullmq.queues import FINISHED_STATES

Slot = tuple[int, bytes]
Fields = Mapping[bytes, bytes]

_Identity = tuple[int, bytes, bytes]
_OUTCOME_FIELDS = {"completed": b"returnvalue", "failed": b"failedReason"}
_MAX_DIGITS = 14
"""An application can set any `timestamp`, but a longer one is not a date."""


def is_sighting(fields: Fields) -> bool:
    """Return whether these are all the fields of a job, and not an update."""
    return b"timestamp" in fields and b"opts" in fields


class JobTracker:
    """Follows some jobs, and keeps only those that exist or match the query."""

    def __init__(self, query: HistoryQuery, coverage: Coverage) -> None:
        self._query = query
        self._prefix = query.prefix
        self._requested_keys = query.list_keys()
        self._coverage = coverage
        self.keys: set[bytes] | None = None
        """The keys to follow, or None for all of the queue's."""
        self._jobs: dict[_Identity, PastJob] = {}
        self._present: dict[Slot, PastJob] = {}
        self._departed: dict[Slot, PastJob] = {}
        self._custom_ids: dict[Slot, set[PastJob]] = {}
        """The jobs whose ID another job may take."""
        self._unseen: set[Slot] = set()
        self.unread: set[Slot] = set()
        """Where jobs have ended without being sighted. The caller clears it."""
        self._reported: set[PastJob] = set()
        self._matches: list[PastJob] = []

    def follow(self, keys: set[bytes] | None) -> None:
        """Follow these keys from now on, and the keys of jobs that can still change."""
        if keys is not None:
            for slot, job in [*self._present.items()]:
                if not self._can_change(job):
                    self.release(slot)
            jobs = filter(self._can_change, self._jobs.values())
            keys = keys.union(*map(_list_possible_keys, jobs))
        self.keys = keys

    @property
    def is_idle(self) -> bool:
        """Whether no later write can change what is known about any job."""
        return not any(map(self._can_change, self._jobs.values()))

    def _can_change(self, job: PastJob) -> bool:
        exists = self._present.get((job.db, job.key)) is job
        if self._query.is_thorough and (exists or job.has_custom_id):
            return True
        return job.state != "completed" or (exists and job not in self._reported)

    def is_followed(self, key: bytes) -> bool:
        """Return whether writes to a key are of interest."""
        return key.startswith(self._prefix) if self.keys is None else key in self.keys

    def get(self, slot: Slot) -> PastJob | None:
        """Return the job that is in a slot."""
        return self._present.get(slot)

    def pop_matches(self) -> list[PastJob]:
        """Return the jobs that have ended since the last call, and match. They can still change."""
        matches, self._matches = self._matches, []
        return matches

    def finish(self) -> list[PastJob]:
        """Return all matches that have not been returned."""
        for job in sorted(self._jobs.values(), key=lambda job: job.time_ms):
            self._report(job)
        return self.pop_matches()

    def _report(self, job: PastJob) -> None:
        if job not in self._reported and self._query.matches(job):
            self._reported.add(job)
            self._matches.append(job)

    def sight(
        self, slot: Slot, fields: Fields, time_ms: int, arrival: StepKind = "returned"
    ) -> PastJob | None:
        """Record a job's whole hash. `arrival` describes a job that had left."""
        db, key = slot
        base = self._prefix[:-1] or b":".join(key.split(b":", 2)[:2])
        role = layout.classify(key[len(base) + 1 :]).role
        if not layout.may_be_job_key(key) or role is KeyRole.DEDUPLICATION:
            return None
        self._unseen.discard(slot)
        timestamp = fields[b"timestamp"]
        name = (db, identity.get_original_id(key, timestamp), timestamp)
        job = self._jobs.get(name)
        if job is None:
            added = Step(_parse_number(timestamp, time_ms), "added")
            job = self._adopt_unread(slot, fields) or PastJob(db, base, key, [added])
            job.first_fields, job.fields, self._jobs[name] = fields, job.fields | {**fields}, job
        elif key != job.key or job.steps[-1].kind in get_args(Departure):
            self._present.pop((db, job.key), None)
            job.steps.append(
                Step(time_ms, arrival, b"" if key == job.key else key[len(job.base) + 1 :])
            )
            job.key = key
        self._occupy(slot, job, time_ms)
        self._apply_sighting(job, fields, time_ms)
        if self.keys is not None:
            self.keys.update(_list_possible_keys(job))
        return job

    def _adopt_unread(self, slot: Slot, fields: Fields) -> PastJob | None:
        """Return the job that was only known from its events, if these are its fields."""
        job = self._present.get(slot)
        if slot in self.unread and fields.get(b"finishedOn"):
            self.unread.remove(slot)
            self._coverage.unread_jobs -= 1
            job = job or self._departed.get(slot)
        elif job and job.is_finished:
            return None
        return self._jobs.pop(_identify(job)) if job and not job.first_fields else None

    def _occupy(self, slot: Slot, job: PastJob, time_ms: int) -> None:
        if self._present.get(slot) is job:
            return
        self.delete(slot, Step(time_ms, "missing"))
        for earlier in self._custom_ids.get(slot, ()):
            if earlier is not job and earlier.steps[0].time_ms <= job.steps[0].time_ms:
                earlier.successors.add(job.reference)
        self._present[slot] = job

    def _apply_sighting(self, job: PastJob, fields: Fields, time_ms: int) -> None:
        was_finished = job.is_finished and job.fields.get(b"finishedOn")
        if job.fields.get(b"data") != fields.get(b"data"):
            job.steps.append(Step(time_ms, "updated"))
        job.fields = dict(fields)
        attempts = _parse_number(fields.get(b"atm") or fields.get(b"attemptsMade", b""), 0)
        if finished_ms := _parse_number(fields.get(b"finishedOn", b""), 0):
            state = "completed" if b"returnvalue" in fields else "failed"
            if not (was_finished and job.state == state):
                job.attempts = max(0, attempts - 1)
                self._end(job, state, fields.get(_OUTCOME_FIELDS[state], b""), finished_ms)
            return
        if attempts > job.attempts and b"failedReason" in fields:
            job.steps.append(Step(time_ms, "error", fields[b"failedReason"], attempts))
        job.attempts, job.state = attempts, "unfinished"

    def add_unread(self, slot: Slot, base: bytes, step: Step) -> None:
        """Record a job that is only known from its events."""
        job = PastJob(slot[0], base, slot[1], [step])
        self._occupy(slot, job, step.time_ms)
        self._jobs[_identify(job)] = job

    def revive(self, slot: Slot, time_ms: int, states: Collection[Departure]) -> None:
        """Put back the job that left a slot in one of these states, if the slot is empty."""
        job = self._departed.get(slot)
        if job and job.state in states and slot not in self._present:
            self._present[slot], job.state = job, "unfinished"
            job.steps.append(Step(time_ms, "returned"))

    def update(self, slot: Slot, fields: Fields, time_ms: int) -> None:
        """Record a write to some fields of a job. An empty value stands for a deleted field."""
        if (job := self._present.get(slot)) is None:
            return
        job.fields |= fields
        if job.is_finished and fields.get(b"finishedOn") == b"":
            job.state = "unfinished"
            job.steps.append(Step(time_ms, "retried"))
        if started_ms := _parse_number(fields.get(b"processedOn", b""), 0):
            job.state = "unfinished"
            if job.steps[1:]:  # a step without its own time is dated late
                job.steps[-1].time_ms = min(job.steps[-1].time_ms, started_ms)
            job.steps.append(Step(started_ms, "started", attempt=job.attempts + 1))
        if fields.get(b"stacktrace") and b"failedReason" in fields:
            job.attempts += 1
            job.steps.append(Step(time_ms, "error", fields[b"failedReason"], job.attempts))
        if b"data" in fields:
            job.steps.append(Step(time_ms, "updated"))

    def apply_event(self, db: int, base: bytes, event: Event) -> None:
        """Record an event of the queue `base`."""
        if (job := self._present.get((db, b"%b:%b" % (base, event.job or b"")))) is None:
            return
        job.base = base  # a key alone does not show where the queue's name ends
        job.is_parent |= event.kind == "waiting-children"
        if event.kind in FINISHED_STATES:
            is_counted = any(step.kind == "started" and step.attempt for step in job.steps[-3:])
            self._end(job, event.kind, event.detail, event.time_ms)
            job.steps[-1].attempt *= is_counted
        elif event.kind == "stalled":
            job.steps.append(Step(event.time_ms, "stalled"))

    def _end(self, job: PastJob, state: str, outcome: bytes, time_ms: int) -> None:
        job.state = "completed" if state == "completed" else "failed"
        if job.state == "failed" and job.steps[-1] == Step(
            job.steps[-1].time_ms, "error", outcome, job.attempts
        ):
            job.steps.pop()  # the error of the last attempt was written first
        else:
            job.attempts += 1
        job.steps.append(Step(time_ms, job.state, outcome, job.attempts))
        job.fields |= {_OUTCOME_FIELDS[state]: outcome, b"finishedOn": b"%d" % time_ms}
        if not job.first_fields and self._query.covers(job):
            self._coverage.unread_jobs += 1
            self.unread.add((job.db, job.key))
        if job.state == "completed":
            self._report(job)

    def delete(self, slot: Slot, step: Step) -> None:
        """Record that the job in a slot has left Redis. The step is a `Departure`."""
        if job := self._present.get(slot):
            job.steps.append(Step(step.time_ms, step.kind, step.detail, loss=step.loss))
            if not job.is_finished and step.kind in ("removed", "deleted", "lost", "missing"):
                job.state = step.kind
            if step.kind == "removed":  # otherwise, a restore may follow
                self._report(job)
            self.release(slot)

    def delete_all(self, db: int | None, prefix: bytes, step: Step) -> None:
        """Delete the jobs whose key has a prefix, in one database or in all."""
        for slot in [*self._present]:
            if db in (None, slot[0]) and slot[1].startswith(prefix):
                self.delete(slot, step)

    def release(self, slot: Slot) -> None:
        """Stop attributing a slot's writes to its job, and forget the job unless it matches."""
        job = self._present.pop(slot)
        may_return = job.state in ("deleted", "lost", "missing") and job.first_fields
        is_wanted = job in self._reported or job.key in self._requested_keys
        if may_return or is_wanted or self._query.matches(job):
            self._departed[slot] = job
            if self._query.is_thorough and job.has_custom_id:
                self._custom_ids.setdefault(slot, set()).add(job)
        else:
            del self._jobs[_identify(job)]

    def confirm_loss(self, slot: Slot, timestamp: bytes, step: Step) -> None:
        """Record the backup's verdict on a job, which may already have been found missing."""
        job = self._jobs.get((slot[0], identity.get_original_id(slot[1], timestamp), timestamp))
        if job and self._present.get(slot) is job:
            self.delete(slot, step)
        elif job and job.steps[-1].kind in ("missing", "deleted"):
            job.steps[-1] = step
            job.state = "lost" if step.kind == "lost" and not job.is_finished else job.state

    @contextmanager
    def reading_snapshot(self, absence: Step, *, is_expected: bool = False) -> Iterator[None]:
        """Delete the jobs that are not sighted in the block, unless it fails.

        `is_expected` means that no event was missed, so an absent finished job was only removed.
        """
        self._unseen = {*self._present}
        yield
        for slot in self._unseen:
            job = self._present.get(slot)
            was_removed = is_expected and job and job.is_finished
            self.delete(slot, Step(absence.time_ms, "removed") if was_removed else absence)


def _identify(job: PastJob) -> _Identity:
    timestamp = job.first_fields.get(b"timestamp") or b"unread %d" % id(job)
    return job.db, identity.get_original_id(job.key, timestamp), timestamp


def _list_possible_keys(job: PastJob) -> tuple[bytes, ...]:
    return identity.list_job_ids(job.key, job.fields.get(b"timestamp", b""))


def _parse_number(value: bytes, default: int) -> int:
    return int(value) if value.isdigit() and len(value) <= _MAX_DIGITS else default
