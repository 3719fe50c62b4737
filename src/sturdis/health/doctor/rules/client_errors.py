"""Diagnose errors returned to clients: rejected commands, logins and connections."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from sturdis.health.doctor.catalog import Trait, ids_with
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import Denial, ServerActivity
from sturdis.health.doctor.rules.advice import as_history
from sturdis.health.doctor.rules.workers import NO_WORKER
from sturdis.health.verify.checks.server_errors import (
    CAUSES,
    FAILED_SNAPSHOT,
    REFUSALS,
    judge_pause,
)
from sturdis.health.verify.checks.settings import WHERE_MANAGED, hidden_settings
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.facts import ServerFacts, Unseen
from sturdis.model.precautions import RESTORE_FIRST
from sturdis.model.report import Severity
from sturdis.text.units import counted, lasting, listed, printable

RETRY_LOOP = 100
"""Errors per second that indicate a retry loop. One blocked worker generates 10,000."""

REPEATED = 3
"""Minimum number of errors that indicates a retrying program rather than a person's typo."""

RECENT_SECONDS = 60
"""Older ACL LOG entries are ignored, since BullMQ reconnects at least every 20s."""

SHOWN = 3
"""Maximum number of ACL LOG entries listed in a finding."""

BULLMQ_COMMANDS = frozenset({"eval", "evalsha", "bzpopmin", "brpoplpush", "xread"})
"""Commands that identify producers, workers and QueueEvents."""

TOO_MANY_CLIENTS = "max number of clients reached"
"""The reply to a connection beyond maxclients (Redis 7.0 to 8.0, Valkey 8.1 to 9.1)."""

HAVE_RULES = ("ERR", "NOAUTH", "NOPERM", "NOSCRIPT", "WRONGPASS", "WRONGTYPE")
"""Error codes other than `REFUSALS` that this module or `scripts.failing` diagnoses."""

ERROR_COUNTERS = ("failed_calls", "rejected_calls")

NO_CLUSTER_CLIENT = (
    "Repeated MOVED errors mean that a client is connected to this Redis Cluster without cluster "
    "mode."
)

STOPS_WRITES = ids_with(Trait.STOPS_WRITES)

SYMPTOMS = ids_with(Trait.BLAMES_WORKERS)


def without_symptoms(
    of_queues: Iterable[Diagnosis], of_server: Sequence[Diagnosis]
) -> list[Diagnosis]:
    """Filter out the queue diagnoses that are explained by the server rejecting writes."""
    is_stopped = any(finding.id in STOPS_WRITES for finding in of_server)
    return [finding for finding in of_queues if not (is_stopped and finding.id in SYMPTOMS)]


def with_denials(of_queue: Diagnosis, denied: Sequence[Diagnosis]) -> Diagnosis:
    """Blame a "no worker" finding on denied access, if the server is denying clients now."""
    is_refusing = any(diagnosis.severity is Severity.CRITICAL for diagnosis in denied)
    if not is_refusing or of_queue.what != NO_WORKER:
        return of_queue
    return replace(
        of_queue,
        why="The server is refusing clients, which are probably this queue's workers.",
        do="fix the credentials or permissions of the refused clients (see the clients.denied "
        "finding)\n"
        "If those clients are not this queue's workers, start the workers",
        caused_by="clients.denied",
    )


def diagnose_full(reason: str, commands: Commands) -> Diagnosis:
    """Return the diagnosis for a server that rejected `doctor` because of maxclients."""
    return Diagnosis(
        id="clients",
        severity=Severity.CRITICAL,
        what="the server is rejecting new connections because maxclients is reached",
        seen=reason,
        why="Rejected workers and producers cannot do anything until they connect. A common "
        "cause is creating a new Queue for each request and never closing it.",
        do="on the server's machine, find out where the connections come from:\n"
        "  ss -tn\n"
        "Restart the application that has the most connections. Its jobs stay in Redis, so do "
        "not restart Redis\n"
        "Then run doctor again to see who holds the remaining connections and how to increase "
        "maxclients:\n"
        f"  {commands.sturdis('doctor')}",
    )


