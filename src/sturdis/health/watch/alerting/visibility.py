"""Reports monitoring gaps and disconnected replicas or backup processes."""

from collections.abc import Iterator, Mapping

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis, get_ignore_ids
from sturdis.health.doctor.rules.clients.client_errors import WRITE_BLOCKING_IDS
from sturdis.health.watch.rounds import ESTIMATED_CHECK_IDS, UNREACHABLE_FINDING_ID, CheckRound
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.ignore import UNAVAILABLE_ID_PREFIX
from sturdis.model.report import Severity
from sturdis.model.steps import Step, make_step
from sturdis.text.units import pluralize

SUBJECT_DESCRIPTIONS = {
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
"""Descriptions of the data sources that `doctor` can fail to read, keyed by ID."""

SERVER_CHECKS_ID = "checks"
"""Shared ID for server checks that previously passed but can no longer run."""

REQUIRED_SUBJECTS = frozenset({"queues", "queues.events"})
"""Alerts on jobs depend on these, so they are reported even if they were never readable."""

COMMAND_REJECTION_IDS = WRITE_BLOCKING_IDS | {"clients", "quota"}
"""Findings that mean the server rejects commands. Checks that this blocks are not reported."""

REPLICA_LOST = "replica.lost"
ARCHIVER_LOST = "archiver.lost"

MIN_STABLE_CHECKS = 3
"""Consecutive checks after which a new replica or backup process is expected to stay."""

MAX_ABSENCE_SECONDS = 86_400
"""Time after which a missing replica or backup process is assumed to have been removed
intentionally."""


class ExpectedFollowers(Struct, frozen=True):
    """The number of replicas or backup processes that should be connected to a server."""

    expected: int = 0
    rounds_above: int = 0
    """The number of consecutive checks in which more than `expected` were connected."""
    missed_since: float | None = None


class VisibilityState(Struct, frozen=True):
    """The subjects, replicas and backup processes that earlier checks have observed."""

    visible: frozenset[str] = frozenset()
    """The IDs of all subjects that were ever readable and all checks that ever passed."""
    lost: frozenset[str] = frozenset()
    """The finding IDs that this module reported when the server was last reachable."""
    followers: Mapping[str, ExpectedFollowers] = {}


def compare_visibility(
    before: VisibilityState, round_: CheckRound, commands: Commands, *, has_store: bool
) -> tuple[VisibilityState, list[Diagnosis], CheckRound]:
    """Compare this check with earlier ones, and report what can no longer be monitored.

    Returns the updated state, the findings, and `round_` with expired findings marked.

    `has_store` indicates that a backup location is configured, in which case `doctor` checks it.
    """
    diagnoses = round_.diagnoses
    reported = {finding.id for finding in (*diagnoses.found, *diagnoses.accepted)}
    if UNREACHABLE_FINDING_ID in reported:
        return before, [], round_
    followers = _update_followers(before.followers, round_)
    lapsed = round_.lapsed
    for name, group in followers.items():
        if group.missed_since and round_.at - group.missed_since > MAX_ABSENCE_SECONDS:
            followers[name] = ExpectedFollowers()
            lapsed = lapsed | {(name, "")}
    # A configured backup must be readable, even if this watcher has never read it.
    expected = before.visible | REQUIRED_SUBJECTS | ({"archive"} if has_store else set())
    findings = [*_diagnose_blind_spots(expected, round_, commands, reported)]
    # Doctor gives better findings for replicas managed by Sentinel and for a backup it can read.
    if not any(master.has_sentinels for master in round_.masters):
        findings += _diagnose_lost_follower(REPLICA_LOST, followers, round_, commands)
    if not has_store:
        findings += _diagnose_lost_follower(ARCHIVER_LOST, followers, round_, commands)
    critical = {cause.id for cause in diagnoses.found if cause.severity is Severity.CRITICAL}
    if critical & COMMAND_REJECTION_IDS:
        findings = [finding for finding in findings if finding.id in before.lost]
    visible = before.visible | {check.check for check in diagnoses.passed}
    if round_.masters:
        unavailable = (*diagnoses.unseen, *diagnoses.accepted_unseen)
        visible |= SUBJECT_DESCRIPTIONS.keys() - {
            name for reason in unavailable for name in reason.ids
        }
    visibility = VisibilityState(visible, frozenset(finding.id for finding in findings), followers)
    return visibility, findings, replace(round_, lapsed=lapsed)


def _diagnose_blind_spots(
    visible: frozenset[str], round_: CheckRound, commands: Commands, reported: set[str]
) -> Iterator[Diagnosis]:
    reasons: dict[str, str] = {}
    for unavailable in round_.diagnoses.unseen:
        for name in (
            visible.intersection(get_ignore_ids(unavailable)) - reported - ESTIMATED_CHECK_IDS
        ):
            reasons.setdefault(
                name if name in SUBJECT_DESCRIPTIONS else SERVER_CHECKS_ID, unavailable.reason
            )
    for name, reason in sorted(reasons.items()):
        if name == SERVER_CHECKS_ID and reason in (
            reasons[other] for other in reasons.keys() - {SERVER_CHECKS_ID}
        ):
            continue
        yield Diagnosis.create(
            id=f"{UNAVAILABLE_ID_PREFIX}{name}",
            severity=Severity.SERIOUS,
            title=f"{SUBJECT_DESCRIPTIONS.get(name, 'parts of the server')} could not be checked",
            summary=reason,
            impact="Until this is fixed, problems in this area may raise no alert.",
            steps=_suggest_restoring_visibility(name, commands),
        )


def _suggest_restoring_visibility(name: str, commands: Commands) -> Step:
    if name == "queues.events":
        return make_step(
            "if access was denied, allow the watcher's user to read the queues' streams, and for "
            "Bull to subscribe to channels (the ACL rule allchannels)"
        )
    # The cause can be a time limit as well as a permission, and only the summary says which.
    return make_step("for the cause and its fix, run the same checks", commands.sturdis("doctor"))


def _count_followers(round_: CheckRound) -> dict[str, int]:
    """Count the replicas and backup processes of all masters, or nothing if one was not read.

    In a Redis Cluster, this also shows a master that is still down after its failover.
    """
    infos = [master.after for master in round_.masters]
    unseen = (*round_.diagnoses.unseen, *round_.diagnoses.accepted_unseen)
    if not infos or any({"masters", "activity"}.intersection(gap.ids) for gap in unseen):
        return {}
    if any(info.get("role") != "master" or "connected_slaves" not in info for info in infos):
        return {}
    archivers = sum(len(replies.find_archivers(info)) for info in infos)
    replicas = sum(replies.get_int_field(info, "connected_slaves") for info in infos) - archivers
    return {REPLICA_LOST: replicas, ARCHIVER_LOST: min(archivers, 1)}


def _update_followers(
    before: Mapping[str, ExpectedFollowers], round_: CheckRound
) -> dict[str, ExpectedFollowers]:
    after = dict(before)
    for name, count in _count_followers(round_).items():
        group = before.get(name, ExpectedFollowers())
        if count < group.expected:
            after[name] = ExpectedFollowers(
                group.expected, missed_since=group.missed_since or round_.at
            )
        elif count > group.expected and group.rounds_above + 1 < MIN_STABLE_CHECKS:
            after[name] = ExpectedFollowers(group.expected, group.rounds_above + 1)
        else:
            after[name] = ExpectedFollowers(count)
    return after


def _diagnose_lost_follower(
    name: str, followers: Mapping[str, ExpectedFollowers], round_: CheckRound, commands: Commands
) -> Iterator[Diagnosis]:
    group = followers.get(name, ExpectedFollowers())
    if group.missed_since is None:
        return
    is_cluster = any(master.after.get("cluster_enabled") == "1" for master in round_.masters)
    listing = ("cluster", "nodes") if is_cluster else ("info", "replication")
    if name == REPLICA_LOST:
        connected = _count_followers(round_).get(name, "fewer")
        what = "a replica has disconnected"
        evidence = (
            f"the {'cluster' if is_cluster else 'server'} had "
            f"{pluralize(group.expected, 'replica')}, and now has {connected}"
        )
        why = "If the server fails now, there may be no replica to take over."
    else:
        what = "the backup has stopped"
        evidence = "the backup process is no longer connected to the server"
        why = "Jobs that are added now are not backed up."
    advice = (
        "check its log, and restart it if it has stopped",
        make_step("then check that it has reconnected", commands.redis(*listing)),
    )
    yield Diagnosis.create(
        id=name,
        severity=Severity.SERIOUS,
        title=what,
        summary=evidence,
        impact=why,
        steps=advice,
        since=group.missed_since,
    )
