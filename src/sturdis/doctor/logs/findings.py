"""Turns what a log holds into diagnoses: one for each kind, causes before their symptoms."""

import re
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis import precautions, providers
from sturdis.commands import PLAIN, Commands
from sturdis.doctor.diagnosis import RANKS, Diagnoses, Diagnosis, ranked
from sturdis.doctor.judge import refusals
from sturdis.doctor.logs import kinds
from sturdis.doctor.logs.confirm import COMPARISONS, Comparison, ServerNow
from sturdis.doctor.logs.kinds import CONNECTION, Kind
from sturdis.doctor.logs.scan import Scan, Tally
from sturdis.facts import Unseen
from sturdis.invocation import sturdis
from sturdis.report import Severity
from sturdis.verify.checks.server_errors import FAILED_SNAPSHOT, REFUSALS

EXCERPT_LINES = 100
"""A log with an error in each so many lines is about that error, as a pasted excerpt is."""

EARLIER = "earlier, "
"""Begins the title of a problem whose cause is gone."""

ANY_SERVER = Commands(address="ADDRESS")
"""Without a target, an export might save the jobs of another server than that of the log."""

_CLIENT_TROUBLE = frozenset({*CONNECTION, "gave_up", "offline", "closed", "command_timeout"})

_REFUSALS = {**REFUSALS, "MISCONF RDB": FAILED_SNAPSHOT}

ON_SERVER: Mapping[str, tuple[str, ...]] = {
    "aof_failed": ("persistence.write",),
    "busy": ("ping BUSY",),
    "clusterdown": ("slots.served",),
    "eviction": ("memory.policy",),
    "loading": ("ping LOADING",),
    "masterdown": ("role",),
    "max_clients": ("clients",),
    "noreplicas": ("replicas",),
    "oom": ("memory.used",),
    "overcommit": ("memory.overcommit",),
    "quota": ("quota",),
    "readonly": ("role",),
    "save_failed": ("persistence.snapshots", "ping MISCONF:"),
    "slow_disk": ("persistence.fsync", "disk.slow"),
    "snapshot_failed": ("persistence.snapshots",),
}
"""By kind, the findings of the server that are the same problem: an id, or `ping` and the first
word of its evidence. So is any finding that has the same title."""

_CURED_IN_CLIENTS_TOO = ("max_clients", "readonly")


def judge(name: str, found: Scan, server: ServerNow | None = None) -> Diagnoses:
    """Return the problems that a log shows, compared with the server if there is one."""
    table = kinds.load()
    assumed = {id_: tally for id_, tally in found.unowned.items() if _is_likely_ours(tally, found)}
    present = found.certain | assumed
    comparisons = {
        id_: _compare(table[id_], tally, found, server) for id_, tally in present.items()
    }
    current = [id_ for id_ in table if id_ in present and not comparisons[id_].is_over]
    reported = [one for one in table.values() if one.id in present and _is_reported(one, present)]
    reported.sort(key=lambda kind: bool(_causes(kind, current)))
    commands = server.commands if server else PLAIN
    diagnoses = [
        _diagnosis(
            kind, present[kind.id], comparisons[kind.id], _causes(kind, current), commands,
            is_assumed=kind.id in assumed,
        )
        for kind in reported
        if kind.severity
    ]  # fmt: skip
    notes = [f"lines read: {found.lines:,}"]
    notes += [kind.what for kind in reported if kind.what and not kind.severity]
    if found.has_others and not diagnoses:
        notes.append("errors of the network that seem to be of other services were left out")
    for id_, tally in found.unowned.items():
        if id_ not in assumed:
            notes.append(f"not counted, as the log names no service: {_evidence(tally)}")
    return Diagnoses(name, ranked(diagnoses), tuple(_unseen(found)), tuple(notes))


def merged(of_log: Sequence[Diagnosis], of_server: Sequence[Diagnosis]) -> tuple[Diagnosis, ...]:
    """Return both, each problem once: as the server shows it, with the evidence of the log."""
    found, rest, renamed = [*of_server], [], {}
    for one in of_log:
        kind = one.id.removeprefix("logs.")
        at = next((at for at, other in enumerate(found) if _is_same(kind, one, other)), None)
        if at is None:
            rest.append(one)
            continue
        same = found[at]
        renamed[f"{one.id};"] = f"{same.id};"
        found[at] = replace(
            same,
            severity=min(same.severity, one.severity, key=RANKS.index),
            seen=f"{same.seen}\nin the log: {one.seen.splitlines()[0]}",
            do=f"{same.do}\n{one.do}" if kind in _CURED_IN_CLIENTS_TOO else same.do,
            since=same.since or one.since,
        )
    for old, new in renamed.items():  # "It may follow from …;"
        rest = [replace(one, why=one.why.replace(old, new)) for one in rest]
    return ranked((*rest, *found))


