"""Turns the errors in logs into diagnoses: one for each kind, causes before their symptoms."""

import re
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor import clients
from sturdis.health.doctor.diagnosis import (
    OTHER_ERRORS,
    RANKS,
    Diagnoses,
    Diagnosis,
    LoggedError,
    ranked,
)
from sturdis.health.doctor.judge.advice import possible
from sturdis.health.doctor.logs import evidence, kinds, owners, timeline
from sturdis.health.doctor.logs.confirm import COMPARISONS, Comparison, ServerNow
from sturdis.health.doctor.logs.kinds import CONNECTION, Kind
from sturdis.health.doctor.logs.lines import Tally
from sturdis.health.doctor.logs.scan import Scan
from sturdis.health.verify.checks.server_errors import FAILED_SNAPSHOT, REFUSALS
from sturdis.model import precautions, providers
from sturdis.model.commands import PLAIN, Commands
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity
from sturdis.text.invocation import sturdis
from sturdis.text.units import lasting, listed

EXCERPT_LINES = 100
"""A network error that names no service may be attributed to Redis if it occurs once per this
many lines: the user has probably cut the log down to that error."""

MAX_SIGNATURES_SHOWN = 5

EARLIER = "earlier, "
"""The prefix of the headline of an error that is over."""

EXAMINE = "{doctor}    examines the server and its queues"

ANY_SERVER = Commands(address="ADDRESS")
"""Commands with a placeholder address. The default target may not be the log's server."""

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
    "wrong_password": ("clients.denied WRONGPASS:",),
}
"""For each kind, the server's findings that report the same problem. Each is an id, optionally
followed by the first word of its evidence. Findings with the same headline match too."""

_OF_STALLS = ("jobs.stalling", "jobs.stalled", "jobs.moved")

IN_QUEUES: Mapping[str, tuple[str, ...]] = {
    "job_missing": ("jobs.displaced", "jobs.missing", "keys.evicted"),
    "job_state": _OF_STALLS,
    "lock_lost": _OF_STALLS,
    "moved": ("errors.rising",),
    "no_handler": ("jobs.aborted",),
    "sandbox": ("jobs.aborted",),
    "stalled": _OF_STALLS,
}
"""For each kind, the server's present findings for which it is only further evidence."""

_CURED_IN_CLIENTS_TOO = ("max_clients", "readonly")


def judge(
    name: str, scan: Scan, server: ServerNow | None = None, now: float | None = None
) -> Diagnoses:
    """Return the problems in logs, compared with the server and the current time if given."""
    table = kinds.load()
    assumed = {id_: tally for id_, tally in scan.unowned.items() if _is_likely_ours(tally, scan)}
    present = scan.certain | assumed
    comparisons = {id_: _compare(table[id_], tally, scan, server) for id_, tally in present.items()}
    current = [id_ for id_ in table if id_ in present and not comparisons[id_].is_over]
    diagnoses, notes = [], [f"lines read: {scan.lines:,}"]
    for kind in sorted(table.values(), key=lambda kind: bool(_causes(kind, current))):
        # An error that is over neither explains nor hides one that goes on.
        others = current if kind.id in current else [id_ for id_ in present if id_ not in current]
        if kind.id not in present or not _is_reported(kind, others, present):
            continue
        if kind.severity:
            tally = present[kind.id]
            diagnosis = _diagnosis(kind, tally, comparisons[kind.id], others, scan, server=server)
            diagnoses.append(_with_age(diagnosis, tally, now))
        elif kind.what:
            notes.append(kind.what)
    unseen = [*_unread(scan), *_unexplained(scan, assumed)]
    errors = [_logged_error(*group) for group in _most_frequent(scan.of_application)]
    return Diagnoses(name, ranked(diagnoses), tuple(unseen), tuple(notes), other_errors=errors)


def merged(of_log: Sequence[Diagnosis], of_server: Sequence[Diagnosis]) -> tuple[Diagnosis, ...]:
    """Return all findings. A problem in both lists keeps the server's id, with both evidences."""
    combined, only_logged, renamed = [*of_server], [], {}
    for logged in of_log:
        kind = logged.id.removeprefix("logs.")
        same = next((other for other in combined if _is_same(kind, logged, other)), None)
        if same is None:
            only_logged.append(logged)
            continue
        renamed[f"{logged.id};"] = f"{same.id};"
        why, do = same.why, same.do
        if kind in _CURED_IN_CLIENTS_TOO:
            do = f"{same.do}\n{logged.do}"
        elif kind == "wrong_password":  # only the log shows which client is refused
            why, do = logged.why, logged.do
        combined[combined.index(same)] = replace(
            same,
            severity=min(same.severity, logged.severity, key=RANKS.index),
            seen=f"{same.seen}\nin the log: {logged.seen.splitlines()[0]}",
            why=why,
            do=do,
            since=same.since or logged.since,
        )
    for old, new in renamed.items():  # "It may follow from …;"
        only_logged = [replace(logged, why=logged.why.replace(old, new)) for logged in only_logged]
    return ranked((*only_logged, *combined))


