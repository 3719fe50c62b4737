"""The results and blind spots of a single `watch` check.

A blind spot is data that the check could not read or only sampled, so problems in it may have been
missed.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cached_property

from msgspec import Struct

from sturdis.data.archive.faults import UNREADABLE_FAULT_CODES
from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis, format_loss_subject
from sturdis.health.doctor.facts import ClientConnection, KeyCheck, QueueSamples, ServerActivity
from sturdis.health.doctor.rules.clients.client_errors import WRITE_BLOCKING_IDS
from sturdis.health.watch.activity import AffectedJobs, QueueActivity
from sturdis.model.closed_losses import ClosedLoss
from sturdis.model.facts import Unavailable

UNREACHABLE_FINDING_ID = "server.unreachable"

FULL_LIST_FINDING_IDS = get_ids_with_trait(FindingTrait.NEEDS_WHOLE_LISTS)

FULL_KEY_SCAN_IDS = get_ids_with_trait(FindingTrait.NEEDS_ALL_KEYS)

LIST_SAMPLING_THRESHOLD = 2_000
"""Lists at least this long are only sampled. This is one page in `access/bullmq/lists.py`."""

KEYS_SAMPLED_REASON = "not all keys were checked"
JOBS_SAMPLED_REASON = "its lists were not read"

SAMPLING_BLIND_SPOTS = frozenset({KEYS_SAMPLED_REASON, JOBS_SAMPLED_REASON})
"""Blind spots caused by sampling, which a full key scan eliminates."""

ESTIMATED_CHECK_IDS = frozenset({"keys.expiry"})
"""Checks that extrapolate from random keys. On a healthy server they can be inconclusive."""


OVERDUE_GRACE_SECONDS = 120


def is_check_overdue(age: float, every: float) -> bool:
    """Return whether checks have stopped, if the last one was `age` seconds ago."""
    return age > 2 * every + OVERDUE_GRACE_SECONDS


def has_sampled_lists(counts: Mapping[str, int]) -> bool:
    """Return whether a queue with these job counts is too long for a routine check to read."""
    states = ("waiting", "paused", "active")
    return any(counts.get(state, 0) >= LIST_SAMPLING_THRESHOLD for state in states)


class CheckRound(Struct, frozen=True, dict=True):
    """The result of a single `doctor` run."""

    began: float
    at: float
    """End time of the check. Like `began`, this is a Unix timestamp in seconds."""
    diagnoses: Diagnoses
    masters: Sequence[ServerActivity] = ()
    """Samples from the masters that responded."""
    activity: Mapping[str, QueueActivity] = {}
    """The job statistics of each queue, with the same keys as `queues`."""
    lapsed: frozenset[tuple[str, str]] = frozenset()
    """(symptom, queue) pairs for findings that expired without being fixed."""
    certain: frozenset[tuple[str, str]] = frozenset()
    """(symptom, queue) pairs for findings that do not need confirmation by a second check."""
    unusual: Sequence[Diagnosis] = ()
    """The findings to include in the digest."""
    affected: Mapping[str, Sequence[AffectedJobs]] = {}
    """The jobs that failed because of an incident, by queue."""
    suspected: Sequence[Diagnosis] = ()
    """Suspected critical findings in queues that doctor did not examine."""

    @cached_property
    def queues(self) -> Mapping[str, QueueSamples]:
        """The queues that were read, keyed like `Diagnosis.queue_label`."""
        return {queue.name: queue for master in self.masters for queue in master.visible_queues}

    @cached_property
    def closed_losses(self) -> Mapping[str, ClosedLoss]:
        """The losses that the backup shows as ended, keyed like `BackedUpLoss.subject`."""
        closed = self.diagnoses.backup.closed_losses if self.diagnoses.backup else ()
        return {format_loss_subject(loss.point): loss for loss in closed}

    def get_workers(self, queue: QueueSamples) -> Sequence[ClientConnection]:
        """Return a queue's worker connections from the master with the most workers."""
        return max(
            (master.get_workers(queue.queue) for master in self.masters), key=len, default=()
        )

    def can_list_all_workers(self, queue: QueueSamples) -> bool:
        """Return whether `get_workers` returns the complete list for a queue."""
        for master in self.masters:
            if isinstance(master.clients, Unavailable) or master.after.get("role") == "slave":
                return False
        has_nameless = any(master.nameless_workers for master in self.masters)
        return not has_nameless or bool(self.get_workers(queue))

    @cached_property
    def has_all_queues(self) -> bool:
        """Whether `queues` is complete, so that a queue missing from it does not exist."""
        coverage = self.diagnoses.coverage
        is_read = all(not isinstance(master.queues, Unavailable) for master in self.masters)
        return bool(self.masters) and is_read and coverage is not None and coverage.is_complete

    @cached_property
    def _blind_spots(self) -> frozenset[str]:
        unavailable = (*self.diagnoses.unseen, *self.diagnoses.accepted_unseen)
        unavailable = tuple(
            fact
            for fact in unavailable
            if not (fact.ids and ESTIMATED_CHECK_IDS.issuperset(fact.ids))
            if fact.ids != ("queues.events",)  # such queues are sampled instead
            if fact.ids != ("queues.outcomes",)  # the jobs in Redis are still visible
        )
        spots = set(map(_to_blind_spot, unavailable))
        if any(master.after.get("role") == "slave" for master in self.masters):
            spots.add("a replica has no workers")
        return frozenset(spots)

    @cached_property
    def _backup_blind_spots(self) -> frozenset[str]:
        unavailable = (*self.diagnoses.unseen, *self.diagnoses.accepted_unseen)
        return frozenset(_to_blind_spot(fact) for fact in unavailable if fact.ids == ("archive",))

    @cached_property
    def is_stopped(self) -> bool:
        """Whether the server rejects writes, which blocks all queues."""
        return any(finding.id in WRITE_BLOCKING_IDS for finding in self.diagnoses.found)

    @cached_property
    def has_all_keys(self) -> bool:
        """Whether the consistency of every key was checked."""
        return all(
            isinstance(master.check, KeyCheck) and not master.check.gaps for master in self.masters
        )

    def get_blind_spots(self, finding: Diagnosis) -> frozenset[str]:
        """Return the reasons why this check could have missed a finding."""
        spots = set(self._blind_spots)
        if not finding.id.startswith("archive"):
            spots -= self._backup_blind_spots
        if not self.masters:
            spots.add("no server was sampled")
        return frozenset(spots | self._get_queue_blind_spots(finding) if finding.queue else spots)

    def get_ignorable_blind_spots(self, finding: Diagnosis) -> frozenset[str]:
        """Return the blind spots that did not prevent this check from detecting `finding`."""
        # Key sampling is the exception: the next sample has other keys, and may miss it.
        return self.get_blind_spots(finding) - (
            {KEYS_SAMPLED_REASON} if finding.id in FULL_KEY_SCAN_IDS else set()
        )

    def _get_queue_blind_spots(self, finding: Diagnosis) -> set[str]:
        spots = set()
        # While writes are being rejected, `doctor` omits the resulting queue symptoms.
        if self.is_stopped:
            spots.add("writes are refused")
        if (finding.kind or finding.id in FULL_KEY_SCAN_IDS) and not self.has_all_keys:
            spots.add(KEYS_SAMPLED_REASON)
        if queue := self.queues.get(finding.queue_label):
            if queue.after.is_paused:
                spots.add("the queue is paused")
            if queue.history is None and any(queue.after.counts.values()):
                spots.add("its jobs were not read")
            if (
                finding.id in FULL_LIST_FINDING_IDS
                and has_sampled_lists(queue.after.counts)
                and not self.has_all_keys
            ):
                spots.add(JOBS_SAMPLED_REASON)
        elif not self.has_all_queues:
            spots.add("the queue was not read")
        return spots

    def can_rule_out(self, finding: Diagnosis, known_spots: frozenset[str]) -> bool:
        """Return whether a finding's absence from this check means it is resolved.

        Args:
            finding: The finding as it was last detected.
            known_spots: The blind spots that existed when it was last detected.
        """
        if finding.id == UNREACHABLE_FINDING_ID:
            return True
        # Whatever else cannot be checked, the backup's status decides about the backup.
        if finding.id in ("archive", "unseen.archive") and (backup := self.diagnoses.backup):
            is_readable = UNREADABLE_FAULT_CODES.isdisjoint(backup.fault_codes)
            if finding.is_restore_pause:
                return is_readable and self.has_all_queues
            return is_readable or all(loss.subject in self.closed_losses for loss in finding.losses)
        if not finding.node and any(result.check == finding.id for result in self.diagnoses.passed):
            return True
        return self.get_blind_spots(finding) <= known_spots


def _to_blind_spot(fact: Unavailable) -> str:
    """Mask the numbers in a reason, so that it compares equal across checks."""
    return re.sub(r"\d[\d,.]*", "N", fact.reason)
