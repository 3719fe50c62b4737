"""Resolve job state conflicts caused by lost commands."""

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from sturdis.data.shared.job_states import (
    FINISHED_STATES,
    LIST_STATES,
    PENDING_STATES,
    REMOVED_STATE,
    UNKNOWN_STATE,
    CorrectiveCommand,
    InferredJobState,
    JobIdentity,
    QueueJobs,
    QueueScan,
    format_key_name,
)
from sturdis.model.bullmq.keys import HighestJobIds
from sturdis.model.bullmq.queues import ID_COUNTER_MARGIN

if TYPE_CHECKING:
    from sturdis.model.aof.resp import CommandArgs

STATE_PRECEDENCE = (
    b"completed", b"failed", b"active", b"waiting-children", b"delayed", b"prioritized", b"wait",
    b"paused",
)  # fmt: skip
"""Job states in reverse lifecycle order.

A job in two states keeps the later one, unless a surviving write shows which is right.
"""


@dataclass(frozen=True)
class ConflictResolutions:
    """Corrective commands, plus any conflicts that need manual resolution."""

    commands: tuple[CorrectiveCommand, ...]
    undecided: tuple[str, ...]
    unknown_jobs: tuple[JobIdentity, ...] = ()
    """Jobs that stay in no state, because nothing shows which state they were in."""


def resolve_conflicts(
    before: QueueScan | None,
    now: QueueScan,
    observed_states: Mapping[JobIdentity, InferredJobState],
    lost: Mapping[bytes, HighestJobIds],
) -> ConflictResolutions:
    """Return the commands that make every queue consistent again.

    Args:
        before: The queues after truncating at the first damage, or None if the
            truncated AOF does not load.
        now: The queues with all surviving writes applied.
        observed_states: Each job's last state according to the writes after the damage.
        lost: The highest job IDs in the damaged data, by queue prefix.
    """
    commands: list[CorrectiveCommand] = []
    undecided: list[str] = []
    unknown_jobs: list[JobIdentity] = []
    baseline_queues = {(queue.db, queue.base): queue for queue in before.queues} if before else {}
    for queue in now.queues:
        resolver = _QueueResolver(
            queue, baseline_queues.get((queue.db, queue.base)), observed_states
        )
        commands.extend(resolver.iter_commands())
        undecided.extend(resolver.undecided)
        unknown_jobs.extend(resolver.unknown_jobs)
        id_numbers = (lost.get(queue.base, HighestJobIds(0, 0)), HighestJobIds.from_ids(queue.ids))
        commands.append(_advance_id_counter(queue, max(numbers.given for numbers in id_numbers)))
        if oversized_id := max(numbers.beyond for numbers in id_numbers):
            undecided.append(
                f"{format_key_name(queue.db, queue.base)}: "
                "the ID counter is not raised above job ID "
                f"{oversized_id}, because BullMQ generates duplicate IDs from 10^14 upward"
            )
    return ConflictResolutions(tuple(commands), tuple(undecided), tuple(unknown_jobs))


def _advance_id_counter(queue: QueueJobs, highest_id: int) -> CorrectiveCommand:
    new_counter = max(queue.counter, highest_id) + ID_COUNTER_MARGIN
    why = f"new jobs will get IDs above {new_counter}, so that no lost job's ID is reused"
    args = (b"INCRBY", queue.base + b":id", b"%d" % (new_counter - queue.counter))
    return CorrectiveCommand(queue.db, args, why)


def _is_in_state(state: bytes, state_counts: Mapping[bytes, int]) -> bool:
    """Return whether a job is in `state`, treating `wait` and `paused` as equivalent.

    BullMQ 5 renames `wait` when it pauses a queue.
    """
    waiting = {b"wait", b"paused"}
    return state in state_counts or (state in waiting and bool(waiting & state_counts.keys()))