def diagnose_pause(facts: ServerFacts) -> Iterator[Diagnosis]:
    """Yield a diagnosis if writes are paused on the server."""
    if facts.writes_paused:
        result = judge_pause(facts)
        yield Diagnosis(
            id="writes.paused",
            severity=Severity.CRITICAL,
            what=result.problem,
            seen=result.seen,
            why=result.why,
            do=result.do,
        )


def _new_errors(activity: ServerActivity, code: str) -> int:
    return max(0, replies.errors(activity.after, code) - replies.errors(activity.before, code))


def _rate(activity: ServerActivity, code: str, count: int) -> str:
    rate = count / activity.seconds if activity.seconds else float(count)
    retries = ". Clients are retrying without a delay" if rate >= RETRY_LOOP else ""
    errors = counted(count, f"{code} error")
    return f"{errors} in {activity.seconds:.1f}s ({rate:,.0f}/s){retries}"


def _rising(activity: ServerActivity, commands: Commands) -> Iterator[tuple[str, Diagnosis]]:
    after = activity.after
    is_snapshot = after.get("aof_enabled") == "0" or (
        after.get("rdb_last_bgsave_status") == "err" and after.get("aof_last_write_status") == "ok"
    )
    refusals = {**REFUSALS, "MISCONF": FAILED_SNAPSHOT} if is_snapshot else REFUSALS
    for code, refusal in refusals.items():
        if count := _new_errors(activity, code):
            diagnosis = Diagnosis(
                id="errors.rising",
                severity=Severity.CRITICAL,
                what=refusal.what,
                seen=_rate(activity, code, count),
                why="Each error means that a job was not added, picked up or completed. Clients "
                "that retry in a loop put load on the server and fill their own logs.",
                do=refusal.do(commands),
                caused_by="memory.used" if code == "OOM" else "",
            )
            yield code, diagnosis


def rising_counts(activity: ServerActivity) -> dict[str, str]:
    """Describe each error count that rose while doctor itself sent nothing but INFO."""
    load, rates = activity.load, {}
    for name in load.after if load else ():
        code = name.removeprefix("errorstat_")
        if load and code != name:
            count = replies.errors(load.after, code) - replies.errors(load.before, code)
            if count >= REPEATED:
                rates[code] = f"{count:,} {printable(code)} errors in {load.seconds:.1f}s"
    return rates


