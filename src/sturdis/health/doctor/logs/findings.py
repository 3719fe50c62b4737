"""Build one diagnosis per kind of logged error, listing causes before symptoms."""

import re
from collections.abc import Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor import clients
from sturdis.health.doctor.diagnosis import (
    OTHER_ERRORS_ID,
    UNKNOWN_ERRORS_ID,
    Diagnoses,
    Diagnosis,
    LoggedError,
    TimelineEntry,
    rank_diagnoses,
)
from sturdis.health.doctor.logs import error_attribution, evidence, kinds, restarts, timeline
from sturdis.health.doctor.logs.confirm import SERVER_CHECKS, CurrentServerState, ErrorConfirmation
from sturdis.health.doctor.logs.kinds import CONNECTION_ERROR_KINDS, LogErrorKind
from sturdis.health.doctor.logs.lines import ErrorOccurrences
from sturdis.health.doctor.logs.merging import find_server_cause
from sturdis.health.doctor.logs.scan import MAX_GROUPED_ERRORS, LogScan
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import join_sentences
from sturdis.health.verify.checks.server_errors import ADVICE_BY_ERROR, FAILED_SNAPSHOT_ADVICE
from sturdis.model import precautions, providers
from sturdis.model.causes import order_fixes
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.explanation import rank_causes
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, Step, Steps, collect_steps
from sturdis.text.invocation import sturdis
from sturdis.text.units import format_duration, format_list, pluralize

MAX_EXCERPT_LINES_PER_ERROR = 100
"""Maximum lines per error for a log to count as an excerpt. The user probably trimmed such a log to
the relevant error, so ambiguous network errors can be attributed to Redis."""

MAX_SIGNATURES_SHOWN = 5

RESOLVED_PREFIX = "earlier, "
"""Headline prefix for errors that are no longer occurring."""

RESOLVED_ADVICE = "nothing is needed now. The steps below apply if the error returns"

UNATTRIBUTED_NOTE = "These lines do not mention a service, so they may not be about Redis."

SECONDARY_ERROR_NOTE = (
    "This may only be a result of another error in the log, so fix that error first."
)

RUN_DOCTOR_ADVICE = "check the server and its queues:\n  {doctor}"

PLACEHOLDER_COMMANDS = Commands(address="ADDRESS")
"""Commands with a placeholder address, since the log might not be from the default server."""

_CLIENT_ERROR_KINDS = frozenset(
    {*CONNECTION_ERROR_KINDS, "gave_up", "offline", "closed", "command_timeout"}
)

_CRASH_LABELS = {
    restarts.SERVER_RESTART_KIND: "start without a shutdown",
    restarts.PROCESS_RESTART_KIND: "crash of a process",
}
"""Labels for the error kinds that have no log message to quote."""

# Time zones differ by multiples of `TZ_STEP_SECONDS` seconds.
TZ_STEP_SECONDS = 900
TZ_TOLERANCE_SECONDS = 5

_SERVER_ERRORS = {**ADVICE_BY_ERROR, "MISCONF RDB": FAILED_SNAPSHOT_ADVICE}


