"""Decides whether a deployment may use a backup.

1. A server that holds the backup's jobs owns the backup, even after a restart.
2. An empty server is trusted only with the owner's environment ID or installation ID.
3. Any other server is admitted provisionally, because a restart and a copy look alike.

A deployment is refused only if it is known to be another one: it runs next to the owner, or it has
another environment ID or name. A former owner that returns takes the backup back.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

from sturdis.data.ledger.rollbacks import UPTIME_ERROR_MS
from sturdis.model.bullmq.queues import Queue

MAX_OVERLAP_SECONDS = 180.0
"""How long the backup process of a replaced master is expected to keep running."""


class Fingerprint(Struct, frozen=True):
    """A job or an event that no unrelated server has."""

    queue: Queue
    time_ms: int
    job: str = ""
    """The ID of the job that was added at `time_ms`."""
    event: str = ""
    """The ID of an event, for a queue that keeps no jobs for long."""


class DeploymentIdentity(Struct, frozen=True, kw_only=True):
    """A server, and the settings of the backup process that connects to it."""

    address: str = ""
    name: str = ""
    environments: tuple[str, ...] = ()
    """The platform's environment ID. The owner has several if they share its server."""
    installations: tuple[str, ...] = ()
    """The random ID in the state directory. The owner gets another with each new disk."""
    adopts: bool = False
    run_ids: tuple[str, ...] = ()
    replication_ids: tuple[str, ...] = ()
    inherited_ids: tuple[str, ...] = ()
    """The replication ID of the server's former master, or of the snapshot that it loaded."""
    fingerprints: tuple[Fingerprint, ...] = ()
    """A sample of an owner's jobs. For a candidate, the recorded jobs that it also has."""
    was_replica: bool = False
    started_ms: int = 0
    seen_ms: int = 0

    def has_server_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether both have the same server process, or a master and its replica."""
        ids = {*self.run_ids, *self.replication_ids}
        return not ids.isdisjoint((*other.run_ids, *other.replication_ids))

    def descends_from(self, other: "DeploymentIdentity") -> bool:
        """Return whether this server inherited the other's replication ID. A clone does too."""
        return not {*self.inherited_ids}.isdisjoint(other.replication_ids)

    def has_jobs_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether this server holds the other's data."""
        return self.descends_from(other) or not {*self.fingerprints}.isdisjoint(other.fingerprints)

    def has_environment_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether the platform says that both are one deployment."""
        return not {*self.environments}.isdisjoint(other.environments)

    def has_installation_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether both backup processes have used the same state directory."""
        return not {*self.installations}.isdisjoint(other.installations)

    def has_labels_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether neither the name nor the environment tells the two apart."""
        has_environments = bool(self.environments or other.environments)
        return self.name == other.name and (not has_environments or self.has_environment_of(other))

    def continues(self, other: "DeploymentIdentity") -> bool:
        """Return whether this is the other deployment, or what it became in a restart."""
        if self.has_server_of(other) or self.has_environment_of(other):
            return True
        # Unless it is a replica, a server that ran next to the other one has a copy of its jobs.
        has_overlapped = 0 < self.started_ms < other.seen_ms - UPTIME_ERROR_MS
        is_clone = not self.has_labels_of(other) or (has_overlapped and not self.was_replica)
        # Deployments on one machine can share a state directory.
        has_same_disk = self.has_installation_of(other) and self.name == other.name
        return has_same_disk or (self.has_jobs_of(other) and not is_clone)


OwnerAnswer = Literal["pending", "none", "server up", "server down"]
"""What the owner's backup process said when it was asked whether it is running."""


class OwnershipEvidence(Struct, frozen=True, kw_only=True):
    """What a backup location shows about the deployments that use it."""

    owner: DeploymentIdentity
    answer: OwnerAnswer
    predecessor: DeploymentIdentity | None = None
    """The previous owner, if it was only assumed to be gone."""
    trusted_owner: DeploymentIdentity | None = None
    """The last owner that was not provisional, if the current one is."""
    source: DeploymentIdentity = DeploymentIdentity()
    """The server of the newest restore point. Not every writer updates `owner`."""
    copies: Sequence[DeploymentIdentity] = ()
    waited_seconds: float = 0.0
    is_other_server: bool = False
    """Whether a message on the owner's server is known not to have reached the candidate's."""


class OwnershipVerdict(NamedTuple):
    """The decision. `unknown` is a refusal that does not mark the deployment as a copy."""

    action: Literal["admit", "provisional", "reclaim", "wait", "copy", "unknown"]
    reason: str = ""

    @property
    def is_admitted(self) -> bool:
        """Whether the deployment may write to the backup."""
        return self.action in ("admit", "provisional", "reclaim")


ADMIT = OwnershipVerdict("admit")
PROVISIONAL = OwnershipVerdict("provisional")
RECLAIM = OwnershipVerdict("reclaim")
WAIT = OwnershipVerdict("wait")

STILL_IN_USE_REASON = "another Redis server is still being backed up there"

RAN_ALONGSIDE = OwnershipVerdict(
    "copy", "another Redis server was being backed up there while this one was running"
)
OTHER_ENVIRONMENT = OwnershipVerdict(
    "copy", "it is the backup of a Redis server in another environment of your hosting platform"
)


