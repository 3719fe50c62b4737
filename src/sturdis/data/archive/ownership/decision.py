"""Decides whether a deployment may use a backup.

The owner's server always may. Two unrelated servers that are alive at once, each with its own
backup process, are two deployments, and the later one is a copy. A restarted server succeeds the
owner only if nothing suggests that it is a copy.
"""

from collections.abc import Sequence
from typing import Literal, NamedTuple

from msgspec import Struct

from sturdis.data.archive.rollbacks import UPTIME_ERROR_MS

COPY_ACTIVE_MS = 15 * 60_000
"""A copy that the owner has outlived by this long no longer casts doubt on a restart."""

REDEPLOYMENT_MS = 20_000
"""How long the owner has to come back before a possible copy can succeed it."""

REMOTE_REDEPLOYMENT_MS = 120_000
"""The same for a successor on another machine, which is more likely to be a copy."""

PROBATION_MS = 24 * 3_600_000
"""How long a successor that may be a copy cannot shorten the backup's retention."""

MAX_OVERLAP_SECONDS = 180.0
"""How long the backup process of a replaced master is expected to keep running."""


class DeploymentIdentity(Struct, frozen=True, kw_only=True):
    """A server, and the settings of the backup process that connects to it."""

    address: str = ""
    name: str = ""
    environments: tuple[str, ...] = ()
    """The platform's environment ID. The owner has several if they share its server."""
    adopts: bool = False
    run_ids: tuple[str, ...] = ()
    replication_ids: tuple[str, ...] = ()
    inherited_ids: tuple[str, ...] = ()
    """The replication ID of the server's former master, or of the snapshot that it loaded."""
    was_replica: bool = False
    started_ms: int = 0
    has_saved_data: bool = False
    seen_ms: int = 0
    restores: bool = False
    """Whether automatic restores are on."""
    boot_id: str = ""
    booted_ms: int = 0
    """When the machine of the backup process started."""

    def has_server_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether both have the same server process, or a master and its replica."""
        ids = {*self.run_ids, *self.replication_ids}
        return not ids.isdisjoint((*other.run_ids, *other.replication_ids))

    def descends_from(self, other: "DeploymentIdentity") -> bool:
        """Return whether this server started with the other's data. A clone does too."""
        return not {*self.inherited_ids}.isdisjoint(other.replication_ids)

    def has_environment_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether the platform says that both are one deployment."""
        return not {*self.environments}.isdisjoint(other.environments)

    def has_labels_of(self, other: "DeploymentIdentity") -> bool:
        """Return whether neither the name nor the environment tells the two apart."""
        has_environments = bool(self.environments or other.environments)
        return self.name == other.name and (not has_environments or self.has_environment_of(other))


OwnerAnswer = Literal["pending", "none", "server up", "server down"]
"""What the owner's backup process said when it was asked whether it is running."""


class OwnershipEvidence(Struct, frozen=True, kw_only=True):
    """What a backup location shows about the deployments that use it."""

    owner: DeploymentIdentity
    answer: OwnerAnswer
    predecessor: DeploymentIdentity | None = None
    """The previous owner, if it was only assumed to be gone."""
    source: DeploymentIdentity = DeploymentIdentity()
    """The server of the newest restore point. Older versions do not update `owner`."""
    copies: Sequence[DeploymentIdentity] = ()
    silent_copies: Sequence[DeploymentIdentity] = ()
    may_copies_answer: bool = False
    waited_seconds: float = 0.0
    is_other_server: bool = False
    """Whether a message on the owner's server is known not to have reached the candidate's."""
    has_left_server: bool = False
    """Whether the owner's backup process was stopped while its server was up."""


class OwnershipVerdict(NamedTuple):
    """The decision. `unknown` is a refusal that does not mark the deployment as a copy."""

    action: Literal["admit", "reclaim", "wait", "copy", "unknown"]
    reason: str = ""


ADMIT = OwnershipVerdict("admit")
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
    # The server that was taken for dead is alive, so its successor was a copy.
    if evidence.predecessor and candidate.has_server_of(evidence.predecessor):
        return OwnershipVerdict("reclaim")
    if candidate.has_environment_of(owner) or _is_adopting(candidate, evidence):
        if evidence.answer == "server up" and evidence.waited_seconds >= MAX_OVERLAP_SECONDS:
            return OwnershipVerdict("unknown", STILL_IN_USE_REASON)
        return WAIT if evidence.answer in ("pending", "server up") else ADMIT
    if _is_in_other_environment(candidate, owner):
        return OTHER_ENVIRONMENT
    if any(_is_same_copy(candidate, copy, owner) for copy in evidence.copies):
        return RAN_ALONGSIDE
    if candidate.has_server_of(evidence.source):
        return ADMIT
    if not candidate.run_ids:
        return _decide_by_labels(candidate, evidence)
    if evidence.answer == "pending":
        return WAIT
    if evidence.answer == "none":
        return _decide_without_owner(candidate, evidence)
    return _decide_next_to_owner(candidate, evidence)