def diagnose_logs(
    name: str,
    scan: LogScan,
    server: CurrentServerState | None = None,
    now: float | None = None,
    *,
    server_findings: Sequence[Diagnosis] = (),
    commands: Commands | None = None,
    is_unreachable: bool = False,
) -> Diagnoses:
    """Diagnose logged errors, using the server state and current time if provided.

    `server_findings` and `commands` are available even if the server refused the connection.
    `is_unreachable` means that the user named a server, and it did not respond.
    """
    table = kinds.load_kinds()
    assumed = {
        id_: occurrences
        for id_, occurrences in scan.unowned.items()
        if _is_likely_redis_error(occurrences, scan)
    }
    present = scan.certain | assumed
    comparisons = {
        id_: _compare_with_server(table[id_], occurrences, scan, server)
        for id_, occurrences in present.items()
    }
    current = [id_ for id_ in table if id_ in present and not comparisons[id_].is_over]
    diagnoses = []
    notes = [f"read {pluralize(scan.lines, 'line')} of logs"]
    moments: list[TimelineEntry] = []
    for kind in sorted(table.values(), key=lambda kind: bool(_find_causing_kinds(kind, current))):
        # A resolved error must not explain or suppress an ongoing error.
        other_kinds = (
            current if kind.id in current else [id_ for id_ in present if id_ not in current]
        )
        if kind.id not in present or not _should_report(kind, other_kinds, present):
            continue
        if kind.severity:
            occurrences = present[kind.id]
            # The server's current state does not explain an error that ended long ago.
            age = timeline.get_min_age(occurrences.last, now) if now else None
            is_recent = kind.id in current and (age or 0) < timeline.QUIET_SECONDS
            diagnosis = _build_diagnosis(
                kind,
                occurrences,
                comparison=comparisons[kind.id],
                other_kinds=other_kinds,
                scan=scan,
                server=server,
                server_cause=find_server_cause(kind, server_findings) if is_recent else None,
                commands=server.commands if server else commands,
                is_unreachable=is_unreachable and kind.id in current,
            )
            diagnoses.append(_add_age_note(diagnosis, occurrences, now))
            moments += _iter_timeline_events(
                _get_error_label(kind, occurrences), occurrences, server
            )
        elif kind.what:
            notes.append(kind.what)
    unavailable = [*_report_unreadable_logs(scan), *_report_unknown_errors(scan, assumed)]
    errors = [_build_logged_error(*group) for group in _get_most_frequent(scan.of_application)]
    for signature, occurrences in (
        *_get_most_frequent(scan.of_application),
        *_get_most_frequent(scan.unknown),
    ):
        moments += _iter_timeline_events(f'"{signature}"', occurrences, None)
    return Diagnoses(
        name,
        rank_diagnoses(diagnoses),
        tuple(unavailable),
        tuple(notes),
        other_errors=errors,
        timeline=moments,
        examined_at=now,
        has_logs=True,
        commands=commands or DEFAULT_COMMANDS,
    ).with_findings(notes=[*_report_warnings(scan)])


def _report_warnings(scan: LogScan) -> Iterator[Note]:
    """Yield a note instead of a finding, because healthy applications log warnings too."""
    if scan.warnings:
        is_partial = scan.warning_lines >= MAX_GROUPED_ERRORS
        yield Note.create(
            "logged_warnings",
            summary="the log has repeated warnings",
            evidence=["there are too many to count them all" if is_partial else ""],
            listing=_format_signatures(scan.warnings, scan),
            is_urgent=True,
        )


def _get_error_label(kind: LogErrorKind, occurrences: ErrorOccurrences) -> str:
    """Return a short label for an error, using its first message if it has any."""
    for message, value in occurrences.examples:
        return f'"{message.render(value)}"'
    return _CRASH_LABELS.get(kind.id, "error thrown by BullMQ")


def _iter_timeline_events(
    error: str, occurrences: ErrorOccurrences, server: CurrentServerState | None
) -> Iterator[TimelineEntry]:
    """Yield an error's first and last occurrence, if their times can be converted to UTC."""
    first = occurrences.first.time
    last = occurrences.last.time
    if not (first and last):
        return
    start = first.epoch
    end = last.epoch
    if end is None and server and server.uptime is not None and len(last.readings) == 1:
        # Server logs have no time zone, but it can be inferred from the uptime if this line records
        # the most recent startup.
        started = server.now - server.uptime
        span = last.seconds_since(first) or 0
        offset = (started - last.readings[0] + TZ_TOLERANCE_SECONDS) % TZ_STEP_SECONDS
        if (
            error == _CRASH_LABELS[restarts.SERVER_RESTART_KIND]
            and offset <= 2 * TZ_TOLERANCE_SECONDS
        ):
            start = started - span
            end = started
    if start is None or end is None:
        return
    log = occurrences.last.log.name
    if occurrences.count > 1:
        yield TimelineEntry(start, f"first {error} in {log} ({occurrences.count:,} in total)")
    yield TimelineEntry(end, f"{'last ' if occurrences.count > 1 else ''}{error} in {log}")


def _is_likely_redis_error(occurrences: ErrorOccurrences, scan: LogScan) -> bool:
    """Return whether a network error with no service name probably involves Redis."""
    if _CLIENT_ERROR_KINDS & scan.certain.keys():
        return True
    return not scan.has_others and occurrences.count * MAX_EXCERPT_LINES_PER_ERROR >= scan.lines


