"""Diagnose errors returned to clients: rejected commands, logins and connections."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.catalog import FindingTrait, get_ids_with_trait
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import AclDenial, ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.rules.advice import mark_resolved, suggest_start
from sturdis.health.verify.checks.server_errors import (
    ADVICE_BY_ERROR,
    CAUSE_CHECKS_BY_ERROR,
    FAILED_SNAPSHOT_ADVICE,
    FAILED_SNAPSHOT_VARIANT,
    diagnose_write_pause,
)
from sturdis.health.verify.checks.settings import DEFAULT_SETTINGS_LOCATION, explain_hidden_settings
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.explanation import rank_causes
from sturdis.model.facts import ServerFacts, Unavailable
from sturdis.model.precautions import RESTORE_FIRST_PRECAUTION
from sturdis.model.report import Severity
from sturdis.model.steps import StepsLike, collect_steps, make_step
from sturdis.text.units import format_duration, format_list, make_printable, pluralize

RETRY_LOOP_ERROR_RATE = 100
"""Errors per second that indicate a retry loop. One blocked worker generates 10,000."""

MIN_REPEATED_ERRORS = 3
"""Minimum error count that indicates a retrying client rather than a one-off typo."""

MAX_DENIAL_AGE_SECONDS = 60
"""Older ACL LOG entries are ignored, since BullMQ reconnects at least every 20s."""

MAX_DENIALS_SHOWN = 3
"""Maximum number of ACL LOG entries listed in a finding."""

BULLMQ_COMMANDS = frozenset({"eval", "evalsha", "bzpopmin", "brpoplpush", "xread"})
"""Commands that identify producers, workers and QueueEvents."""

TOO_MANY_CLIENTS = "max number of clients reached"
"""Error returned when maxclients is exceeded (Redis 7.0 to 8.0, Valkey 8.1 to 9.1)."""

HANDLED_ERROR_CODES = ("ERR", "NOAUTH", "NOPERM", "NOSCRIPT", "WRONGPASS", "WRONGTYPE")
"""Error codes other than `ADVICE_BY_ERROR` that this module or `scripts.failing` diagnoses."""

ERROR_COUNTERS = ("failed_calls", "rejected_calls")

NON_CLUSTER_CLIENT_MESSAGE = (
    "Repeated MOVED errors mean that a client is connected to this Redis Cluster without cluster "
    "mode."
)

WRITE_BLOCKING_IDS = get_ids_with_trait(FindingTrait.STOPS_WRITES)

WORKER_SYMPTOM_IDS = get_ids_with_trait(FindingTrait.BLAMES_WORKERS)


def suppress_symptoms(
    of_queues: Iterable[Diagnosis], of_server: Sequence[Diagnosis]
) -> list[Diagnosis]:
    """Filter out the queue diagnoses that are explained by the server rejecting writes."""
    is_stopped = any(finding.id in WRITE_BLOCKING_IDS for finding in of_server)
    return [
        finding for finding in of_queues if not (is_stopped and finding.id in WORKER_SYMPTOM_IDS)
    ]


def attribute_to_denied_access(of_queue: Diagnosis, denied: Sequence[Diagnosis]) -> Diagnosis:
    """Attribute a "no worker" finding to access errors if clients are being rejected."""
    is_refusing = any(diagnosis.severity is Severity.CRITICAL for diagnosis in denied)
    if not is_refusing or (of_queue.id, of_queue.variant) != ("workers.none", "disconnected"):
        return of_queue
    return replace(of_queue, caused_by="clients.denied").revise(
        impact="",
        causes=rank_causes(
            "the server is refusing clients, which are probably this queue's workers"
        ),
        steps=(
            (
                "fix the credentials or permissions of the refused clients (see the clients.denied "
                "finding)"
            ),
            suggest_start("if those clients are not this queue's workers, start the workers"),
        ),
    )


def diagnose_max_clients(reason: str, commands: Commands) -> Diagnosis:
    """Return the diagnosis for a server that rejected `doctor` because of maxclients."""
    return Diagnosis.create(
        id="clients",
        severity=Severity.CRITICAL,
        title="the server is rejecting new connections because maxclients is reached",
        summary=reason,
        impact="Rejected workers and producers cannot do anything until they connect. A common "
        "cause is creating a new Queue for each request and never closing it.",
        steps=(
            make_step(
                "on the server's machine, find out where the connections come from", "ss -tn"
            ),
            (
                "restart the application that has the most connections. Its jobs stay in Redis, so "
                "do not restart Redis"
            ),
            make_step(
                "then run doctor again to see who holds the remaining connections and how to "
                "increase maxclients",
                commands.sturdis("doctor"),
            ),
        ),
    )


def diagnose_pause(facts: ServerFacts) -> Iterator[Diagnosis]:
    """Yield a diagnosis if writes are paused on the server."""
    if facts.writes_paused:
        result = diagnose_write_pause(facts)
        yield Diagnosis.create(
            id="writes.paused",
            severity=Severity.CRITICAL,
            title=result.problem,
        ).with_explanation(result.explanation)


def _count_new_errors(activity: ServerActivity, code: str) -> int:
    return max(
        0,
        replies.get_error_count(activity.after, code)
        - replies.get_error_count(activity.before, code),
    )


def _format_error_rate(activity: ServerActivity, code: str, count: int) -> str:
    rate = count / activity.seconds if activity.seconds else float(count)
    retries = ", so clients are retrying without a delay" if rate >= RETRY_LOOP_ERROR_RATE else ""
    errors = pluralize(count, f"{code} error")
    return f"{errors} in {activity.seconds:.1f}s ({rate:,.0f}/s){retries}"


def _diagnose_rising_errors(
    activity: ServerActivity, commands: Commands
) -> Iterator[tuple[str, Diagnosis]]:
    after = activity.after
    is_snapshot = after.get("aof_enabled") == "0" or (
        after.get("rdb_last_bgsave_status") == "err" and after.get("aof_last_write_status") == "ok"
    )
    refusals = (
        {**ADVICE_BY_ERROR, "MISCONF": FAILED_SNAPSHOT_ADVICE} if is_snapshot else ADVICE_BY_ERROR
    )
    for code, refusal in refusals.items():
        if count := _count_new_errors(activity, code):
            diagnosis = Diagnosis.create(
                id="errors.rising",
                severity=Severity.CRITICAL,
                title=refusal.what,
                summary=_format_error_rate(activity, code, count),
                impact="Each error means that a job was not added, picked up or completed. Clients "
                "that retry in a loop put load on the server and fill their own logs.",
                steps=refusal.do(commands),
                variant=FAILED_SNAPSHOT_VARIANT if refusal is FAILED_SNAPSHOT_ADVICE else code,
                caused_by="memory.used" if code == "OOM" else "",
            )
            yield code, diagnosis


def describe_rising_errors(activity: ServerActivity) -> dict[str, str]:
    """Describe the error counters that increased while `doctor` was only sending INFO."""
    load = activity.load
    rates = {}
    for name in load.after if load else ():
        code = name.removeprefix("errorstat_")
        if load and code != name:
            count = replies.get_error_count(load.after, code) - replies.get_error_count(
                load.before, code
            )
            if count >= MIN_REPEATED_ERRORS:
                rates[code] = f"{count:,} {make_printable(code)} errors in {load.seconds:.1f}s"
    return rates


def _diagnose_other_errors(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Diagnose BullMQ command errors that no other rule covers."""
    load = activity.load
    rates = describe_rising_errors(activity)
    others = {
        code: rate
        for code, rate in rates.items()
        if code not in (*ADVICE_BY_ERROR, *HANDLED_ERROR_CODES)
    }
    if load is None or not others:
        return
    before, after = (
        sum(
            replies.sum_command_stats(info, *BULLMQ_COMMANDS, counter=counter)
            for counter in ERROR_COUNTERS
        )
        for info in (load.before, load.after)
    )
    if after - before >= MIN_REPEATED_ERRORS:
        yield Diagnosis.create(
            id="errors.rising",
            severity=Severity.SERIOUS,
            title="the server is returning errors for queue commands",
            summary=", ".join(others.values()),
            variant="MOVED" if "MOVED" in others else min(others),
            impact=(
                "Each error means that a job was not added, picked up or completed, unless the "
                "client retried the command."
            )
            + (f" {NON_CLUSTER_CLIENT_MESSAGE}" if "MOVED" in rates else ""),
            steps="connect with a cluster client, such as Redis.Cluster in ioredis"
            if "MOVED" in rates
            else make_step(
                "pass your application's log to get an explanation of the errors",
                commands.sturdis("doctor", "--logs", "FILE"),
            ),
        )