def _is_same(kind: str, of_log: Diagnosis, of_server: Diagnosis) -> bool:
    names = {of_server.id, f"{of_server.id} {of_server.seen.partition(' ')[0]}"}
    same = {*ON_SERVER.get(kind, ()), *(IN_QUEUES.get(kind, ()) if of_server.is_wrong_now else ())}
    return of_log.what == of_server.what or (not of_log.is_over and bool(names & same))


def _is_likely_ours(tally: Tally, scan: Scan) -> bool:
    """Return whether a network error that names no service is probably about Redis."""
    if _CLIENT_TROUBLE & scan.certain.keys():
        return True
    return not scan.has_others and tally.count * EXCERPT_LINES >= scan.lines


def _is_reported(kind: Kind, others: list[str], present: Mapping[str, Tally]) -> bool:
    if _expanded(kind.echoes).intersection(others):
        return False
    return not kind.only_with or any(other in present for other in kind.only_with)


def _causes(kind: Kind, current: list[str]) -> list[str]:
    return [id_ for id_ in current if id_ in _expanded(kind.follows)]


def _expanded(ids: Sequence[str]) -> set[str]:
    return {*ids, *(CONNECTION if "connection" in ids else ())}


def _compare(kind: Kind, tally: Tally, scan: Scan, server: ServerNow | None) -> Comparison:
    compare = COMPARISONS.get(kind.id)
    comparison = compare(server) if compare and server else None
    is_confirmed = comparison and not comparison.is_over and kind.id in ON_SERVER
    if not is_confirmed and (proof := timeline.proof_of_end(kind, tally, scan, server)):
        return Comparison(proof, is_over=True)
    if server and comparison and comparison.is_over and kind.id not in ("loading", "eviction"):
        time = tally.last.time
        if time and time.epoch and server.now - time.epoch < timeline.RETRY_SECONDS:
            return replace(comparison, is_over=False)  # usage may swing around its limit
    return comparison or Comparison("")


def _diagnosis(
    kind: Kind,
    tally: Tally,
    comparison: Comparison,
    others: list[str],
    scan: Scan,
    *,
    server: ServerNow | None,
) -> Diagnosis:
    """Return the finding for one kind; `others` are the kinds that may have caused it."""
    commands = server.commands if server else PLAIN
    facts = evidence.facts(tally, server, is_over=comparison.is_over)
    causes, deciding = evidence.likely_causes(kind, facts | {f"logs.{id_}" for id_ in others})
    refusal = _REFUSALS.get(kind.refusal)
    what = kind.what or (refusal.what if refusal else "")
    if refusal and not kind.do:
        do = refusal.do(commands)
    else:
        library = clients.Library(_client(tally, scan, server))
        no_step = "update n8n, or report the error there" if library.client == "n8n" else EXAMINE
        do = _filled(library.advice(causes, *library.steps(kind)) or no_step, commands)
    do = precautions.saving_first(comparison.do or do, commands if server else ANY_SERVER)
    why = f"{kind.why} {possible(cause.why for cause in causes)}".strip() if causes else kind.why
    earlier_kinds, is_assumed = _causes(kind, others), kind.id not in scan.certain
    if earlier_kinds:
        why = f"It may follow from logs.{earlier_kinds[0]}; cure that first. Otherwise: {why}"
    if is_assumed:
        why = f"These lines name no service. If they are about Redis: {why}"
    severity = kind.severity or Severity.MINOR
    if comparison.is_over:
        severity, what, do = Severity.MINOR, EARLIER + what, f"if it happens again:\n{do}"
    elif severity is Severity.CRITICAL and (earlier_kinds or is_assumed):
        severity = Severity.SERIOUS
    quotes = [_quoted(tally, scan)] if tally.examples else []
    if kind.id == "thrown":
        quotes += _signature_lines(scan.of_bullmq, scan)
    first_time = tally.first.time
    return Diagnosis(
        f"logs.{kind.id}",
        severity,
        what,
        "\n".join(filter(None, (*quotes, comparison.seen, "; ".join(deciding)))),
        why,
        do,
        since=first_time.epoch if first_time else None,
        now=False if kind.is_risk else None,
        is_over=comparison.is_over,
    )


