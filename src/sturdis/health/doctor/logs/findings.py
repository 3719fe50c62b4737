"""Turns the errors in logs into diagnoses: one for each kind, causes before their symptoms."""

import re
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor import clients
from sturdis.health.doctor.diagnosis import (
    OTHER_ERRORS,
    UNKNOWN_ERRORS,
    Diagnoses,
    Diagnosis,
    LoggedError,
    Moment,
    ranked,
)
from sturdis.health.doctor.logs import error_attribution, evidence, kinds, restarts, timeline
from sturdis.health.doctor.logs.confirm import COMPARISONS, Comparison, ServerNow
from sturdis.health.doctor.logs.kinds import CONNECTION, Kind
from sturdis.health.doctor.logs.lines import Tally
from sturdis.health.doctor.logs.merging import ON_SERVER
from sturdis.health.doctor.logs.scan import Scan
from sturdis.health.doctor.rules.advice import sentences, steps
from sturdis.health.verify.checks.server_errors import FAILED_SNAPSHOT, REFUSALS
from sturdis.model import precautions, providers
from sturdis.model.commands import PLAIN, Commands
from sturdis.model.facts import Unseen
from sturdis.model.report import Severity
from sturdis.text.invocation import sturdis
from sturdis.text.units import counted, lasting, listed

EXCERPT_LINES = 100
"""A network error that names no service may be attributed to Redis if it occurs once per this
many lines: the user has probably cut the log down to that error."""

MAX_SIGNATURES_SHOWN = 5

EARLIER = "earlier, "
"""Headline prefix for errors that are no longer occurring."""

IF_AGAIN = "nothing is needed now. The steps below apply if the error returns"

UNATTRIBUTED = "These lines do not mention a service, so they may not be about Redis."

MAY_FOLLOW = "This may only be a result of another error in the log, so fix that error first."

EXAMINE = "check the server and its queues:\n  {doctor}"

ANY_SERVER = Commands(address="ADDRESS")
"""Commands with a placeholder address. The default target may not be the log's server."""

_CLIENT_TROUBLE = frozenset({*CONNECTION, "gave_up", "offline", "closed", "command_timeout"})

_COUNTED = {
    restarts.OF_SERVER: "start without a shutdown",
    restarts.OF_PROCESS: "crash of a process",
}
"""Labels for the error kinds that have no log message to quote."""

ZONE_STEP, ZONE_TOLERANCE = 900, 5
"""Time zones differ by multiples of `ZONE_STEP` seconds."""

_REFUSALS = {**REFUSALS, "MISCONF RDB": FAILED_SNAPSHOT}


def judge(
    name: str, scan: Scan, server: ServerNow | None = None, now: float | None = None
) -> Diagnoses:
    """Return the problems in logs, compared with the server and the current time if given."""
    table = kinds.load()
    assumed = {
        id_: occurrences
        for id_, occurrences in scan.unowned.items()
        if _is_likely_ours(occurrences, scan)
    }
    present = scan.certain | assumed
    comparisons = {
        id_: _compare(table[id_], occurrences, scan, server) for id_, occurrences in present.items()
    }
    current = [id_ for id_ in table if id_ in present and not comparisons[id_].is_over]
    diagnoses, notes = [], [f"read {counted(scan.lines, 'line')} of logs"]
    moments: list[Moment] = []
    for kind in sorted(table.values(), key=lambda kind: bool(_causes(kind, current))):
        # A resolved error must not explain or suppress an ongoing error.
        other_kinds = (
            current if kind.id in current else [id_ for id_ in present if id_ not in current]
        )
        if kind.id not in present or not _is_reported(kind, other_kinds, present):
            continue
        if kind.severity:
            occurrences = present[kind.id]
            diagnosis = _diagnosis(
                kind,
                occurrences,
                comparison=comparisons[kind.id],
                other_kinds=other_kinds,
                scan=scan,
                server=server,
            )
            diagnoses.append(_with_age(diagnosis, occurrences, now))
            moments += _moments(_message(kind, occurrences), occurrences, server)
        elif kind.what:
            notes.append(kind.what)
    unavailable = [*_unread(scan), *_unexplained(scan, assumed)]
    errors = [_logged_error(*group) for group in _most_frequent(scan.of_application)]
    for signature, occurrences in (
        *_most_frequent(scan.of_application),
        *_most_frequent(scan.unknown),
    ):
        moments += _moments(f'"{signature}"', occurrences, None)
    return Diagnoses(
        name,
        ranked(diagnoses),
        tuple(unavailable),
        tuple(notes),
        other_errors=errors,
        timeline=moments,
        examined_at=now,
        has_logs=True,
    )


def _message(kind: Kind, occurrences: Tally) -> str:
    """Return a short label for an error, using its first message if it has any."""
    for message, value in occurrences.examples:
        return f'"{message.render(value)}"'
    return _COUNTED.get(kind.id, "error thrown by BullMQ")