def _should_report(
    kind: LogErrorKind, other_kinds: list[str], present: Mapping[str, ErrorOccurrences]
) -> bool:
    if kinds.expand_kind_ids(kind.echoes).intersection(other_kinds):
        return False
    return not kind.only_with or any(other in present for other in kind.only_with)


def _find_causing_kinds(kind: LogErrorKind, current: list[str]) -> list[str]:
    is_outage = kind.id in timeline.OUTAGE_KINDS or kind.id == "reset"
    causes = kinds.expand_kind_ids(kind.follows) | (
        {restarts.SERVER_RESTART_KIND} if is_outage else set()
    )
    return [id_ for id_ in current if id_ in causes]


def _compare_with_server(
    kind: LogErrorKind,
    occurrences: ErrorOccurrences,
    scan: LogScan,
    server: CurrentServerState | None,
) -> ErrorConfirmation:
    compare = SERVER_CHECKS.get(kind.id)
    comparison = compare(server) if compare and server else None
    is_confirmed = comparison and not comparison.is_over and (kind.same_as or kind.explains)
    if not is_confirmed and (
        recovery_evidence := timeline.find_recovery_evidence(kind, occurrences, scan, server)
    ):
        return ErrorConfirmation(recovery_evidence, is_over=True)
    if server and comparison and comparison.is_over and kind.id not in ("loading", "eviction"):
        time = occurrences.last.time
        if time and time.epoch and server.now - time.epoch < timeline.RETRY_SECONDS:
            return replace(comparison, is_over=False)  # usage can fluctuate around the limit
    return comparison or ErrorConfirmation("")


def _build_diagnosis(
    kind: LogErrorKind,
    occurrences: ErrorOccurrences,
    comparison: ErrorConfirmation,
    other_kinds: list[str],
    scan: LogScan,
    *,
    server: CurrentServerState | None,
    server_cause: Diagnosis | None,
    commands: Commands | None,
    is_unreachable: bool,
) -> Diagnosis:
    """Build the diagnosis for one error kind. `other_kinds` lists its possible causes."""
    facts = evidence.collect_facts(occurrences, server, is_over=comparison.is_over)
    facts |= {f"logs.{id_}" for id_ in other_kinds}
    if is_unreachable:
        facts.add(evidence.SERVER_UNREACHABLE)
    refusal = _SERVER_ERRORS.get(kind.refusal)
    title = kind.what or (refusal.what if refusal else "")
    library = clients.ClientLibrary(_detect_client(occurrences, scan, server))
    assessment = evidence.assess_error(kind, facts, library, then=library.steps(kind))
    deciding_facts = evidence.describe_deciding_facts(kind, assessment)
    steps = precautions.protect_steps(
        comparison.do
        or _suggest_steps(
            kind, assessment.steps, library, server_cause, commands or DEFAULT_COMMANDS
        ),
        commands or PLACEHOLDER_COMMANDS,
    )
    earlier_kinds = _find_causing_kinds(kind, other_kinds)
    is_assumed = kind.id not in scan.certain
    impact = (
        UNATTRIBUTED_NOTE if is_assumed else "",
        SECONDARY_ERROR_NOTE if earlier_kinds and not server_cause else "",
        kind.why,
    )
    severity = kind.severity or Severity.MINOR
    if comparison.is_over:
        severity = Severity.MINOR
        title = RESOLVED_PREFIX + title
        steps = collect_steps(
            RESOLVED_ADVICE, replace(steps[0], continues_previous=True), steps[1:]
        )
    elif severity is Severity.CRITICAL and (earlier_kinds or server_cause or is_assumed):
        severity = Severity.SERIOUS
    summary, *quotes = _quote_errors(kind, occurrences, scan)
    first_time = occurrences.first.time
    during_restarts = _find_causing_kinds(
        kind, [restarts.SERVER_RESTART_KIND] if restarts.SERVER_RESTART_KIND in scan.certain else []
    )
    log_cause = next((f"logs.{id_}" for id_ in (*earlier_kinds, *during_restarts)), "")
    order_facts = facts & {"restarted", "was_up"}
    return Diagnosis.create(
        id=f"logs.{kind.id}",
        severity=severity,
        title=title,
        summary=summary,
        listing=(*quotes, comparison.seen, join_sentences(*deciding_facts)),
        impact="\n".join(filter(None, impact)),
        causes=rank_causes(server_cause.title, (cause.text for cause in assessment.causes))
        if server_cause
        else assessment.causes,
        steps=steps,
        since=first_time.epoch if first_time else None,
        now=False if kind.is_risk else None,
        is_over=comparison.is_over,
        caused_by=server_cause.id if server_cause else log_cause,
        depends_on_order=kind.id in _CRASH_LABELS
        or any(order_facts & {*cause.shown_by, *cause.ruled_out_by} for cause in kind.causes),
    )


