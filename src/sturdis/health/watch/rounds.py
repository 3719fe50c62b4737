"""The observations of one round of `watch`, and its blind spots.

A blind spot is something that the round could not read, or only sampled, so that a problem there
may have been missed.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cached_property

from msgspec import Struct

from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.doctor.facts import Client, KeyCheck, QueueSamples, ServerActivity
from sturdis.health.doctor.rules.client_errors import STOPS_WRITES
from sturdis.health.watch.activity import AffectedJobs, QueueActivity
from sturdis.model.facts import Unseen

UNREACHABLE = "server.unreachable"

NEED_WHOLE_LISTS = ids_with(Trait.NEEDS_WHOLE_LISTS)

NEED_ALL_KEYS = ids_with(Trait.NEEDS_ALL_KEYS)

LONG_LIST = 2_000
"""Lists at least this long are only sampled. This is one page in `access/bullmq/lists.py`."""

SOME_KEYS, SOME_JOBS = "not all keys were checked", "its lists were not read"

SAMPLED = frozenset({SOME_KEYS, SOME_JOBS})
"""Blind spots caused by sampling, which a full key scan eliminates."""

ESTIMATES = frozenset({"keys.expiry"})
"""Checks that extrapolate from random keys. On a healthy server they can be inconclusive."""


class Round(Struct, frozen=True, dict=True):
    """The result of one run of doctor."""

    began: float
    at: float
    """When the round ended. This and `began` are Unix seconds."""
    diagnoses: Diagnoses
    masters: Sequence[ServerActivity] = ()
    """The samples of the masters that answered."""
    activity: Mapping[str, QueueActivity] = {}
    """The job statistics of each queue, with the same keys as `queues`."""
    lapsed: frozenset[tuple[str, str]] = frozenset()
    """The symptom and queue of each finding that expired with age, without being fixed."""
    certain: frozenset[tuple[str, str]] = frozenset()
    """The symptom and queue of each finding that needs no second round to confirm it."""
    unusual: Sequence[Diagnosis] = ()
    """The findings to include in the digest."""
    affected: Mapping[str, Sequence[AffectedJobs]] = {}
    """The jobs that failed because of an incident, by queue."""
    suspected: Sequence[Diagnosis] = ()
    """Suspected critical findings in queues that doctor did not examine."""

    @cached_property
    def queues(self) -> Mapping[str, QueueSamples]:
        """The queues that were read, keyed like `Diagnosis.place`."""
        return {queue.name: queue for master in self.masters for queue in master.visible_queues}

    def get_workers(self, queue: QueueSamples) -> Sequence[Client]:
        """Return the connections of a queue's workers, on the master that has the most."""
        return max(
            (master.get_workers(queue.queue) for master in self.masters), key=len, default=()
        )

    def can_list_all_workers(self, queue: QueueSamples) -> bool:
        """Return whether `get_workers` has all workers of a queue."""
        for master in self.masters:
            if isinstance(master.clients, Unseen) or master.after.get("role") == "slave":
                return False
        has_nameless = any(master.nameless_workers for master in self.masters)
        return bool(self.get_workers(queue)) or not has_nameless

    @cached_property
    def has_all_queues(self) -> bool:
        """Whether `queues` is complete, so that a queue missing from it does not exist."""
        coverage = self.diagnoses.coverage
        is_read = all(not isinstance(master.queues, Unseen) for master in self.masters)
        return bool(self.masters) and is_read and coverage is not None and coverage.is_complete

    @cached_property
    def _blind_spots(self) -> frozenset[str]:
        unavailable = (*self.diagnoses.unseen, *self.diagnoses.accepted_unseen)
        unavailable = tuple(
            fact for fact in unavailable if not (fact.ids and ESTIMATES.issuperset(fact.ids))
        )
        # Numbers are masked, so that the same reason compares equal across rounds.
        spots = {re.sub(r"\d[\d,.]*", "N", fact.reason) for fact in unavailable}
        if any(master.after.get("role") == "slave" for master in self.masters):
            spots.add("a replica has no workers")
        return frozenset(spots)

    @cached_property
    def is_stopped(self) -> bool:
        """Whether the server rejects writes, which blocks all queues."""
        return any(finding.id in STOPS_WRITES for finding in self.diagnoses.found)

    @cached_property
    def has_all_keys(self) -> bool:
        """Whether the consistency of every key was checked."""
        return all(
            isinstance(master.check, KeyCheck) and not master.check.gaps for master in self.masters
        )

    def get_blind_spots(self, finding: Diagnosis) -> frozenset[str]:
        """Return the reasons why this round could have missed a finding."""
        spots = set(self._blind_spots)
        if not finding.id.startswith("archive"):
            spots = {spot for spot in spots if not spot.startswith("the archive")}
        if not self.masters:
            spots.add("no server was sampled")
        return frozenset(spots | self._get_queue_blind_spots(finding) if finding.queue else spots)

    def get_ignorable_blind_spots(self, finding: Diagnosis) -> frozenset[str]:
        """Return the blind spots that did not prevent this check from detecting `finding`."""
        # Key sampling is the exception: the next sample has other keys, and may miss it.
        return self.get_blind_spots(finding) - (
            {SOME_KEYS} if finding.id in NEED_ALL_KEYS else set()
        )

    def _get_queue_blind_spots(self, finding: Diagnosis) -> set[str]:
        spots = set()
        # While writes are refused, doctor reports only that, and not its symptoms in queues.
        if self.is_stopped:
            spots.add("writes are refused")
        if (finding.kind or finding.id in NEED_ALL_KEYS) and not self.has_all_keys:
            spots.add(SOME_KEYS)
        if queue := self.queues.get(finding.place):
            if queue.after.is_paused:
                spots.add("the queue is paused")
            if queue.history is None and any(queue.after.counts.values()):
                spots.add("its jobs were not read")
            max_length = max(
                queue.after.counts.get(name, 0) for name in ("waiting", "paused", "active")
            )
            if finding.id in NEED_WHOLE_LISTS and max_length >= LONG_LIST and not self.has_all_keys:
                spots.add(SOME_JOBS)
        elif not self.has_all_queues:
            spots.add("the queue was not read")
        return spots

    def can_rule_out(self, finding: Diagnosis, known_spots: frozenset[str]) -> bool:
        """Return whether a finding's absence from this round means that it has ended.

        Args:
            finding: The finding as it was last detected.
            known_spots: The blind spots despite which it was detected then.
        """
        if finding.id == UNREACHABLE:
            return True
        if not finding.node and any(result.check == finding.id for result in self.diagnoses.passed):
            return True
        return self.get_blind_spots(finding) <= known_spots