def decide(candidate: DeploymentIdentity, evidence: OwnershipEvidence) -> OwnershipVerdict:
    """Decide whether `candidate`, as it was just observed, may continue the backup."""
    owner = evidence.owner
    if candidate.has_server_of(owner):
        return ADMIT
    if _is_former_owner(candidate, evidence):
        return RECLAIM
    if candidate.has_environment_of(owner) or _is_adopting(candidate, evidence):
        if evidence.answer == "server up" and evidence.waited_seconds >= MAX_OVERLAP_SECONDS:
            return OwnershipVerdict("unknown", STILL_IN_USE_REASON)
        return WAIT if evidence.answer in ("pending", "server up") else ADMIT
    if candidate.environments and owner.environments:
        return OTHER_ENVIRONMENT
    if evidence.is_other_server or any(
        _is_same_copy(candidate, copy, owner) for copy in evidence.copies
    ):
        return RAN_ALONGSIDE
    if candidate.has_server_of(evidence.source):
        return ADMIT
    if evidence.answer == "pending":
        return WAIT
    if evidence.answer == "none":
        return _decide_without_owner(candidate, evidence)
    return _decide_next_to_owner(candidate, evidence)


def _is_former_owner(candidate: DeploymentIdentity, evidence: OwnershipEvidence) -> bool:
    former_owners = [*filter(None, (evidence.trusted_owner, evidence.predecessor))]
    # The server that was taken for dead is alive, so its successor was a copy.
    if any(map(candidate.has_server_of, former_owners)):
        return True
    # A clone of a provisional owner also has the jobs that were restored from the former one.
    is_related = candidate.continues(evidence.owner) or candidate.has_jobs_of(evidence.owner)
    is_displaceable = evidence.trusted_owner is not None and not is_related
    return is_displaceable and any(map(candidate.continues, former_owners))


def _is_adopting(candidate: DeploymentIdentity, evidence: OwnershipEvidence) -> bool:
    """Return whether `--adopt` was set for this server, and not copied from the owner."""
    owner = evidence.owner
    has_settings_of_copy = any(
        copy.adopts and copy.address == candidate.address and copy.has_labels_of(candidate)
        for copy in evidence.copies
    )
    if not candidate.adopts or has_settings_of_copy:
        return False
    # The option may have been left on since an earlier move.
    is_another_move = (
        candidate.address != owner.address
        and candidate.has_labels_of(owner)
        and evidence.waited_seconds < MAX_OVERLAP_SECONDS
    )
    return is_another_move or not owner.adopts


def may_return(owner: DeploymentIdentity, successor: DeploymentIdentity) -> bool:
    """Return whether an owner gets the backup back if its server turns out to be alive."""
    if successor.has_environment_of(owner):
        return len(owner.environments) > 1
    if successor.adopts:
        return owner.adopts
    is_promoted = successor.was_replica and successor.address != owner.address
    return not is_promoted


def is_descendant(candidate: DeploymentIdentity, evidence: OwnershipEvidence) -> bool:
    """Return whether a server started with the data of the one that was backed up."""
    return candidate.descends_from(evidence.owner) or candidate.descends_from(evidence.source)


def _is_same_copy(
    candidate: DeploymentIdentity, copy: DeploymentIdentity, owner: DeploymentIdentity
) -> bool:
    if candidate.has_server_of(copy) or candidate.descends_from(copy):
        return True
    return candidate.has_installation_of(copy) and not candidate.continues(owner)


def _decide_without_owner(
    candidate: DeploymentIdentity, evidence: OwnershipEvidence
) -> OwnershipVerdict:
    owner = evidence.owner
    if candidate.continues(owner):
        return ADMIT
    # Behind a proxy that hides the IDs, a new name is all that a renamed deployment shows.
    if candidate.has_labels_of(owner) or candidate.has_jobs_of(owner) or not candidate.run_ids:
        return PROVISIONAL
    difference = "in another environment"
    if candidate.name != owner.name:
        difference = f"named {owner.name}" if owner.name else "without STURDIS_NAME"
    reason = f"it was last written for another Redis server, by a deployment {difference}"
    return OwnershipVerdict("unknown", reason)


def _decide_next_to_owner(
    candidate: DeploymentIdentity, evidence: OwnershipEvidence
) -> OwnershipVerdict:
    owner = evidence.owner
    may_wait = evidence.waited_seconds < MAX_OVERLAP_SECONDS
    if not candidate.run_ids:  # a proxy hides the IDs. After a rename, the old instance stops.
        return ADMIT if candidate.name == owner.name else WAIT if may_wait else RAN_ALONGSIDE
    is_promoted = (
        is_descendant(candidate, evidence)
        and candidate.was_replica
        and candidate.address != owner.address
        and candidate.has_labels_of(owner)
    )
    if evidence.answer == "server up":
        return WAIT if is_promoted and may_wait else RAN_ALONGSIDE
    if is_promoted:
        return ADMIT
    reason = "another backup process is using it, and is waiting for its own Redis server"
    return WAIT if may_wait else OwnershipVerdict("unknown", reason)