def _other_errors(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis if BullMQ's commands get an error that has no rule of its own."""
    load, rates = activity.load, rising_counts(activity)
    others = [rate for code, rate in rates.items() if code not in (*REFUSALS, *HAVE_RULES)]
    if load is None or not others:
        return
    before, after = (
        sum(replies.calls(info, *BULLMQ_COMMANDS, counter=counter) for counter in ERROR_COUNTERS)
        for info in (load.before, load.after)
    )
    if after - before >= REPEATED:
        yield Diagnosis(
            id="errors.rising",
            severity=Severity.SERIOUS,
            what="the server is returning errors for queue commands",
            seen=", ".join(others),
            why=(
                "Each error means that a job was not added, picked up or completed, unless the "
                "client retried the command."
            )
            + (f" {NO_CLUSTER_CLIENT}" if "MOVED" in rates else ""),
            do="connect with a cluster client, such as Redis.Cluster in ioredis"
            if "MOVED" in rates
            else (
                "pass your application's log to get an explanation of the errors:\n"
                f"  {commands.sturdis('doctor', '--logs', 'FILE')}"
            ),
        )


def diagnose_error_rates(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each kind of error that occurred between the samples."""
    yield from (diagnosis for _code, diagnosis in _rising(activity, commands))
    yield from _missing_scripts(activity, commands)


def with_error_rates(
    found: Sequence[Diagnosis], activity: ServerActivity, commands: Commands
) -> list[Diagnosis]:
    """Add each rising error count to the diagnosis of its cause, or else as a new diagnosis.

    OOM stays a diagnosis of its own: `memory.used` is also reported before any write is refused.
    """
    merged = list(found)
    for code, rate_diagnosis in _rising(activity, commands):
        causes = () if code == "OOM" else CAUSES[code]
        cause = next((diagnosis for diagnosis in merged if diagnosis.id in causes), None)
        if cause is None or cause.severity is not Severity.CRITICAL:
            merged.append(rate_diagnosis)
        else:
            merged[merged.index(cause)] = replace(
                cause, seen=f"{cause.seen}. {rate_diagnosis.seen}"
            )
    return [*merged, *_missing_scripts(activity, commands), *_other_errors(activity, commands)]


def _missing_scripts(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis for NOSCRIPT errors, unless clients recover by resending the script."""
    count = _new_errors(activity, "NOSCRIPT")
    if count < REPEATED:
        return

    def count_calls(*names: str) -> int:
        return replies.calls(activity.after, *names) - replies.calls(activity.before, *names)

    if flushes := count_calls("script|flush"):
        cause = f"SCRIPT FLUSH was called {counted(flushes, 'time')}"
        advice = (
            "stop the program that calls SCRIPT FLUSH. While it is connected, the client list "
            f"shows it with `cmd=script|flush`:\n  {commands.redis('client', 'list')}"
        )
    elif not count_calls("eval", "script|load", "script"):
        cause = "No client reloaded its scripts"
        advice = (
            f"{RESTORE_FIRST}\n"  # the server may have restarted
            "Restart the producers and workers that log NOSCRIPT. They load their scripts on "
            "startup\n"
            "If you use a proxy, check that it forwards EVAL and SCRIPT LOAD"
        )
    else:
        return
    yield Diagnosis(
        id="errors.rising",
        severity=Severity.CRITICAL,
        what="clients are calling scripts that the server does not have",
        seen=f"{_rate(activity, 'NOSCRIPT', count)}. {cause}",
        why="A restart, a failover or SCRIPT FLUSH clears the script cache. Stored jobs are not "
        "affected, but a failed call does not add or complete its job unless the client "
        "retries it.",
        do=advice,
    )


def _without_login(info: Mapping[str, str]) -> int:
    """Count NOAUTH errors, except for PING, which health checks and Sturdis send before AUTH."""
    return max(
        0, replies.errors(info, "NOAUTH") - replies.calls(info, "ping", counter="rejected_calls")
    )


def _has_bullmq_client(activity: ServerActivity) -> bool:
    if isinstance(activity.clients, Unseen):
        return True
    return any(client.command in BULLMQ_COMMANDS for client in activity.clients)


def diagnose_denied(facts: ServerFacts, activity: ServerActivity) -> Iterator[Diagnosis]:
    """Yield diagnoses of clients that send no password, send a wrong one, or lack a permission."""
    recent_denials = [denial for denial in activity.denials if denial.age <= RECENT_SECONDS]
    password_findings = [
        *_wrong_password(activity, [denial for denial in recent_denials if denial.reason == "auth"])
    ]
    yield from password_findings or _no_password(
        activity
    )  # commands after a failed login get NOAUTH, too
    yield from _no_permission(
        facts, [denial for denial in recent_denials if denial.command in BULLMQ_COMMANDS]
    )


LOG_IN = (
    "set the password (and the username, if you use one) in the Redis URL or environment "
    "variables of every producer and worker, then restart them. In a URL, the password must be "
    "percent-encoded"
)
ADD_USER = (
    "correct the username in the Redis URL or environment variables of these clients, or omit it "
    "to log in as the default user\n"
    "Or add the user to the server's ACL file. A user that was created only with ACL SETUSER is "
    "lost when the server restarts"
)
RETRY_SECONDS = 25
"""A client that is still refused tries again within this time."""

WHY_DENIED = "A client that cannot log in cannot add or process jobs. Stored jobs are not affected."


def _no_password(activity: ServerActivity) -> Iterator[Diagnosis]:
    total = _without_login(activity.after)
    count = total - _without_login(activity.before)
    if total < REPEATED:
        return
    if count > 0:
        severity, what = Severity.CRITICAL, "clients are refused: they are not sending a password"
        evidence = _rate(activity, "NOAUTH", count)
    elif not _has_bullmq_client(activity):  # A client in backoff may miss both samples.
        severity = Severity.SERIOUS
        what = "clients were refused: the password was missing or wrong"
        evidence = f"{total:,} NOAUTH errors since the server started, but none in the last "
        evidence += f"{activity.seconds:.1f}s. No producer or worker is connected"
    else:
        return
    yield Diagnosis(
        id="clients.denied", severity=severity, what=what, seen=evidence, why=WHY_DENIED, do=LOG_IN
    )


def denial_notes(activity: ServerActivity) -> Iterator[str]:
    """Yield a note on NOAUTH errors that are too few or too old for a diagnosis."""
    total = _without_login(activity.after)
    if total and not any(_no_password(activity)):
        yield (
            f"a client sent commands without logging in ({counted(total, 'NOAUTH error')} since "
            "the server started)"
        )


def _wrong_password(activity: ServerActivity, logins: Sequence[Denial]) -> Iterator[Diagnosis]:
    count = _new_errors(activity, "WRONGPASS")
    if repeated_denials := [denial for denial in logins if denial.count >= REPEATED]:
        lines = (
            f"{denial.count:,} failed logins as {_user(denial)} ({_last(denial)})"
            for denial in repeated_denials
        )
        evidence = f"WRONGPASS: {listed(list(lines), SHOWN)}"
    elif count and replies.errors(activity.after, "WRONGPASS") >= REPEATED:
        evidence = _rate(activity, "WRONGPASS", count)
    else:
        return
    cause, advice = "wrong username or password, or the user is disabled", LOG_IN
    if repeated_denials and all(denial.is_user_missing for denial in repeated_denials):
        cause, advice = "the user does not exist on the server", ADD_USER
    elif repeated_denials and all(denial.user for denial in repeated_denials):
        cause = "wrong password, or the user is disabled"
    is_critical = bool(count) or not _has_bullmq_client(activity)
    finding = Diagnosis(
        id="clients.denied",
        severity=Severity.CRITICAL if is_critical else Severity.SERIOUS,
        what=f"clients are refused: {cause}",
        seen=evidence,
        why=WHY_DENIED,
        do=f"{advice}\nIf these clients are not yours, block their access to the port",
    )
    is_over = not is_critical and all(denial.age > RETRY_SECONDS for denial in logins)
    yield as_history(finding, f"clients were refused earlier: {cause}") if is_over else finding


def _user(denial: Denial) -> str:
    return denial.user or ("a nonexistent user" if denial.is_user_missing else "an unknown user")


def _last(denial: Denial) -> str:
    return f"most recently from {denial.host}, {lasting(denial.age)} ago"


def _no_permission(facts: ServerFacts, denials: Sequence[Denial]) -> Iterator[Diagnosis]:
    by_user: dict[str, list[Denial]] = {}
    for denial in denials:
        if denial.reason in ("command", "key"):
            by_user.setdefault(denial.user, []).append(denial)
    for user, user_denials in by_user.items():
        descriptions = [
            f"{denial.reason} {denial.name} ({_last(denial)})" for denial in user_denials
        ]
        rules = list(dict.fromkeys(rule for denial in user_denials for rule in _rules(denial)))
        grant = facts.commands.redis("acl", "setuser", user, *rules)
        yield Diagnosis(
            id="clients.denied",
            severity=Severity.CRITICAL,
            what=f"user {user or '(deleted)'} is missing permissions that BullMQ needs",
            seen=f"NOPERM: access denied to {listed(descriptions, SHOWN)}",
            why="A script that is denied cannot add or complete a job. If it is denied partway "
            "through, its earlier writes are not rolled back.",
            do=f"grant the ACL permissions {' '.join(rules)} {WHERE_MANAGED}"
            if hidden_settings(facts) or not user
            else (
                "if this user should have access to these queues, grant the permissions:\n"
                f"  {grant}\n"
                "The change lasts only until the server restarts, so add it to the server's ACL "
                "file or configuration too\n"
                f"Sturdis keeps reporting this problem for {RECENT_SECONDS}s after the last "
                "denied command"
            ),
        )


def _rules(denial: Denial) -> tuple[str, ...]:
    """Return the ACL rules that allow what was denied: a command, or the keys of one queue."""
    if denial.reason == "command":
        is_script = denial.name in ("eval", "evalsha")  # clients fall back from one to the other
        return ("+eval", "+evalsha", "+script|load") if is_script else (f"+{denial.name}",)
    parts = denial.name.split(":")
    return (f"~{':'.join(parts[:2])}:*" if parts[2:] else f"~{denial.name}",)