def _suggest_steps(
    kind: LogErrorKind,
    templates: Steps,
    library: clients.ClientLibrary,
    server_cause: Diagnosis | None,
    commands: Commands,
) -> Steps:
    if kind.refusal and not kind.do:
        steps = collect_steps(_SERVER_ERRORS[kind.refusal].do(commands))
    else:
        if server_cause:
            first = f"fix the cause first (see the {server_cause.id} finding)"
            templates = order_fixes((first, templates), then=library.steps(kind))
        default = (
            "update n8n, or report the error there"
            if library.client == "n8n"
            else RUN_DOCTOR_ADVICE
        )
        steps = collect_steps(
            _expand_step(template, commands) for template in templates or collect_steps(default)
        )
    return tuple(step.with_precautions(*kind.precautions) for step in steps)


def _expand_step(template: Step, commands: Commands) -> Iterator[Step]:
    """Fill in a step from the table. `{may_empty}` and `{restore_first}` set its fields."""
    text = re.sub(r" \{(?:may_empty|restore_first)\}", "", template.text)
    restarts_workers = "{restore_first}" in template.text
    for line in _fill_placeholders(text, commands).split("\n"):  # `{raise_quota}` has two steps
        yield replace(
            template,
            text=line,
            commands=tuple(_fill_placeholders(command, commands) for command in template.commands),
            may_lose_data="{may_empty}" in template.text,
            precautions=(precautions.RESTORE_FIRST_PRECAUTION,) if restarts_workers else (),
            effect=Effect.STARTS_WORKERS if restarts_workers else None,
        )


def _quote_errors(kind: LogErrorKind, occurrences: ErrorOccurrences, scan: LogScan) -> list[str]:
    quotes = [_format_examples(occurrences, scan)] if occurrences.examples else []
    if kind.id in _CRASH_LABELS:
        quotes = [
            (
                f"{_CRASH_LABELS[kind.id]}: "
                f"{occurrences.format_summary(with_names=scan.has_several_logs)}"
            )
        ]
    if kind.id == "thrown":
        quotes += _format_signatures(scan.of_bullmq, scan)
    return quotes or [occurrences.format_summary(with_names=scan.has_several_logs)]


def _add_age_note(
    diagnosis: Diagnosis, occurrences: ErrorOccurrences, now: float | None
) -> Diagnosis:
    age = None if now is None else timeline.get_min_age(occurrences.last, now)
    if age is None or age < timeline.QUIET_SECONDS:
        return diagnosis
    caveat = ", and nothing shows whether it is over" if diagnosis.is_active_problem else ""
    return diagnosis.extend(listing=[f"last logged at least {format_duration(age)} ago{caveat}"])


def _detect_client(
    occurrences: ErrorOccurrences, scan: LogScan, server: CurrentServerState | None
) -> str:
    """Detect which client library logged an error.

    The error text is checked first, then the process's other lines, then the connected workers.
    """
    line = occurrences.last
    error_clients = clients.detect_clients_in_text(
        error_attribution.extract_record(line.before + line.after, line.following)
    )
    for message, _value in occurrences.examples:
        if message.origin == "messages":
            error_clients |= clients.detect_clients_in_text(
                f"{message.source.split()[0]}/".encode()
            )
    worker_clients = set(server.clients) if server else set()
    return clients.choose_client(
        error_clients, scan.clients.get(line.process, set()), worker_clients
    )


