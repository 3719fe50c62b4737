"""Decides whether an error is resolved, using later log lines, uptime and workers.

An error's age is not enough: the process may have stopped retrying, or the log may have been saved
long ago.
"""

from sturdis.health.doctor.logs import restarts
from sturdis.health.doctor.logs.confirm import CurrentServerState
from sturdis.health.doctor.logs.kinds import CONNECTION_ERROR_KINDS, LogErrorKind
from sturdis.health.doctor.logs.lines import MAX_PROCESSES, ErrorOccurrences, LogLine
from sturdis.health.doctor.logs.scan import LogScan, TailActivity
from sturdis.text.units import format_duration

OUTAGE_KINDS = frozenset({
    "refused", "loopback", "unknown_host", "ipv6", "unreachable", "no_reason", "socket_path",
    "sentinels", "cluster_nodes", "loading", "gave_up", "offline",
})  # fmt: skip
"""Error kinds caused by a server outage and resolved by reconnecting."""

INTERMITTENT_KINDS = frozenset({
    "reset", "socket_timeout", "command_timeout", "closed", "max_clients", "open_files", "pool",
    "lock_lost", "stalled", "job_missing", "job_state", "sandbox", "heap", "wait_timeout", "busy",
    "no_script", "resharding", "aborted", "oom",
})  # fmt: skip
"""Intermittent error kinds. Jobs keep completing, so only a long error-free period shows that they
are resolved."""

BLOCKING_KINDS = frozenset({*CONNECTION_ERROR_KINDS, *OUTAGE_KINDS, "bad_url"}) - INTERMITTENT_KINDS
"""Error kinds that leave a client completely disconnected."""

REJECTED_COMMAND_KINDS = frozenset({
    "readonly", "masterdown", "noreplicas", "clusterdown", "snapshot_failed", "aof_failed",
    "capacity", "undeclared_key", "old_server", "script_library",
})  # fmt: skip
"""Error kinds that prevent a connected worker from completing jobs."""

SERVER_EVENTS = frozenset({"crash", "truncated"})

RETRY_SECONDS = 60
"""Maximum time between errors from a client that cannot connect. BullMQ retries after 20s."""

QUIET_SECONDS = 3600
"""How long an intermittent error must be absent to be considered resolved."""

FAILOVER_SECONDS = 10
"""Maximum time between READONLY errors from a worker still connected to the old master."""

STABLE_SECONDS = 600
"""How long a process must run without crashing for a crash loop to be considered resolved."""

UPTIME_TOLERANCE_SECONDS = 2
"""Allows for rounding in the server's uptime, connection ages and log timestamps."""


def find_recovery_evidence(
    kind: LogErrorKind, tally: ErrorOccurrences, scan: LogScan, server: CurrentServerState | None
) -> str:
    """Return evidence that every affected process has recovered, or an empty string."""
    if kind.id in (restarts.SERVER_RESTART_KIND, restarts.PROCESS_RESTART_KIND):
        return _check_crash_loop_ended(kind, tally, server) if server else ""
    if kind.at_start:
        return _find_later_startup(tally, scan, server)
    if len(tally.last_by_process) >= MAX_PROCESSES:
        return ""
    all_evidence = []
    for process, last in tally.last_by_process.items():
        activity = scan.endings.get(process, TailActivity())
        evidence = _find_recovery_in_log(
            kind, tally, last, activity, with_name=scan.has_several_logs
        )
        if server and not evidence:
            evidence = _find_recovery_on_server(
                kind, occurrences=tally, last=last, activity=activity, server=server
            )
        all_evidence.append(evidence)
    return all_evidence[-1] if all(all_evidence) else ""


def get_min_age(line: LogLine, now: float) -> float | None:
    """Return a lower bound on a line's age in seconds, or None if unknown."""
    time = line.latest_time
    age = time.get_age_range(now) if time else None
    return age[0] if age else None


def _check_crash_loop_ended(
    kind: LogErrorKind, occurrences: ErrorOccurrences, server: CurrentServerState
) -> str:
    required_seconds = max(STABLE_SECONDS, 2 * occurrences.longest_pause)
    if kind.id == restarts.SERVER_RESTART_KIND:
        uptime = server.uptime or 0
        return (
            f"the server has been running for {format_duration(uptime)}"
            if uptime >= required_seconds
            else ""
        )
    min_worker_age = min(server.worker_ages or (), default=0)
    if min_worker_age < required_seconds or server.has_stopped_workers:
        return ""
    return f"all workers have been connected for at least {format_duration(min_worker_age)}"