def _moments(error: str, occurrences: Tally, server: ServerNow | None) -> Iterator[Moment]:
    """Yield an error's first and last occurrence, if their times can be converted to UTC."""
    first, last = occurrences.first.time, occurrences.last.time
    if not (first and last):
        return
    start, end = first.epoch, last.epoch
    if end is None and server and server.uptime is not None and len(last.readings) == 1:
        # Server logs have no time zone, but it can be inferred from the uptime if this line records
        # the most recent startup.
        started, span = server.now - server.uptime, last.seconds_since(first) or 0
        offset = (started - last.readings[0] + ZONE_TOLERANCE) % ZONE_STEP
        if error == _COUNTED[restarts.OF_SERVER] and offset <= 2 * ZONE_TOLERANCE:
            start, end = started - span, started
    if start is None or end is None:
        return
    log = occurrences.last.log.name
    if occurrences.count > 1:
        yield Moment(start, f"first {error} in {log} ({occurrences.count:,} in total)")
    yield Moment(end, f"{'last ' * (occurrences.count > 1)}{error} in {log}")


def _is_likely_ours(occurrences: Tally, scan: Scan) -> bool:
    """Return whether a network error that names no service is probably about Redis."""
    if _CLIENT_TROUBLE & scan.certain.keys():
        return True
    return not scan.has_others and occurrences.count * EXCERPT_LINES >= scan.lines


def _is_reported(kind: Kind, other_kinds: list[str], present: Mapping[str, Tally]) -> bool:
    if _expanded(kind.echoes).intersection(other_kinds):
        return False
    return not kind.only_with or any(other in present for other in kind.only_with)


def _causes(kind: Kind, current: list[str]) -> list[str]:
    is_outage = kind.id in timeline.OUTAGES or kind.id == "reset"
    causes = _expanded(kind.follows) | ({restarts.OF_SERVER} if is_outage else set())
    return [id_ for id_ in current if id_ in causes]


def _expanded(ids: Sequence[str]) -> set[str]:
    return {*ids, *(CONNECTION if "connection" in ids else ())}


def _compare(kind: Kind, occurrences: Tally, scan: Scan, server: ServerNow | None) -> Comparison:
    compare = COMPARISONS.get(kind.id)
    comparison = compare(server) if compare and server else None
    is_confirmed = comparison and not comparison.is_over and kind.id in ON_SERVER
    if not is_confirmed and (
        recovery_evidence := timeline.proof_of_end(kind, occurrences, scan, server)
    ):
        return Comparison(recovery_evidence, is_over=True)
    if server and comparison and comparison.is_over and kind.id not in ("loading", "eviction"):
        time = occurrences.last.time
        if time and time.epoch and server.now - time.epoch < timeline.RETRY_SECONDS:
            return replace(comparison, is_over=False)  # usage may swing around its limit
    return comparison or Comparison("")


def _diagnosis(
    kind: Kind,
    occurrences: Tally,
    comparison: Comparison,
    other_kinds: list[str],
    scan: Scan,
    *,
    server: ServerNow | None,
) -> Diagnosis:
    """Return the finding for one kind; `other_kinds` are the kinds that may have caused it."""
    commands = server.commands if server else PLAIN
    facts = evidence.facts(occurrences, server, is_over=comparison.is_over)
    facts |= {f"logs.{id_}" for id_ in other_kinds}
    causes, deciding_facts = evidence.likely_causes(kind, facts)
    refusal = _REFUSALS.get(kind.refusal)
    what = kind.what or (refusal.what if refusal else "")
    if refusal and not kind.do:
        advice_text = refusal.do(commands)
    else:
        library = clients.Library(_client(occurrences, scan, server))
        fallback_advice = (
            "update n8n, or report the error there" if library.client == "n8n" else EXAMINE
        )
        if kind.id in _COUNTED:  # the general step identifies the cause, so list it first
            advice = steps(*library.steps(kind, *causes))
        else:
            advice = library.format_advice(causes, *library.steps(kind))
        advice_text = _filled(advice or fallback_advice, commands)
    advice_text = precautions.saving_first(
        comparison.do or advice_text, commands if server else ANY_SERVER
    )
    earlier_kinds, is_assumed = _causes(kind, other_kinds), kind.id not in scan.certain
    why = steps(
        UNATTRIBUTED if is_assumed else "",
        MAY_FOLLOW if earlier_kinds else "",
        kind.why,
        evidence.explanation(causes, facts),
    )
    severity = kind.severity or Severity.MINOR
    if comparison.is_over:
        severity, what, advice_text = Severity.MINOR, EARLIER + what, steps(IF_AGAIN, advice_text)
    elif severity is Severity.CRITICAL and (earlier_kinds or is_assumed):
        severity = Severity.SERIOUS
    quotes = [_quoted(occurrences, scan)] if occurrences.examples else []
    if kind.id in _COUNTED:
        quotes = [
            f"{_COUNTED[kind.id]}: {occurrences.format_summary(with_names=scan.has_several_logs)}"
        ]
    if kind.id == "thrown":
        quotes += _signature_lines(scan.of_bullmq, scan)
    first_time = occurrences.first.time
    during_restarts = _causes(kind, [restarts.OF_SERVER] * (restarts.OF_SERVER in scan.certain))
    return Diagnosis(
        id=f"logs.{kind.id}",
        severity=severity,
        what=what,
        seen="\n".join(filter(None, (*quotes, comparison.seen, sentences(*deciding_facts)))),
        why=why,
        do=advice_text,
        since=first_time.epoch if first_time else None,
        now=False if kind.is_risk else None,
        is_over=comparison.is_over,
        caused_by=next((f"logs.{id_}" for id_ in (*earlier_kinds, *during_restarts)), ""),
    )