def _fill_placeholders(advice_text: str, commands: Commands) -> str:
    """Fill in the placeholders in advice, leaving other braces (such as JavaScript) intact."""
    advice = {
        "acl_log": commands.redis("acl", "log"),
        "bgsave": commands.redis("bgsave"),
        "check": commands.sturdis("queues check"),
        "clean": commands.sturdis("queues clean"),
        "doctor": commands.sturdis("doctor"),
        "doctor_logs": commands.sturdis("doctor", "--logs", "FILE"),
        "free_memory": commands.sturdis("doctor", "--free-memory"),
        "acl_users": commands.redis("acl", "users"),
        "no_timeout": commands.redis("config", "set", "timeout", "0"),
        "replication": commands.redis("info", "replication"),
        "raise_quota": providers.RAISE_QUOTA_ADVICE,
        "sturdis": sturdis(),
        "verify": commands.sturdis("verify"),
    }
    return re.sub(r"\{(\w+)\}", lambda name: advice.get(name[1], name[0]), advice_text)


def _format_examples(occurrences: ErrorOccurrences, scan: LogScan) -> str:
    examples = dict.fromkeys(
        f'"{message.render(value)}"' for message, value in occurrences.examples
    )
    return f"{', '.join(examples)}: {occurrences.format_summary(with_names=scan.has_several_logs)}"


def _get_most_frequent(
    tallies: Mapping[str, ErrorOccurrences],
) -> list[tuple[str, ErrorOccurrences]]:
    groups = [(signature, occurrences) for signature, occurrences in tallies.items() if signature]
    return sorted(groups, key=lambda group: -group[1].count)[:MAX_SIGNATURES_SHOWN]


def _format_signatures(tallies: Mapping[str, ErrorOccurrences], scan: LogScan) -> Iterator[str]:
    remaining = sum(occurrences.count for occurrences in tallies.values())
    for signature, occurrences in _get_most_frequent(tallies):
        remaining -= occurrences.count
        yield f'"{signature}": {occurrences.format_summary(with_names=scan.has_several_logs)}'
    if remaining:
        ungrouped = f", of which {tallies[''].count:,} were not grouped" if "" in tallies else ""
        yield f"and {remaining:,} more{ungrouped}"


def _build_logged_error(signature: str, occurrences: ErrorOccurrences) -> LoggedError:
    first, last = (line.position(with_name=True) for line in (occurrences.first, occurrences.last))
    return LoggedError(signature, occurrences.count, first, last)


def _report_unreadable_logs(scan: LogScan) -> Iterator[Unavailable]:
    if not scan.lines:
        reason = "the log is empty. `docker logs` writes errors to stderr, so add 2>&1 before the |"
        yield Unavailable(reason, ("logs.empty",))
    if names := [log.name for log in scan.logs if log.has_binary]:
        reason = (
            f"all or part of {format_list(names, 3)} is not text. Unpack it, or save it as UTF-8"
        )
        yield Unavailable(reason, ("logs.binary",))
    if names := [log.name for log in scan.logs if log.is_unconverted]:
        reason = (
            f"{format_list(names, 3)} is too large or malformed to be split into entries, "
            "so errors "
            "and times may be missing. Export a shorter period"
        )
        yield Unavailable(reason, ("logs.export",))


def _report_unknown_errors(
    scan: LogScan, assumed: Mapping[str, ErrorOccurrences]
) -> Iterator[Unavailable]:
    for summary, stats in scan.unknown.items():
        what = f'an unknown Redis error, "{summary}"' if summary else "other unknown Redis errors"
        occurrences = stats.format_summary(with_names=scan.has_several_logs)
        yield Unavailable(f"{what}: {occurrences}", (UNKNOWN_ERRORS_ID,))
    if scan.of_server:
        heading = "the server repeatedly logged errors that Sturdis does not know"
        lines = _format_signatures(scan.of_server, scan)
        yield Unavailable("\n".join((heading, *lines)), (UNKNOWN_ERRORS_ID,))
    for id_, stats in scan.unowned.items():
        if id_ not in assumed:
            reason = f"an error that does not mention a service, {_format_examples(stats, scan)}"
            yield Unavailable(reason, (OTHER_ERRORS_ID,))
    if scan.of_application:
        heading = "the log has errors that do not seem to be about Redis"
        lines = _format_signatures(scan.of_application, scan)
        yield Unavailable("\n".join((heading, *lines)), (OTHER_ERRORS_ID,))
