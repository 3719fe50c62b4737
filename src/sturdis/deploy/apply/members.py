"""Parse the state of Sentinel pods and choose the next step to promote the first pod.

Each step depends only on the pods' current state, so an interrupted handover can be rerun.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum

from sturdis.model.render.hand_over import PREFERRED_REPLICA_PRIORITY, SUSPENDED_DOWN_AFTER_MS
from sturdis.model.render.sentinel_conf import QUORUM

SECTION_PREFIX = "--- "
"""The prefix of a section heading in the output of `hand_over.STATUS_SCRIPT`."""


@dataclass(frozen=True)
class SentinelState:
    """The state reported by a pod's sentinel."""

    master: str
    """The master's address according to this sentinel."""
    is_failing_over: bool = False
    is_suspended: bool = False
    preferred: frozenset[str] = frozenset()
    """Addresses of the replicas that this sentinel sees with priority
    `PREFERRED_REPLICA_PRIORITY`."""


@dataclass(frozen=True)
class SentinelPodState:
    """The state of one pod's server and sentinel."""

    name: str
    role: str = ""
    """`master` or `slave`, or empty if the server is not responding."""
    address: str = ""
    """IP address of the pod's Service, or an empty string if unknown."""
    is_alone: bool = False
    """Whether the pod still runs as a single server, without a sentinel."""
    follows: str = ""
    """The master's address, or an empty string if the replication link is not up."""
    is_preferred: bool = False
    is_marked: bool = False
    """Whether the pod's volume has the marker file that allows scaling in to a single server."""
    sentinel: SentinelState | None = None
    """State of the pod's Sentinel, or None if it is not responding."""
    problem: str = ""
    """The reason the pod could not be queried."""

    @property
    def is_suspended(self) -> bool:
        """Whether the pod's Sentinel is reachable and has automatic failover suspended."""
        return self.sentinel is not None and self.sentinel.is_suspended


def parse(name: str, report: str) -> SentinelPodState:
    """Parse the output of `hand_over.STATUS_SCRIPT` for one pod."""
    sections: dict[str, list[str]] = {}
    lines: list[str] = []
    for line in report.splitlines():
        if line.startswith(SECTION_PREFIX):
            lines = sections[line.removeprefix(SECTION_PREFIX)] = []
        else:
            lines.append(line)
    info = dict(line.split(":", 1) for line in sections.get("info", ()) if ":" in line)
    config = dict(_iter_pairs(sections.get("config", ())))
    return SentinelPodState(
        name,
        role=info.get("role", ""),
        address=config.get("replica-announce-ip", ""),
        is_alone=config.get("replica-announce-ip") == "",
        follows=info.get("master_host", "") if info.get("master_link_status") == "up" else "",
        is_preferred=config.get("replica-priority") == str(PREFERRED_REPLICA_PRIORITY),
        is_marked="marked" in sections,
        sentinel=_parse_sentinel_state(
            dict(_iter_pairs(sections.get("master", ()))), sections.get("replicas", ())
        ),
    )


def _iter_pairs(lines: Sequence[str]) -> Iterator[tuple[str, str]]:
    return zip(lines[::2], lines[1::2], strict=False)


def _parse_sentinel_state(
    master: Mapping[str, str], replicas: Sequence[str]
) -> SentinelState | None:
    if "ip" not in master:
        return None
    preferred = set()
    address = ""
    for key, value in _iter_pairs(replicas):
        if key == "ip":
            address = value
        elif key in {"slave-priority", "replica-priority"} and value == str(
            PREFERRED_REPLICA_PRIORITY
        ):
            preferred.add(address)
    return SentinelState(
        master["ip"],
        is_failing_over="failover_in_progress" in master.get("flags", ""),
        is_suspended=master.get("down-after-milliseconds") == str(SUSPENDED_DOWN_AFTER_MS),
        preferred=frozenset(preferred),
    )


class HandoverAction(Enum):
    """The next action in a master handover."""

    BLOCKED = "blocked"
    """The handover cannot proceed, and waiting might not help."""
    WAIT = "wait"
    PREFER = "prefer"
    SWITCH = "switch"
    ANNOUNCE = "announce"
    SUSPEND = "suspend"
    MARK = "mark"
    DONE = "done"