def _with_age(diagnosis: Diagnosis, occurrences: Tally, now: float | None) -> Diagnosis:
    age = None if now is None else timeline.least_age(occurrences.last, now)
    if age is None or age < timeline.QUIET_SECONDS:
        return diagnosis
    caveat = ", and nothing shows whether it is over" if diagnosis.is_active_problem else ""
    return replace(
        diagnosis, seen=f"{diagnosis.seen}\nlast logged at least {lasting(age)} ago{caveat}"
    )


def _client(occurrences: Tally, scan: Scan, server: ServerNow | None) -> str:
    """Detect which client library logged an error.

    The error text is checked first, then the process's other lines, then the connected workers.
    """
    line = occurrences.last
    error_clients = clients.named_in(
        error_attribution.record(line.before + line.after, line.following)
    )
    for message, _value in occurrences.examples:
        if message.origin == "messages":
            error_clients |= clients.named_in(f"{message.source.split()[0]}/".encode())
    worker_clients = set(server.clients) if server else set()
    return clients.choose(error_clients, scan.clients.get(line.process, set()), worker_clients)


def _filled(advice_text: str, commands: Commands) -> str:
    """Fill in the placeholders in advice, leaving other braces (such as JavaScript) intact."""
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
    return re.sub(r"\{(\w+)\}", lambda name: advice.get(name[1], name[0]), advice_text)


def _quoted(occurrences: Tally, scan: Scan) -> str:
    examples = dict.fromkeys(
        f'"{message.render(value)}"' for message, value in occurrences.examples
    )
    return f"{', '.join(examples)}: {occurrences.format_summary(with_names=scan.has_several_logs)}"


def _most_frequent(tallies: Mapping[str, Tally]) -> list[tuple[str, Tally]]:
    groups = [(signature, occurrences) for signature, occurrences in tallies.items() if signature]
    return sorted(groups, key=lambda group: -group[1].count)[:MAX_SIGNATURES_SHOWN]


def _signature_lines(tallies: Mapping[str, Tally], scan: Scan) -> Iterator[str]:
    remaining = sum(occurrences.count for occurrences in tallies.values())
    for signature, occurrences in _most_frequent(tallies):
        remaining -= occurrences.count
        yield f'"{signature}": {occurrences.format_summary(with_names=scan.has_several_logs)}'
    if remaining:
        ungrouped = f", of which {tallies[''].count:,} were not grouped" if "" in tallies else ""
        yield f"and {remaining:,} more{ungrouped}"


def _logged_error(signature: str, occurrences: Tally) -> LoggedError:
    first, last = (line.position(with_name=True) for line in (occurrences.first, occurrences.last))
    return LoggedError(signature, occurrences.count, first, last)


def _unread(scan: Scan) -> Iterator[Unseen]:
    if not scan.lines:
        reason = "the log is empty. `docker logs` writes errors to stderr, so add 2>&1 before the |"
        yield Unseen(reason, ("logs.empty",))
    if names := [log.name for log in scan.logs if log.has_binary]:
        reason = f"all or part of {listed(names, 3)} is not text. Unpack it, or export it as text"
        yield Unseen(reason, ("logs.binary",))
    if names := [log.name for log in scan.logs if log.is_unconverted]:
        reason = (
            f"{listed(names, 3)} is too large or malformed to be split into entries, so errors "
            "and times may be missing. Export a shorter period"
        )
        yield Unseen(reason, ("logs.export",))


def _unexplained(scan: Scan, assumed: Mapping[str, Tally]) -> Iterator[Unseen]:
    for summary, stats in scan.unknown.items():
        what = f'an unknown Redis error, "{summary}"' if summary else "other unknown Redis errors"
        occurrences = stats.format_summary(with_names=scan.has_several_logs)
        yield Unseen(f"{what}: {occurrences}", (UNKNOWN_ERRORS,))
    if scan.of_server:
        heading = "the server repeatedly logged errors that Sturdis does not know"
        lines = _signature_lines(scan.of_server, scan)
        yield Unseen("\n".join((heading, *lines)), (UNKNOWN_ERRORS,))
    for id_, stats in scan.unowned.items():
        if id_ not in assumed:
            reason = f"an error that does not mention a service, {_quoted(stats, scan)}"
            yield Unseen(reason, (OTHER_ERRORS,))
    if scan.of_application:
        heading = "the log has errors that do not seem to be about Redis"
        lines = _signature_lines(scan.of_application, scan)
        yield Unseen("\n".join((heading, *lines)), (OTHER_ERRORS,))