def _find_later_startup(
    occurrences: ErrorOccurrences, scan: LogScan, server: CurrentServerState | None
) -> str:
    starts = scan.certain["ready"].last_by_process if "ready" in scan.certain else {}
    failures = occurrences.last_by_process.items()
    if all(process in starts and starts[process].is_after(last) for process, last in failures):
        position = scan.certain["ready"].last.position(with_name=scan.has_several_logs)
        return f"a server started after that, in {position}"
    if (
        server
        and server.uptime is not None
        and server.uptime < (get_min_age(occurrences.last, server.now) or 0)
    ):
        return f"the server started after that, {format_duration(server.uptime)} ago"
    return ""


def _get_required_quiet_time(kind: LogErrorKind, occurrences: ErrorOccurrences) -> float:
    """Return how many error-free seconds must pass before an error counts as resolved."""
    minimum = RETRY_SECONDS if kind.id in BLOCKING_KINDS | REJECTED_COMMAND_KINDS else QUIET_SECONDS
    return max(minimum, 2 * occurrences.longest_pause)


def _measure_quiet_time(last: LogLine, activity: TailActivity) -> float:
    """Return how long a process kept logging after its last error, or 0 if unknown."""
    time = activity.timed.time if activity.timed else None
    return (time.seconds_since(last.latest_time) if time else None) or 0


def _find_recovery_in_log(
    kind: LogErrorKind,
    occurrences: ErrorOccurrences,
    last: LogLine,
    activity: TailActivity,
    *,
    with_name: bool,
) -> str:
    quiet_seconds = _measure_quiet_time(last, activity)
    is_quiet = quiet_seconds >= _get_required_quiet_time(kind, occurrences)
    is_one_outage = occurrences.longest_pause <= RETRY_SECONDS
    if activity.completed and activity.completed.is_after(last):
        # A misconfigured Queue can keep failing while the same process completes jobs.
        was_stopped = not activity.has_completion_between(occurrences.first, last) and is_one_outage
        if (kind.id in BLOCKING_KINDS | REJECTED_COMMAND_KINDS and (is_quiet or was_stopped)) or (
            kind.id in INTERMITTENT_KINDS and is_quiet
        ):
            return (
                f"a job completed after that, in {activity.completed.position(with_name=with_name)}"
            )
    # Errors at localhost usually come from a second client, which lacks its connection options.
    has_ended = is_quiet or (is_one_outage and kind.id != "loopback")
    if (
        kind.id in OUTAGE_KINDS
        and has_ended
        and activity.connected
        and activity.connected.is_after(last)
    ):
        return (
            "the client connected after that, "
            f"in {activity.connected.position(with_name=with_name)}"
        )
    return ""


def _find_recovery_on_server(
    kind: LogErrorKind,
    occurrences: ErrorOccurrences,
    last: LogLine,
    activity: TailActivity,
    server: CurrentServerState,
) -> str:
    age = get_min_age(last, server.now)
    required_seconds = _get_required_quiet_time(kind, occurrences)
    uptime = server.uptime
    if kind.id in SERVER_EVENTS and age and uptime and min(age, uptime) >= required_seconds:
        return f"the server has been running for {format_duration(uptime)}"
    if not server.worker_ages or server.has_stopped_workers:
        return ""
    quiet_seconds = _measure_quiet_time(last, activity)
    if (
        kind.id in BLOCKING_KINDS | REJECTED_COMMAND_KINDS | INTERMITTENT_KINDS
        and quiet_seconds >= required_seconds
    ):
        return (
            f"the log continues for {format_duration(quiet_seconds)} without this error, "
            "and workers are connected"
        )
    return _check_worker_reconnects(kind, occurrences, age, server)


def _check_worker_reconnects(
    kind: LogErrorKind, occurrences: ErrorOccurrences, age: float | None, server: CurrentServerState
) -> str:
    # A worker that stayed connected throughout does not show that the failing process recovered.
    if (
        age is None
        or not server.worker_ages
        or max(server.worker_ages) > age + UPTIME_TOLERANCE_SECONDS
    ):
        return ""
    is_one_restart = occurrences.longest_pause <= RETRY_SECONDS and server.was_started_during(
        occurrences
    )
    if (
        kind.id in OUTAGE_KINDS | {"reset"}
        and is_one_restart
        and (server.uptime or 0) <= age + UPTIME_TOLERANCE_SECONDS
    ):
        return "the server started after that, and workers have connected since"
    has_resumed = server.last_completion is not None and server.last_completion < age
    is_quiet = age >= max(FAILOVER_SECONDS, 2 * occurrences.longest_pause)
    if kind.id == "readonly" and server.info.get("role") == "master" and has_resumed and is_quiet:
        return "all current workers connected to the master after that, and have completed jobs"
    if kind.id in BLOCKING_KINDS and age >= _get_required_quiet_time(kind, occurrences):
        return "all current workers connected after that"
    return ""
