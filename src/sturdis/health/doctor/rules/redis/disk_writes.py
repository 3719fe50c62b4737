"""Diagnose slow, unsynced and incomplete writes to the append-only file."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import DiskSample, ServerActivity
from sturdis.health.doctor.rules.redis.data import DataFiles
from sturdis.health.verify.own_keys import VERIFY_KEY_PREFIX
from sturdis.model import replies
from sturdis.model.commands import Commands
from sturdis.model.facts import NotVisible, ServerFacts, Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, collect_steps, keep_together, make_step

MIN_DISK_SAMPLES = 5
"""Minimum number of samples needed to evaluate fsync duration."""

SLOW_DISK_PERCENT = 50
"""Percentage of samples with a running fsync at which the disk is considered slow. With everysec, a
healthy disk is busy only a few percent of the time."""

MAX_LATENCY_AGE_SECONDS = 60
"""Older LATENCY LATEST events are ignored."""

MIN_DISK_LATENCY_MS = 1000
"""Minimum disk latency to report. With everysec, the next fsync is already due at this point."""

DISK_LATENCY_EVENTS = ("aof-fsync-always", "aof-write-pending-fsync", "aof-write")
"""Disk-related LATENCY LATEST events. Only recorded if latency-monitor-threshold is nonzero."""


FSYNC_DEADLINE_SECONDS = 1.5
"""How soon after a write everysec must start an fsync: 1s plus a margin."""

CHILD_PROCESS_FIELDS = ("aof_rewrite_in_progress", "rdb_bgsave_in_progress")
"""INFO fields that are set to 1 while a child process is writing, which can delay fsyncs."""


def diagnose_unsynced_writes(
    activity: ServerActivity, fsync: str, commands: Commands
) -> Iterator[Diagnosis]:
    """Yield a diagnosis if writes are not followed by an fsync, although the disk is idle.

    Args:
        activity: The server's activity.
        fsync: The appendfsync setting, or empty if unknown.
        commands: Builds the commands suggested in messages.
    """
    has_child_process = any(
        info.get(name) == "1"
        for info in (activity.before, activity.after)
        for name in CHILD_PROCESS_FIELDS
    )
    seconds = get_fsync_wait_seconds(activity.disk_samples)
    if fsync != "everysec" or has_child_process or seconds < FSYNC_DEADLINE_SECONDS:
        return
    redis = commands.redis
    yield Diagnosis.create(
        id="disk.unsynced",
        severity=Severity.SERIOUS,
        title="writes are not being synced to disk",
        summary=f"the append-only file grew, but no fsync started in the next {seconds:.1f}s",
        impact="With appendfsync everysec, Redis schedules each fsync by the system clock. If the "
        "clock is set back, no fsync runs until it catches up. Killing the server loses "
        "nothing, but a power failure loses every write since the last fsync.",
        steps=make_step(
            "force one fsync, so that everysec follows the new time. Run all three commands",
            redis("config", "set", "appendfsync", "always"),
            redis("set", f"{VERIFY_KEY_PREFIX}:doctor:fsync", "1", "px", "1"),
            redis("config", "set", "appendfsync", "everysec"),
        ),
    )


def get_fsync_wait_seconds(disk_samples: Sequence[DiskSample]) -> float:
    """Return how many seconds a write has been waiting for an fsync to start."""
    for before, after in pairwise(disk_samples):
        later_samples = [sample for sample in disk_samples if sample.at >= before.at]
        has_fsync_started = any(
            sample.is_syncing or sample.turns != before.turns for sample in later_samples
        )
        if after.size > before.size and before.turns is not None and not has_fsync_started:
            return disk_samples[-1].at - after.at
    return 0.0


def diagnose_disk(
    activity: ServerActivity, commands: Commands, *, is_managed: bool = False
) -> Iterator[Diagnosis]:
    """Yield a diagnosis if fsyncs take too long."""
    evidence = tuple(_iter_slow_disk_evidence(activity))
    if not evidence:
        return
    steps = collect_steps(
        "find out what else writes to this disk, or move the data to a faster disk"
    )
    if not is_managed:
        steps += keep_together(
            make_step(
                "to measure the delays, turn on the latency monitor",
                commands.redis("config", "set", "latency-monitor-threshold", "100"),
            ),
            make_step("then read the results", commands.redis("latency", "latest")),
        )
    yield Diagnosis.create(
        id="disk.slow",
        severity=Severity.SERIOUS,
        title="the disk is not keeping up",
        summary=evidence[0],
        evidence=evidence[1:],
        impact="While an fsync is running, Redis acknowledges writes that exist only in memory. A "
        "crash or power failure can lose up to 2s of writes, or the duration of the longest "
        "fsync plus 1s. If an fsync takes more than 2s, all clients are blocked.",
        steps=steps,
    )


def _iter_slow_disk_evidence(activity: ServerActivity) -> Iterator[str]:
    if increase := activity.get_counter_delta("aof_delayed_fsync"):
        yield f"aof_delayed_fsync increased by {increase} in {activity.seconds:.1f}s"
    if len(activity.disk_samples) >= MIN_DISK_SAMPLES and (
        100 * activity.fsync_sample_count >= SLOW_DISK_PERCENT * len(activity.disk_samples)
    ):
        yield (
            f"an fsync was running in {activity.fsync_sample_count} of "
            f"{len(activity.disk_samples)} samples"
        )
    for event in DISK_LATENCY_EVENTS:
        latency = activity.latencies.get(event)
        if (
            latency
            and latency.age <= MAX_LATENCY_AGE_SECONDS
            and latency.last >= MIN_DISK_LATENCY_MS
        ):
            yield (
                f"the latency monitor recorded {latency.last}ms for {event} {latency.age}s ago "
                f"(maximum: {latency.longest}ms)"
            )


WRITE_FAILURE_PATTERN = re.compile(
    r"(?:Short write while|Error) writing to the AOF file|AOF write error looks solved"
)
"""Matches log lines about failed writes. The server logs at most one failure every 30s."""

REWRITE_STARTED = "append only file rewriting started"
REWRITE_FINISHED = "AOF rewrite finished successfully"
READY_MESSAGE = "Ready to accept connections"
"""Log messages common to all servers in the test matrix."""

MISCONF = "MISCONF"


@dataclass(frozen=True)
class LoggedWriteFailures:
    """The AOF write failures found in a server log."""

    line: str = ""
    """Log line for the last failed write. Empty if there was none, or if a rewrite or restart
    followed."""
    is_repaired: bool = False
    """Whether a failed write was followed by a successful rewrite or a restart."""


def parse_write_failures(log: str) -> LoggedWriteFailures:
    """Find AOF write failures in a server's log or the tail of it."""
    failures = LoggedWriteFailures()
    is_rewrite_started = False
    for line in log.splitlines():
        if WRITE_FAILURE_PATTERN.search(line):
            failures = LoggedWriteFailures(line=line.strip())
            is_rewrite_started = False
        elif REWRITE_STARTED in line:
            is_rewrite_started = True
        elif READY_MESSAGE in line or (REWRITE_FINISHED in line and is_rewrite_started):
            failures = LoggedWriteFailures(is_repaired=failures.is_repaired or bool(failures.line))
    return failures


