"""Finds what earlier rounds could see, or saw connected to the server, and this round does not."""

from collections.abc import Iterator, Mapping

from msgspec import Struct

from sturdis import replies
from sturdis.commands import Commands
from sturdis.doctor.diagnosis import Diagnosis, ids_of
from sturdis.doctor.judge.refusals import STOPS_WRITES
from sturdis.ignore import UNSEEN
from sturdis.report import Severity
from sturdis.units import counted
from sturdis.watch.rounds import UNREACHABLE, Round

SUBJECTS = {
    "activity": "the server's activity",
    "archive": "the backup",
    "clients.list": "the workers",
    "cluster": "the objects in Kubernetes",
    "masters": "a master of the cluster",
    "node": "the server's node",
    "pod": "the server's pod",
    "queues": "the queues",
    "queues.events": "the events of jobs",
}
"""By the id under which doctor says that it could not see them."""

CHECKS = "checks"
"""Stands for all checks of the server that used to pass."""

HIDE_MUCH = STOPS_WRITES | {"clients", "quota"}
"""Findings of a server that refuses commands. What they hide is no second incident."""

REPLICA_LOST, ARCHIVER_LOST = "replica.lost", "archiver.lost"

STEADY_ROUNDS = 3
"""Rounds in a row after which a follower of the server is expected to stay."""

MISSED_SECONDS = 86_400
"""Time after which a follower is taken to have been removed on purpose."""


class Followers(Struct, frozen=True):
    """The replicas or the archivers of a server."""

    expected: int = 0
    rounds_above: int = 0
    """Rounds in a row that saw more."""
    missed_since: float | None = None


class Sight(Struct, frozen=True):
    """What the rounds so far have seen."""

    visible: frozenset[str] = frozenset()
    """The ids of the subjects that were seen and of the checks that passed, in any round."""
    lost: frozenset[str] = frozenset()
    """The ids of the findings of the last round that reached the server."""
    followers: Mapping[str, Followers] = {}


class Comparison(Struct, frozen=True):
    """A round's sight beside that of the earlier ones."""

    sight: Sight
    findings: list[Diagnosis] = []
    lapsed: frozenset[tuple[str, str]] = frozenset()
    """As in `Round`."""


def compare(before: Sight, seen: Round, commands: Commands, *, has_store: bool) -> Comparison:
    """Return what a round has lost sight of; `has_store`: doctor reads the backup itself."""
    diagnoses = seen.diagnoses
    reported = {finding.id for finding in (*diagnoses.found, *diagnoses.accepted)}
    if UNREACHABLE in reported:
        return Comparison(before)
    followers = _followers(before.followers, seen)
    # A backup that was named is meant to be seen, also by a watcher that never has.
    expected = before.visible | {"archive"} if has_store else before.visible
    findings = [*_hidden(expected, seen, commands, reported)]
    # Doctor knows more about a replica under sentinels, and about a backup whose store it reads.
    if not any(master.has_sentinels for master in seen.masters):
        findings += _missed(REPLICA_LOST, followers, seen, commands)
    if not has_store:
        findings += _missed(ARCHIVER_LOST, followers, seen, commands)
    if any(
        cause.severity is Severity.CRITICAL and cause.id in HIDE_MUCH for cause in diagnoses.found
    ):
        findings = [finding for finding in findings if finding.id in before.lost]
    visible = before.visible | {check.check for check in diagnoses.passed}
    if seen.masters:
        unseen = (*diagnoses.unseen, *diagnoses.accepted_unseen)
        visible |= SUBJECTS.keys() - {name for reason in unseen for name in reason.ids}
    lapsed = frozenset(
        (name, "")
        for name, group in followers.items()
        if group.missed_since and seen.at - group.missed_since > MISSED_SECONDS
    )
    followers |= {name: Followers() for name, _place in lapsed}
    findings = [finding for finding in findings if (finding.id, "") not in lapsed]
    sight = Sight(visible, frozenset(finding.id for finding in findings), followers)
    return Comparison(sight, findings, lapsed)


def _hidden(
    visible: frozenset[str], seen: Round, commands: Commands, reported: set[str]
) -> Iterator[Diagnosis]:
    reasons: dict[str, str] = {}
    for unseen in seen.diagnoses.unseen:
        for name in visible.intersection(ids_of(unseen)) - reported:
            reasons.setdefault(name if name in SUBJECTS else CHECKS, unseen.reason)
    for name, reason in sorted(reasons.items()):
        if name == CHECKS and reason in (reasons[other] for other in reasons.keys() - {CHECKS}):
            continue
        yield Diagnosis(
            f"{UNSEEN}{name}",
            Severity.SERIOUS,
            f"{SUBJECTS.get(name, 'some facts of the server')} cannot be seen",
            reason,
            "Whatever goes wrong there is not noticed.",
            "check the watcher's keys, passwords and permissions\n"
            f"{commands.sturdis('doctor')}    shows whether it is visible from your machine",
        )


def _connected(seen: Round) -> dict[str, int]:
    """Return the followers of each kind; nothing unless the target is one master that was read."""
    if len(seen.masters) != 1:
        return {}
    info = seen.masters[0].after
    if info.get("role") != "master" or "connected_slaves" not in info:
        return {}
    archivers = len(replies.archivers(info))
    replicas = replies.number(info, "connected_slaves") - archivers
    return {REPLICA_LOST: replicas, ARCHIVER_LOST: min(archivers, 1)}


def _followers(before: Mapping[str, Followers], seen: Round) -> dict[str, Followers]:
    after = dict(before)
    for name, count in _connected(seen).items():
        group = before.get(name, Followers())
        if count < group.expected:
            after[name] = Followers(group.expected, missed_since=group.missed_since or seen.at)
        elif count > group.expected and group.rounds_above + 1 < STEADY_ROUNDS:
            after[name] = Followers(group.expected, group.rounds_above + 1)
        else:
            after[name] = Followers(count)
    return after


def _missed(
    name: str, followers: Mapping[str, Followers], seen: Round, commands: Commands
) -> Iterator[Diagnosis]:
    group = followers.get(name, Followers())
    if group.missed_since is None:
        return
    if name == REPLICA_LOST:
        connected = _connected(seen).get(name, "fewer")
        what = "a replica is gone"
        evidence = f"the server had {counted(group.expected, 'replica')}, and now has {connected}"
        why = "If the server fails now, there may be nothing to take its place."
    else:
        what = "the backup has stopped"
        evidence = "an archiver used to follow the server, and now none does"
        why = "Jobs that are added now are in no backup."
    do = f"read its log\n{commands.redis('info', 'replication')}    shows when it is back"
    yield Diagnosis(name, Severity.SERIOUS, what, evidence, why, do, since=group.missed_since)