def _is_same(kind: str, of_log: Diagnosis, of_server: Diagnosis) -> bool:
    names = {of_server.id, f"{of_server.id} {of_server.seen.partition(' ')[0]}"}
    is_current = not of_log.what.startswith(EARLIER)
    return of_log.what == of_server.what or (
        is_current and bool(names & {*ON_SERVER.get(kind, ())})
    )


def _is_likely_ours(tally: Tally, found: Scan) -> bool:
    """BullMQ prints errors of the network without a word of Redis, but so does every library."""
    if _CLIENT_TROUBLE & found.certain.keys():
        return True
    return not found.has_others and tally.count * EXCERPT_LINES >= found.lines


def _is_reported(kind: Kind, present: Mapping[str, Tally]) -> bool:
    if _expanded(kind.echoes) & present.keys():
        return False
    return not kind.only_with or any(other in present for other in kind.only_with)


def _causes(kind: Kind, current: list[str]) -> list[str]:
    return [id_ for id_ in current if id_ in _expanded(kind.follows)]


def _expanded(ids: Sequence[str]) -> set[str]:
    return {*ids, *(CONNECTION if "connection" in ids else ())}


def _compare(kind: Kind, tally: Tally, found: Scan, server: ServerNow | None) -> Comparison:
    ready = found.certain.get("ready")
    if kind.at_start and ready and ready.last.number > tally.last.number:
        return Comparison(
            f"a server started after that, in line {ready.last.number:,}", is_over=True
        )
    compare = COMPARISONS.get(kind.id)
    return (compare(server) if compare and server else None) or Comparison("")


def _diagnosis(
    kind: Kind,
    tally: Tally,
    comparison: Comparison,
    causes: list[str],
    commands: Commands,
    *,
    is_assumed: bool,
) -> Diagnosis:
    refusal = _REFUSALS.get(kind.refusal)
    what = kind.what or (refusal.what if refusal else "")
    do = _filled(kind.do, commands) or (refusal.do(commands) if refusal else "")
    why = comparison.why or kind.why
    if causes:
        why = f"It may follow from logs.{causes[0]}; cure that first. Otherwise: {why}"
    if is_assumed:
        why = f"These lines name no service. If they are about Redis: {why}"
    severity = kind.severity or Severity.MINOR
    if severity is Severity.CRITICAL and (causes or is_assumed or comparison.is_over):
        severity = Severity.SERIOUS
    times = [time.epoch for time in (tally.first.time, tally.last.time) if time and time.epoch]
    return Diagnosis(
        f"logs.{kind.id}",
        severity,
        EARLIER + what if comparison.is_over else what,
        "\n".join(filter(None, (_evidence(tally), comparison.seen))),
        why,
        precautions.saving_first(
            comparison.do or do, ANY_SERVER if commands is PLAIN else commands
        ),
        since=min(times, default=None),
        now=False if kind.is_risk or comparison.is_over else None,
    )


def _filled(do: str, commands: Commands) -> str:
    """Return a cure with its commands; other braces, as in JavaScript, stay."""
    advice = {
        "acl_log": commands.redis("acl", "log"),
        "bgsave": commands.redis("bgsave"),
        "check": commands.sturdis("queues check"),
        "clean": commands.sturdis("queues clean"),
        "doctor": commands.sturdis("doctor"),
        "free_memory": commands.sturdis("doctor", "--free-memory"),
        "log_in": refusals.LOG_IN,
        "may_empty": precautions.MAY_EMPTY,
        "raise_quota": providers.RAISE_QUOTA,
        "restore_first": precautions.RESTORE_FIRST,
        "sturdis": sturdis(),
        "verify": commands.sturdis("verify"),
    }
    return re.sub(r"\{(\w+)\}", lambda name: advice.get(name[1], name[0]), do)


def _evidence(tally: Tally) -> str:
    examples = dict.fromkeys(f'"{message.shown(value)}"' for message, value in tally.examples)
    return f"{', '.join(examples)}: {_occurrences(tally)}"


def _occurrences(tally: Tally) -> str:
    """Return how often and when; the line numbers lead to what is not shown."""
    ends = [(line.time, line.number) for line in (tally.first, tally.last)]
    epochs = [time.epoch for time, _number in ends if time and time.epoch]
    if len(epochs) == len(ends) and epochs[0] > epochs[1]:  # consoles list the newest first
        ends.reverse()
    first, last = (f"at {time.text} (line {at})" if time else f"in line {at}" for time, at in ends)
    if tally.count == 1:
        return f"once, {first}"
    return f"{tally.count:,} times, first {first}, last {last}"


def _unseen(found: Scan) -> Iterator[Unseen]:
    if not found.lines:
        reason = "the log is empty; `docker logs` writes errors to stderr, so add 2>&1 before the |"
        yield Unseen(reason, ("logs.empty",))
    for gist, tally in found.unknown.items():
        what = f'an unknown Redis error, "{gist}"' if gist else "other unknown Redis errors"
        yield Unseen(f"{what}: {_occurrences(tally)}", ("logs.unknown",))
