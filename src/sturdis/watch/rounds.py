"""What one round saw, and what it could not see."""

import re
from collections.abc import Mapping, Sequence
from functools import cached_property

from msgspec import Struct

from sturdis.doctor.catalog import Trait, ids_with
from sturdis.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.doctor.facts import Client, KeyCheck, QueueSamples, ServerActivity
from sturdis.doctor.judge.refusals import STOPS_WRITES
from sturdis.facts import Unseen
from sturdis.watch.activity import QueueActivity

UNREACHABLE = "server.unreachable"

NEED_WHOLE_LISTS = ids_with(Trait.NEEDS_WHOLE_LISTS)

NEED_ALL_KEYS = ids_with(Trait.NEEDS_ALL_KEYS)

LONG_LIST = 2_000
"""Entries from which a round only samples a list: a page of `jobs.lists`."""

SOME_KEYS, SOME_JOBS = "not all keys were checked", "its lists were not read"

SAMPLED = frozenset({SOME_KEYS, SOME_JOBS})
"""The blind spots that a round without samples lacks."""


class Round(Struct, frozen=True, dict=True):
    """One examination."""

    began: float
    at: float
    """Its end. Both are seconds since the epoch."""
    diagnoses: Diagnoses
    masters: Sequence[ServerActivity] = ()
    """The samples of the masters that answered."""
    activity: Mapping[str, QueueActivity] = {}
    """What became of the jobs of each queue, by the same names as `queues`."""
    lapsed: frozenset[tuple[str, str]] = frozenset()
    """Id and place of the findings that were given up for their age, without a cure."""
    missed_failures: Sequence[Diagnosis] = ()
    """The failures that began and ended while `watch` was away, as events."""

    @cached_property
    def queues(self) -> Mapping[str, QueueSamples]:
        """The queues that were read, by the name that findings have for them."""
        read = (one.queues for one in self.masters if not isinstance(one.queues, Unseen))
        return {queue.name: queue for queues in read for queue in queues}

    def workers_of(self, queue: QueueSamples) -> Sequence[Client]:
        """Return the connections of a queue's workers, on the master that has the most."""
        return max((one.workers_of(queue.queue) for one in self.masters), key=len, default=())

    def sees_workers(self, queue: QueueSamples) -> bool:
        """Return whether `workers_of` has all workers of a queue."""
        for master in self.masters:
            if isinstance(master.clients, Unseen) or master.after.get("role") == "slave":
                return False
        return bool(self.workers_of(queue)) or not any(
            master.nameless_workers for master in self.masters
        )

    @cached_property
    def has_all_queues(self) -> bool:
        """Whether a queue that is not among `queues` does not exist."""
        coverage = self.diagnoses.coverage
        is_read = all(not isinstance(one.queues, Unseen) for one in self.masters)
        return bool(self.masters) and is_read and coverage is not None and coverage.is_complete

    @cached_property
    def _blind_spots(self) -> frozenset[str]:
        unseen = (*self.diagnoses.unseen, *self.diagnoses.accepted_unseen)
        spots = {re.sub(r"\d[\d,.]*", "N", one.reason) for one in unseen}
        if any(one.after.get("role") == "slave" for one in self.masters):
            spots.add("a replica has no workers")
        return frozenset(spots)

    @cached_property
    def _is_stopped(self) -> bool:
        return any(one.id in STOPS_WRITES for one in self.diagnoses.found)

    @cached_property
    def has_all_keys(self) -> bool:
        """Whether the consistency of every key was checked."""
        return all(isinstance(one.check, KeyCheck) and not one.check.gaps for one in self.masters)

    def blind_spots(self, finding: Diagnosis) -> frozenset[str]:
        """Return what in this round could hide a finding."""
        spots = set(self._blind_spots)
        if not finding.id.startswith("archive"):
            spots = {one for one in spots if not one.startswith("the archive")}
        if not self.masters:
            spots.add("no server was sampled")
        return frozenset(spots | self._spots_of_queue(finding) if finding.queue else spots)

    def harmless_spots(self, finding: Diagnosis) -> frozenset[str]:
        """Return the blind spots that evidently do not hide a finding which this round has."""
        # The next sample has other keys, whereas the first jobs of a state stay the same.
        return self.blind_spots(finding) - ({SOME_KEYS} if finding.id in NEED_ALL_KEYS else set())

    def _spots_of_queue(self, finding: Diagnosis) -> set[str]:
        spots = set()
        # Doctor reports such a cause in place of its symptoms.
        if self._is_stopped:
            spots.add("writes are refused")
        if (finding.kind or finding.id in NEED_ALL_KEYS) and not self.has_all_keys:
            spots.add(SOME_KEYS)
        if queue := self.queues.get(finding.place):
            if queue.after.is_paused:
                spots.add("the queue is paused")
            if queue.history is None and any(queue.after.counts.values()):
                spots.add("its jobs were not read")
            if finding.id in NEED_WHOLE_LISTS and self._has_unread_lists(queue):
                spots.add(SOME_JOBS)
        elif not self.has_all_queues:
            spots.add("the queue was not read")
        return spots

    def _has_unread_lists(self, queue: QueueSamples) -> bool:
        longest = max(queue.after.counts.get(state, 0) for state in ("waiting", "paused", "active"))
        return longest >= LONG_LIST and not self.has_all_keys

    def rules_out(self, finding: Diagnosis, known_spots: frozenset[str]) -> bool:
        """Return whether a finding that this round lacks is over, rather than out of sight.

        Args:
            finding: As it was last seen.
            known_spots: The blind spots of that round, which evidently do not hide it.
        """
        if finding.id == UNREACHABLE:
            return True
        if not finding.node and any(one.check == finding.id for one in self.diagnoses.passed):
            return True
        return self.blind_spots(finding) <= known_spots