def merge_error_rates(
    found: Sequence[Diagnosis], activity: ServerActivity, commands: Commands
) -> list[Diagnosis]:
    """Merge rising error counts into related diagnoses, or report them separately.

    OOM is always reported separately because `memory.used` can fire before any writes are rejected.
    """
    merged = list(found)
    for code, rate_diagnosis in _diagnose_rising_errors(activity, commands):
        causes = () if code == "OOM" else CAUSE_CHECKS_BY_ERROR[code]
        cause = next((diagnosis for diagnosis in merged if diagnosis.id in causes), None)
        if cause is None or cause.severity is not Severity.CRITICAL:
            merged.append(rate_diagnosis)
        else:
            merged[merged.index(cause)] = cause.extend(
                evidence=(rate_diagnosis.explanation.summary,)
            )
    return [
        *merged,
        *_diagnose_missing_scripts(activity, commands),
        *_diagnose_other_errors(activity, commands),
    ]


def _diagnose_missing_scripts(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis for NOSCRIPT errors, unless clients recover by resending the script."""
    count = _count_new_errors(activity, "NOSCRIPT")
    if count < MIN_REPEATED_ERRORS:
        return

    def count_calls(*names: str) -> int:
        return replies.sum_command_stats(activity.after, *names) - replies.sum_command_stats(
            activity.before, *names
        )

    if flushes := count_calls("script|flush"):
        cause = f"SCRIPT FLUSH was called {pluralize(flushes, 'time')}"
        steps: StepsLike = make_step(
            "stop the program that calls SCRIPT FLUSH. While it is connected, the client list "
            "shows it with `cmd=script|flush`",
            commands.redis("client", "list"),
        )
    elif not count_calls("eval", "script|load", "script"):
        cause = "no client reloaded its scripts"
        restart = make_step(
            "restart the producers and workers that log NOSCRIPT. They load their scripts on "
            "startup"
        )
        steps = (
            restart.with_precautions(RESTORE_FIRST_PRECAUTION),  # the server may have restarted
            "if you use a proxy, check that it forwards EVAL and SCRIPT LOAD",
        )
    else:
        return
    yield Diagnosis.create(
        id="errors.rising",
        severity=Severity.CRITICAL,
        title="clients are calling scripts that the server does not have",
        summary=_format_error_rate(activity, "NOSCRIPT", count),
        evidence=(cause,),
        impact="A restart, a failover or SCRIPT FLUSH clears the script cache. Stored jobs are not "
        "affected, but a failed call does not add or complete its job unless the client "
        "retries it.",
        steps=steps,
        variant="NOSCRIPT",
    )


def _count_noauth_errors(info: Mapping[str, str]) -> int:
    """Count NOAUTH errors, except for PING, which health checks and Sturdis send before AUTH."""
    return max(
        0,
        replies.get_error_count(info, "NOAUTH")
        - replies.sum_command_stats(info, "ping", counter="rejected_calls"),
    )


def _has_bullmq_client(activity: ServerActivity) -> bool:
    if isinstance(activity.clients, Unavailable):
        return True
    return any(client.command in BULLMQ_COMMANDS for client in activity.clients)


def diagnose_denied(facts: ServerFacts, activity: ServerActivity) -> Iterator[Diagnosis]:
    """Diagnose missing passwords, wrong passwords and insufficient permissions."""
    recent_denials = [denial for denial in activity.denials if denial.age <= MAX_DENIAL_AGE_SECONDS]
    password_findings = [
        *_diagnose_wrong_password(
            activity, [denial for denial in recent_denials if denial.reason == "auth"]
        )
    ]
    yield from password_findings or _diagnose_missing_password(
        activity
    )  # commands after a failed login get NOAUTH, too
    yield from _diagnose_missing_permissions(
        facts, [denial for denial in recent_denials if denial.command in BULLMQ_COMMANDS]
    )


SET_CREDENTIALS_ADVICE = (
    "set the password (and the username, if you use one) in the Redis URL or environment "
    "variables of every producer and worker, then restart them. In a URL, the password must be "
    "percent-encoded"
)
ADD_USER_ADVICE = collect_steps(
    "correct the username in the Redis URL or environment variables of these clients, or omit it "
    "to log in as the default user",
    "or add the user to the server's ACL file. A user that was created only with ACL SETUSER is "
    "lost when the server restarts",
)
MAX_RETRY_DELAY_SECONDS = 25
"""Maximum expected retry delay for a rejected client."""

LOGIN_DENIED_MESSAGE = (
    "A client that cannot log in cannot add or process jobs. Stored jobs are not affected."
)


def _diagnose_missing_password(activity: ServerActivity) -> Iterator[Diagnosis]:
    total = _count_noauth_errors(activity.after)
    count = total - _count_noauth_errors(activity.before)
    if total < MIN_REPEATED_ERRORS:
        return
    if count > 0:
        severity = Severity.CRITICAL
        what = "clients are refused: they are not sending a password"
        summary = _format_error_rate(activity, "NOAUTH", count)
    elif not _has_bullmq_client(activity):  # A client in backoff may miss both samples.
        severity = Severity.SERIOUS
        what = "clients were refused: the password was missing or wrong"
        summary = f"{total:,} NOAUTH errors since the server started, but none in the last "
        summary += f"{activity.seconds:.1f}s, and no producer or worker is connected"
    else:
        return
    yield Diagnosis.create(
        id="clients.denied",
        severity=severity,
        title=what,
        summary=summary,
        impact=LOGIN_DENIED_MESSAGE,
        steps=SET_CREDENTIALS_ADVICE,
        variant="NOAUTH",
    )


def iter_denial_notes(activity: ServerActivity) -> Iterator[Note]:
    """Yield a note on NOAUTH errors that are too few or too old for a diagnosis."""
    total = _count_noauth_errors(activity.after)
    if total and not any(_diagnose_missing_password(activity)):
        yield Note.create(
            "noauth",
            summary="a client sent commands without logging in "
            f"({pluralize(total, 'NOAUTH error')} since the server started)",
        )


def _diagnose_wrong_password(
    activity: ServerActivity, logins: Sequence[AclDenial]
) -> Iterator[Diagnosis]:
    count = _count_new_errors(activity, "WRONGPASS")
    if repeated_denials := [denial for denial in logins if denial.count >= MIN_REPEATED_ERRORS]:
        lines = (
            f"{denial.count:,} failed logins as {_format_user(denial)} "
            f"({_format_last_attempt(denial)})"
            for denial in repeated_denials
        )
        summary = f"WRONGPASS: {format_list(list(lines), MAX_DENIALS_SHOWN)}"
    elif count and replies.get_error_count(activity.after, "WRONGPASS") >= MIN_REPEATED_ERRORS:
        summary = _format_error_rate(activity, "WRONGPASS", count)
    else:
        return
    cause = "wrong username or password, or the user is disabled"
    advice: StepsLike = SET_CREDENTIALS_ADVICE
    if repeated_denials and all(denial.is_user_missing for denial in repeated_denials):
        cause = "the user does not exist on the server"
        advice = ADD_USER_ADVICE
    elif repeated_denials and all(denial.user for denial in repeated_denials):
        cause = "wrong password, or the user is disabled"
    is_critical = bool(count) or not _has_bullmq_client(activity)
    finding = Diagnosis.create(
        id="clients.denied",
        severity=Severity.CRITICAL if is_critical else Severity.SERIOUS,
        title=f"clients are refused: {cause}",
        summary=summary,
        impact=LOGIN_DENIED_MESSAGE,
        steps=(advice, "if these clients are not yours, block their access to the port"),
        variant="WRONGPASS",
    )
    is_over = not is_critical and all(denial.age > MAX_RETRY_DELAY_SECONDS for denial in logins)
    yield mark_resolved(finding, f"clients were refused earlier: {cause}") if is_over else finding


def _format_user(denial: AclDenial) -> str:
    return denial.user or ("a nonexistent user" if denial.is_user_missing else "an unknown user")


def _format_last_attempt(denial: AclDenial) -> str:
    return f"most recently from {denial.host}, {format_duration(denial.age)} ago"


def _diagnose_missing_permissions(
    facts: ServerFacts, denials: Sequence[AclDenial]
) -> Iterator[Diagnosis]:
    by_user: dict[str, list[AclDenial]] = {}
    for denial in denials:
        if denial.reason in ("command", "key"):
            by_user.setdefault(denial.user, []).append(denial)
    for user, user_denials in by_user.items():
        descriptions = [
            f"{denial.reason} {denial.name} ({_format_last_attempt(denial)})"
            for denial in user_denials
        ]
        rules = list(
            dict.fromkeys(rule for denial in user_denials for rule in _build_acl_rules(denial))
        )
        grant = facts.commands.redis("acl", "setuser", user, *rules)
        yield Diagnosis.create(
            id="clients.denied",
            severity=Severity.CRITICAL,
            title=f"user {user or '(deleted)'} is missing permissions that BullMQ needs",
            variant="NOPERM",
            summary=f"NOPERM: access denied to {format_list(descriptions, MAX_DENIALS_SHOWN)}",
            impact="A script that is denied cannot add or complete a job. If it is denied partway "
            "through, its earlier writes are not rolled back.",
            steps=f"grant the ACL permissions {' '.join(rules)} {DEFAULT_SETTINGS_LOCATION}"
            if explain_hidden_settings(facts) or not user
            else (
                make_step(
                    "if this user should have access to these queues, grant the permissions", grant
                ),
                make_step(
                    "the change lasts only until the server restarts, so add it to the server's "
                    "ACL file or configuration too",
                    continues_previous=True,
                ),
                (
                    f"Sturdis keeps reporting this problem for {MAX_DENIAL_AGE_SECONDS}s after the "
                    "last denied command"
                ),
            ),
        )


def _build_acl_rules(denial: AclDenial) -> tuple[str, ...]:
    """Build the ACL rules that grant access to the denied command or queue keys."""
    if denial.reason == "command":
        is_script = denial.name in ("eval", "evalsha")  # clients fall back from one to the other
        return ("+eval", "+evalsha", "+script|load") if is_script else (f"+{denial.name}",)
    parts = denial.name.split(":")
    return (f"~{':'.join(parts[:2])}:*" if parts[2:] else f"~{denial.name}",)
