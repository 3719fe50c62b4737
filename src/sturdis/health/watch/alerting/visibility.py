"""Reports what can no longer be monitored, and disconnected replicas or backup processes."""

from collections.abc import Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis, ids_of
from sturdis.health.doctor.rules.client_errors import STOPS_WRITES
from sturdis.health.watch.rounds import ESTIMATES, UNREACHABLE, Round
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.ignore import UNSEEN
from sturdis.model.report import Severity
from sturdis.text.units import counted

SUBJECTS = {
    "activity": "the server's activity",
    "archive": "the backup",
    "clients.list": "the workers",
    "cluster": "the objects in Kubernetes",
    "masters": "a master of the cluster",
    "node": "the server's node",
    "pod": "the server's pod",
    "queues": "the queues",
    "queues.events": "the job events",
}
"""A description of each thing that doctor may fail to read, by its id."""

CHECKS = "checks"
"""The id that groups all server checks which used to pass and can no longer be run."""

REFUSING_COMMANDS = STOPS_WRITES | {"clients", "quota"}
"""Findings that mean the server rejects commands. Checks that this blocks are not reported."""

REPLICA_LOST, ARCHIVER_LOST = "replica.lost", "archiver.lost"

STEADY_ROUNDS = 3
"""Consecutive checks after which a new replica or backup process is expected to stay."""

MISSED_SECONDS = 86_400
"""Time after which a missing replica or archiver is assumed to be removed on purpose."""


class Followers(Struct, frozen=True):
    """The number of replicas or backup processes that should be connected to a server."""

    expected: int = 0
    rounds_above: int = 0
    """The number of consecutive checks in which more than `expected` were connected."""
    missed_since: float | None = None


class Visibility(Struct, frozen=True):
    """The subjects, replicas and backup processes that earlier checks have observed."""

    visible: frozenset[str] = frozenset()
    """The IDs of all subjects that were ever readable and all checks that ever passed."""
    lost: frozenset[str] = frozenset()
    """The finding IDs that this module reported when the server was last reachable."""
    followers: Mapping[str, Followers] = {}


def compare(
    before: Visibility, round_: Round, commands: Commands, *, has_store: bool
) -> tuple[Visibility, list[Diagnosis], Round]:
    """Compare this check with earlier ones, and report what can no longer be monitored.

    Returns the updated state, the findings, and `round_` with expired findings marked.

    `has_store` says whether a backup store is configured, which doctor then checks itself.
    """
    diagnoses = round_.diagnoses
    reported = {finding.id for finding in (*diagnoses.found, *diagnoses.accepted)}
    if UNREACHABLE in reported:
        return before, [], round_
    followers = _followers(before.followers, round_)
    lapsed = round_.lapsed
    for name, group in followers.items():
        if group.missed_since and round_.at - group.missed_since > MISSED_SECONDS:
            followers[name] = Followers()
            lapsed = lapsed | {(name, "")}
    # A configured backup must be readable, even if this watcher has never read it.
    expected = before.visible | {"archive"} if has_store else before.visible
    findings = [*_hidden(expected, round_, commands, reported)]
    # Doctor gives better findings for replicas managed by Sentinel and for a backup it can read.
    if not any(master.has_sentinels for master in round_.masters):
        findings += _missed(REPLICA_LOST, followers, round_, commands)
    if not has_store:
        findings += _missed(ARCHIVER_LOST, followers, round_, commands)
    critical = {cause.id for cause in diagnoses.found if cause.severity is Severity.CRITICAL}
    if critical & REFUSING_COMMANDS:
        findings = [finding for finding in findings if finding.id in before.lost]
    visible = before.visible | {check.check for check in diagnoses.passed}
    if round_.masters:
        unavailable = (*diagnoses.unseen, *diagnoses.accepted_unseen)
        visible |= SUBJECTS.keys() - {name for reason in unavailable for name in reason.ids}
    visibility = Visibility(visible, frozenset(finding.id for finding in findings), followers)
    return visibility, findings, replace(round_, lapsed=lapsed)


def _hidden(
    visible: frozenset[str], round_: Round, commands: Commands, reported: set[str]
) -> Iterator[Diagnosis]:
    reasons: dict[str, str] = {}
    for unavailable in round_.diagnoses.unseen:
        for name in visible.intersection(ids_of(unavailable)) - reported - ESTIMATES:
            reasons.setdefault(name if name in SUBJECTS else CHECKS, unavailable.reason)
    for name, reason in sorted(reasons.items()):
        if name == CHECKS and reason in (reasons[other] for other in reasons.keys() - {CHECKS}):
            continue
        yield Diagnosis(
            id=f"{UNSEEN}{name}",
            severity=Severity.SERIOUS,
            what=f"{SUBJECTS.get(name, 'parts of the server')} could not be checked",
            seen=reason,
            why="Until this is fixed, problems in this area raise no alert.",
            do="check the credentials and permissions that the watcher uses\n"
            f"Run the same checks from your machine:\n  {commands.sturdis('doctor')}",
        )


def _connected(round_: Round) -> dict[str, int]:
    """Count the connected replicas and archivers; empty unless exactly one master was read."""
    if len(round_.masters) != 1:
        return {}
    info = round_.masters[0].after
    if info.get("role") != "master" or "connected_slaves" not in info:
        return {}
    archivers = len(replies.archivers(info))
    replicas = replies.number(info, "connected_slaves") - archivers
    return {REPLICA_LOST: replicas, ARCHIVER_LOST: min(archivers, 1)}


def _followers(before: Mapping[str, Followers], round_: Round) -> dict[str, Followers]:
    after = dict(before)
    for name, count in _connected(round_).items():
        group = before.get(name, Followers())
        if count < group.expected:
            after[name] = Followers(group.expected, missed_since=group.missed_since or round_.at)
        elif count > group.expected and group.rounds_above + 1 < STEADY_ROUNDS:
            after[name] = Followers(group.expected, group.rounds_above + 1)
        else:
            after[name] = Followers(count)
    return after


def _missed(
    name: str, followers: Mapping[str, Followers], round_: Round, commands: Commands
) -> Iterator[Diagnosis]:
    group = followers.get(name, Followers())
    if group.missed_since is None:
        return
    if name == REPLICA_LOST:
        connected = _connected(round_).get(name, "fewer")
        what = "a replica has disconnected"
        evidence = f"the server had {counted(group.expected, 'replica')}, and now has {connected}"
        why = "If the server fails now, there may be no replica to take over."
    else:
        what = "the backup has stopped"
        evidence = "the backup process is no longer connected to the server"
        why = "Jobs that are added now are not backed up."
    advice = (
        "check its log, and restart it if it has stopped\n"
        f"Then check that it has reconnected:\n  {commands.redis('info', 'replication')}"
    )
    yield Diagnosis(
        id=name,
        severity=Severity.SERIOUS,
        what=what,
        seen=evidence,
        why=why,
        do=advice,
        since=group.missed_since,
    )