def _with_age(diagnosis: Diagnosis, tally: Tally, now: float | None) -> Diagnosis:
    age = None if now is None else timeline.least_age(tally.last, now)
    if age is None or age < timeline.QUIET_SECONDS:
        return diagnosis
    doubt = "; nothing shows whether it is over" if diagnosis.is_wrong_now else ""
    return replace(
        diagnosis, seen=f"{diagnosis.seen}\nlast logged at least {lasting(age)} ago{doubt}"
    )


def _client(tally: Tally, scan: Scan, server: ServerNow | None) -> str:
    """Return the client that logged an error: by the error, else its process, else the workers."""
    line = tally.last
    of_error = clients.named_in(owners.record(line.before + line.after, line.following))
    for message, _value in tally.examples:
        if message.origin == "messages":
            of_error |= clients.named_in(f"{message.source.split()[0]}/".encode())
    of_workers = set(server.clients) if server else set()
    return clients.choose(of_error, scan.clients.get(line.process, set()), of_workers)


def _filled(do: str, commands: Commands) -> str:
    """Replace the placeholders in advice. Other braces, as in JavaScript, stay."""
    advice = {
        "acl_log": commands.redis("acl", "log"),
        "bgsave": commands.redis("bgsave"),
        "check": commands.sturdis("queues check"),
        "clean": commands.sturdis("queues clean"),
        "doctor": commands.sturdis("doctor"),
        "free_memory": commands.sturdis("doctor", "--free-memory"),
        "acl_users": commands.redis("acl", "users"),
        "no_timeout": commands.redis("config", "set", "timeout", "0"),
        "replication": commands.redis("info", "replication"),
        "may_empty": precautions.MAY_EMPTY,
        "raise_quota": providers.RAISE_QUOTA,
        "restore_first": precautions.RESTORE_FIRST,
        "sturdis": sturdis(),
        "verify": commands.sturdis("verify"),
    }
    return re.sub(r"\{(\w+)\}", lambda name: advice.get(name[1], name[0]), do)


def _quoted(tally: Tally, scan: Scan) -> str:
    examples = dict.fromkeys(f'"{message.shown(value)}"' for message, value in tally.examples)
    return f"{', '.join(examples)}: {tally.occurrences(with_names=scan.has_several_logs)}"


def _most_frequent(tallies: Mapping[str, Tally]) -> list[tuple[str, Tally]]:
    groups = [(signature, tally) for signature, tally in tallies.items() if signature]
    return sorted(groups, key=lambda group: -group[1].count)[:MAX_SIGNATURES_SHOWN]


def _signature_lines(tallies: Mapping[str, Tally], scan: Scan) -> Iterator[str]:
    remaining = sum(tally.count for tally in tallies.values())
    for signature, tally in _most_frequent(tallies):
        remaining -= tally.count
        yield f'"{signature}": {tally.occurrences(with_names=scan.has_several_logs)}'
    if remaining:
        ungrouped = f", of which {tallies[''].count:,} were not grouped" if "" in tallies else ""
        yield f"and {remaining:,} more{ungrouped}"


def _logged_error(signature: str, tally: Tally) -> LoggedError:
    first, last = (line.position(with_name=True) for line in (tally.first, tally.last))
    return LoggedError(signature, tally.count, first, last)


def _unread(scan: Scan) -> Iterator[Unseen]:
    if not scan.lines:
        reason = "the log is empty; `docker logs` writes errors to stderr, so add 2>&1 before the |"
        yield Unseen(reason, ("logs.empty",))
    if names := [log.name for log in scan.logs if log.has_binary]:
        reason = f"all or part of {listed(names, 3)} is not text; unpack it, or export it as text"
        yield Unseen(reason, ("logs.binary",))
    if names := [log.name for log in scan.logs if log.is_unconverted]:
        reason = (
            f"{listed(names, 3)} is too large or malformed to be sorted into entries, so errors "
            "and times may be missing; export a shorter period"
        )
        yield Unseen(reason, ("logs.export",))


def _unexplained(scan: Scan, assumed: Mapping[str, Tally]) -> Iterator[Unseen]:
    for gist, tally in scan.unknown.items():
        what = f'an unknown Redis error, "{gist}"' if gist else "other unknown Redis errors"
        occurrences = tally.occurrences(with_names=scan.has_several_logs)
        yield Unseen(f"{what}: {occurrences}", ("logs.unknown",))
    for id_, tally in scan.unowned.items():
        if id_ not in assumed:
            yield Unseen(f"an error that names no service: {_quoted(tally, scan)}", (OTHER_ERRORS,))
    if scan.of_application:
        heading = "the log has errors that are not about Redis, as far as their lines show"
        lines = _signature_lines(scan.of_application, scan)
        yield Unseen("\n".join((heading, *lines)), (OTHER_ERRORS,))