class _QueueResolver:
    """Resolves job state conflicts within a single queue."""

    def __init__(
        self,
        queue: QueueJobs,
        earlier: QueueJobs | None,
        last_seen: Mapping[JobIdentity, InferredJobState],
    ) -> None:
        self._queue = queue
        self._baseline = earlier
        self._last_seen = last_seen
        self._removed_entries: Counter[bytes] = Counter()
        self.undecided: list[str] = []
        self.unknown_jobs: list[JobIdentity] = []

    def iter_commands(self) -> Iterator[CorrectiveCommand]:
        """Yield the queue's corrective commands."""
        for job_id, state_counts in sorted(self._queue.count_occurrences().items()):
            if not self._queue.is_marker(job_id):
                yield from self._resolve_job(job_id, dict(state_counts))
        earlier_orphans = self._baseline.orphans if self._baseline else frozenset()
        for job_id in sorted(self._queue.orphans - earlier_orphans):
            yield from self._resolve_orphan(job_id)
        if self._queue.waiting_list:
            yield from self._merge_waiting_lists(self._queue.waiting_list)

    def _merge_waiting_lists(self, target: bytes) -> Iterator[CorrectiveCommand]:
        """Empty the other list, because pausing and resuming rename one list over the other."""
        queue = self._queue
        source = b"wait" if target == b"paused" else b"paused"
        if all(map(queue.is_marker, queue.states.get(source, ()))):
            return
        why = (
            f"{format_key_name(queue.db, queue.base)} is {'' if target == b'paused' else 'not '}"
            f"paused, so its waiting jobs belong in {target.decode()}"
        )
        keys = (queue.base + b":" + source, queue.base + b":" + target)
        for _entry in range(len(queue.states[source]) - self._removed_entries[source]):
            yield CorrectiveCommand(queue.db, (b"RPOPLPUSH", *keys), why)

    def _resolve_job(
        self, job_id: bytes, state_counts: Mapping[bytes, int]
    ) -> Iterator[CorrectiveCommand]:
        """Yield the corrections for a job, given its number of entries in each state."""
        queue = self._queue
        if job_id not in queue.hashes:
            yield from self._remove(job_id, state_counts, None, "its hash was lost")
            return
        if job_id in queue.without_data and (pending := state_counts.keys() & PENDING_STATES):
            pending_counts = {part: state_counts[part] for part in pending}
            yield from self._remove(job_id, pending_counts, None, "its data was lost")
            self.undecided.append(f"{self._format_job_name(job_id)}: the job's data was lost")
            state_counts = {
                part: count for part, count in state_counts.items() if part not in pending
            }
        last_seen = self._last_seen.get(JobIdentity(queue.db, queue.base, job_id))
        if last_seen is not None and last_seen.state == REMOVED_STATE:
            yield from self._remove(job_id, state_counts, None, "it had been removed")
        elif (
            last_seen is not None
            and last_seen.state in PENDING_STATES
            and state_counts.keys() & FINISHED_STATES
        ):
            yield from self._keep_finished(job_id, state_counts, last_seen)
        elif (
            last_seen is not None
            and state_counts
            and not _is_in_state(last_seen.state, state_counts)
        ):
            yield from self._move(job_id, state_counts, last_seen)
        elif len(state_counts) > 1 or sum(state_counts.values()) > 1:
            kept_state = (
                last_seen.state
                if last_seen and last_seen.state in state_counts
                else next(state for state in STATE_PRECEDENCE if state in state_counts)
            )
            why = (
                "according to its last surviving write"
                if last_seen
                else "which is the later of its states"
            )
            yield from self._remove(
                job_id, state_counts, kept_state, f"it stays in {kept_state.decode()}, {why}"
            )

    def _keep_finished(
        self, job_id: bytes, state_counts: Mapping[bytes, int], last_seen: InferredJobState
    ) -> Iterator[CorrectiveCommand]:
        """Keep a job in its finished state, since the later write may be stale or duplicated."""
        kept_state = next(state for state in STATE_PRECEDENCE if state in state_counts)
        yield from self._remove(
            job_id,
            state_counts,
            kept_state,
            f"it stays in {kept_state.decode()}, because it has finished",
        )
        self.undecided.append(
            f"{self._format_job_name(job_id)}: the job stays in {kept_state.decode()}, "
            "although a later write "
            f"moves it to {last_seen.state.decode()}. If you had retried this job, you need to "
            "retry it again"
        )

    def _move(
        self, job_id: bytes, state_counts: Mapping[bytes, int], last_seen: InferredJobState
    ) -> Iterator[CorrectiveCommand]:
        """Remove a job from its current states, and add it to its last seen state."""
        why = "according to its last surviving write"
        yield from self._remove(
            job_id, state_counts, None, f"it moves to {last_seen.state.decode()}, {why}"
        )
        yield self._add(job_id, last_seen, why)

    def _add(self, job_id: bytes, state: InferredJobState, why: str) -> CorrectiveCommand:
        if state.state in (b"wait", b"paused") and self._queue.waiting_list:
            state = InferredJobState(self._queue.waiting_list)
        key = self._queue.base + b":" + state.state
        args = (
            (b"LPUSH", key, job_id)
            if state.state in LIST_STATES
            else (b"ZADD", key, state.score, job_id)
        )
        reason = self._format_reason(job_id, f"it moves to {state.state.decode()}, {why}")
        return CorrectiveCommand(self._queue.db, args, reason)

    def _remove(
        self, job_id: bytes, state_counts: Mapping[bytes, int], kept_state: bytes | None, why: str
    ) -> Iterator[CorrectiveCommand]:
        """Remove a job from all states, optionally keeping a single entry in one of them."""
        for part in sorted(state_counts):
            key = self._queue.base + b":" + part
            count = state_counts[part]
            if part == kept_state:
                count -= 1
            if count < 1:
                continue
            self._removed_entries[part] += count
            if part in LIST_STATES:  # newer entries are at the head of a list
                args: CommandArgs = (b"LREM", key, b"%d" % count, job_id)
            else:
                args = (b"ZREM", key, job_id)
            yield CorrectiveCommand(self._queue.db, args, self._format_reason(job_id, why))

    def _resolve_orphan(self, job_id: bytes) -> Iterator[CorrectiveCommand]:
        queue = self._queue
        last_seen = self._last_seen.get(JobIdentity(queue.db, queue.base, job_id))
        if last_seen is not None and last_seen.state == REMOVED_STATE:
            return
        state = last_seen or queue.by_hash.get(job_id)
        if job_id in queue.without_data:
            self.undecided.append(
                f"{self._format_job_name(job_id)}: the job's hash still exists, "
                "but its data was lost"
            )
        elif state is not None and state.state == UNKNOWN_STATE:
            self.unknown_jobs.append(JobIdentity(queue.db, queue.base, job_id))
        elif state is not None:
            why = (
                "according to its last surviving write"
                if last_seen
                else "according to its hash and its last event"
            )
            yield self._add(job_id, state, why)

    def _format_job_name(self, job_id: bytes) -> str:
        return format_key_name(self._queue.db, self._queue.base + b":" + job_id)

    def _format_reason(self, job_id: bytes, why: str) -> str:
        return f"job {self._format_job_name(job_id)}: {why}"