def is_aof_corruption_likely(info: dict[str, str]) -> bool:
    """Return whether INFO suggests that a full disk has left null bytes in the AOF.

    This stays true after a rewrite, which does not reset the count of errors.
    """
    is_on = info.get("aof_enabled") == "1" and info.get("aof_last_write_status") == "ok"
    return is_on and replies.get_error_count(info, MISCONF) > 0 and info.get("aof_rewrites") != "0"


def diagnose_short_writes(
    facts: ServerFacts, files: DataFiles | NotVisible | Unavailable, log: str
) -> Iterator[Diagnosis]:
    """Warn that a short write may have corrupted the AOF, unless the file itself was checked.

    Args:
        facts: Facts about the server.
        files: The server's data files.
        log: The tail of the server's log, or empty if it was not read.
    """
    info = {} if isinstance(facts.info, Unavailable) else dict(facts.info)
    if facts.provider and not facts.provider.is_container:  # The provider manages the files.
        return
    failures = parse_write_failures(log)
    is_read = isinstance(files, DataFiles) and not files.unread
    if info.get("aof_last_write_status") != "ok" or is_read or failures.is_repaired:
        return
    if not failures.line and not is_aof_corruption_likely(info):
        return
    commands = facts.commands
    reset = None
    heal = commands.sturdis("doctor", "--heal")
    if not failures.line:  # INFO does not show when the last rewrite happened
        reset = make_step(
            "then reset the statistics. Without access to the server's log or files, Sturdis "
            "keeps reporting this problem until you do",
            commands.redis("config", "resetstat"),
        )
    yield Diagnosis.create(
        id="aof.cut_short",
        severity=Severity.SERIOUS,
        title="do not restart: the disk was full, and the append-only file may no longer load",
        summary=f"the server's log shows: {failures.line}"
        if failures.line
        else (
            f"writes were refused earlier (errorstat_MISCONF {info[f'errorstat_{MISCONF}']}) and "
            "are now accepted again"
        ),
        impact="If a full disk interrupts a write to an append-only file that has been rewritten "
        "before, zero bytes are left in the middle of the file. The server stops reporting an "
        "error, but it will fail to start next time. The data in memory is intact.",
        steps=(
            make_step(
                "rewrite the append-only file now, before any restart",
                commands.redis("bgrewriteaof"),
                effect=Effect.REWRITES_AOF,
            ),
            make_step("or let Sturdis repair it", heal, effect=Effect.REWRITES_AOF),
            reset,
        ),
    )