def _decide_by_labels(
    candidate: DeploymentIdentity, evidence: OwnershipEvidence
) -> OwnershipVerdict:
    """Decide behind a proxy that hides the IDs. After a rename, the old instance stops."""
    if evidence.is_other_server:
        return RAN_ALONGSIDE
    if evidence.answer == "pending":
        return WAIT
    owners = filter(None, (evidence.owner, evidence.predecessor))
    if evidence.answer == "none" or any(candidate.name == owner.name for owner in owners):
        return ADMIT
    return RAN_ALONGSIDE if evidence.waited_seconds >= MAX_OVERLAP_SECONDS else WAIT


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


def may_be_named_copy(owner: DeploymentIdentity, successor: DeploymentIdentity) -> bool:
    """Return whether a successor was only assumed to be the owner under a new name."""
    is_confirmed = successor.has_environment_of(owner) or (successor.adopts and not owner.adopts)
    return not (is_confirmed or successor.has_labels_of(owner))


def is_descendant(candidate: DeploymentIdentity, evidence: OwnershipEvidence) -> bool:
    """Return whether a server started with the data of the one that was backed up."""
    return candidate.descends_from(evidence.owner) or candidate.descends_from(evidence.source)


def _is_in_other_environment(candidate: DeploymentIdentity, owner: DeploymentIdentity) -> bool:
    are_known = bool(candidate.environments and owner.environments)
    return are_known and not candidate.has_environment_of(owner)


def _is_same_copy(
    candidate: DeploymentIdentity, copy: DeploymentIdentity, owner: DeploymentIdentity
) -> bool:
    if candidate.has_server_of(copy) or candidate.descends_from(copy):
        return True
    return candidate.has_labels_of(copy) and not candidate.has_labels_of(owner)


def _decide_next_to_owner(
    candidate: DeploymentIdentity, evidence: OwnershipEvidence
) -> OwnershipVerdict:
    owner = evidence.owner
    is_promoted = (
        is_descendant(candidate, evidence)
        and candidate.was_replica
        and candidate.address != owner.address
        and candidate.has_labels_of(owner)
    )
    if evidence.answer == "server up":
        is_handover = is_promoted and evidence.waited_seconds < MAX_OVERLAP_SECONDS
        return WAIT if is_handover else RAN_ALONGSIDE
    if is_promoted:
        return ADMIT
    if evidence.waited_seconds < MAX_OVERLAP_SECONDS:
        return WAIT
    reason = "another backup process is using it, and is waiting for its own Redis server"
    return OwnershipVerdict("unknown", reason)


def _decide_without_owner(
    candidate: DeploymentIdentity, evidence: OwnershipEvidence
) -> OwnershipVerdict:
    owner = evidence.owner
    has_owners_data = is_descendant(candidate, evidence)
    has_overlapped = 0 < candidate.started_ms < owner.seen_ms - UPTIME_ERROR_MS

    # A renamed deployment that has also restarted still has its data.
    has_restarted = candidate.address == owner.address and not has_overlapped
    has_restarted_with_data = has_restarted and (has_owners_data or candidate.has_saved_data)
    if not (candidate.has_labels_of(owner) or has_restarted_with_data):
        difference = "in another environment"
        if candidate.name != owner.name:
            difference = f"named {owner.name}" if owner.name else "without STURDIS_NAME"
        reason = f"it was last written for another Redis server, by a deployment {difference}"
        return OwnershipVerdict("unknown", reason)

    # Either the owner or a copy has restarted. It was the owner if all copies answer.
    for copy in evidence.silent_copies:
        is_active = copy.seen_ms > owner.seen_ms - COPY_ACTIVE_MS
        is_ruled_out = has_owners_data and not copy.descends_from(owner)
        if is_active and candidate.has_labels_of(copy) and not is_ruled_out:
            reason = (
                "two deployments with the same settings have used it, and this Redis server has "
                "restarted since, so it could belong to either"
            )
            return WAIT if evidence.may_copies_answer else OwnershipVerdict("unknown", reason)

    # A rolling replacement looks like a copy that starts while the owner is being redeployed.
    if has_owners_data:
        may_be_copy = has_overlapped and not candidate.was_replica
    else:
        may_be_copy = 0 < candidate.started_ms < owner.seen_ms
    absent_ms = max(candidate.seen_ms - owner.seen_ms, 1000 * evidence.waited_seconds)
    grace_ms = REDEPLOYMENT_MS if may_be_copy else 0
    # So does a restart of both. It only has to wait if it could receive the owner's jobs.
    if candidate.restores and evidence.has_left_server and not candidate.was_replica:
        is_remote = _is_on_other_machine(candidate, owner)
        grace_ms = REMOTE_REDEPLOYMENT_MS if is_remote else REDEPLOYMENT_MS
    return WAIT if absent_ms < grace_ms else ADMIT


def _is_on_other_machine(candidate: DeploymentIdentity, owner: DeploymentIdentity) -> bool:
    """Return whether the two machines were up at once, which rules out a reboot."""
    has_other_id = owner.boot_id not in ("", candidate.boot_id)
    return has_other_id and 0 < candidate.booted_ms < owner.seen_ms