@dataclass(frozen=True)
class HandoverStep:
    """One step of a master handover."""

    verb: HandoverAction
    pods: tuple[str, ...] = ()
    """The names of the pods to run the step on."""
    why: str = ""
    """The reason the handover is waiting or blocked."""


def plan_next_step(members: Sequence[SentinelPodState]) -> HandoverStep:
    """Return the next step towards making the first pod master and suspending failover."""
    first = members[0]
    if why := _find_blocker(members):
        return HandoverStep(HandoverAction.BLOCKED, why=why)
    if any(member.sentinel and member.sentinel.is_failing_over for member in members):
        return HandoverStep(HandoverAction.WAIT, why="a failover is in progress")
    masters = [member for member in members if member.role == "master"]
    if len(masters) != 1:
        return HandoverStep(
            HandoverAction.BLOCKED, why=f"{len(masters)} servers report that they are master"
        )
    if masters[0] is not first:
        return _plan_switchover_step(first, masters[0], members)
    dissenting = [
        member for member in members if member.sentinel and member.sentinel.master != first.address
    ]
    if dissenting:
        return _plan_consensus_step(first, dissenting, members)
    return _plan_final_step(members)


def _plan_final_step(members: Sequence[SentinelPodState]) -> HandoverStep:
    """Return the next step once all sentinels agree that the first pod is master."""
    if active := tuple(
        member.name for member in members if member.sentinel and not member.is_suspended
    ):
        return HandoverStep(HandoverAction.SUSPEND, active)
    if unmarked := tuple(
        member.name for member in members if member.sentinel and not member.is_marked
    ):
        return HandoverStep(HandoverAction.MARK, unmarked)
    return HandoverStep(HandoverAction.DONE)


def _find_blocker(members: Sequence[SentinelPodState]) -> str:
    first = members[0]
    if not first.role:
        return f"cannot query the server in {first.name}: {first.problem or 'no reply'}"
    if first.is_alone:  # the others may never have started
        return "" if first.role == "master" else f"{first.name} is about to be replaced"
    if first.sentinel is None:
        return f"the sentinel in {first.name} is not responding"
    if sum(member.sentinel is not None for member in members) < QUORUM:
        return f"only the sentinel in {first.name} is responding, so another server may be master"
    return ""


def _plan_switchover_step(
    first: SentinelPodState, master: SentinelPodState, members: Sequence[SentinelPodState]
) -> HandoverStep:
    if not first.follows or first.follows != master.address:
        return HandoverStep(
            HandoverAction.BLOCKED, why=f"{first.name} is not fully synced with {master.name}"
        )
    reported_masters = {member.sentinel.master for member in members if member.sentinel}
    if master.sentinel is None or reported_masters != {master.address}:
        return HandoverStep(
            HandoverAction.WAIT, why=f"not all sentinels agree that {master.name} is master"
        )
    if not first.is_preferred:
        return HandoverStep(HandoverAction.PREFER, (first.name,))
    if first.address not in master.sentinel.preferred:
        return HandoverStep(
            HandoverAction.WAIT,
            why=f"the sentinels have not seen the new replica priority of {first.name} yet",
        )
    return HandoverStep(HandoverAction.SWITCH, (master.name,))


def _plan_consensus_step(
    first: SentinelPodState,
    dissenting: Sequence[SentinelPodState],
    members: Sequence[SentinelPodState],
) -> HandoverStep:
    """Return the next step when the first pod is master but some sentinels disagree."""
    if len(dissenting) == sum(member.sentinel is not None for member in members):
        for member in dissenting:
            # Only a former master that now replicates from the first pod is known to have no newer
            # writes.
            stepped_down = member.sentinel and member.sentinel.master == member.address
            is_ready = member.sentinel and first.address in member.sentinel.preferred
            if stepped_down and is_ready and member.follows == first.address:
                return HandoverStep(HandoverAction.ANNOUNCE, (member.name,))
    return HandoverStep(
        HandoverAction.WAIT, why=f"not all sentinels agree that {first.name} is master"
    )
