"""Decides whether lost jobs can be restored automatically.

Jobs are restored only if a restart or failover explains the loss, and only to the server that lost
them. Uncertain cases are left to an operator.
"""

from collections.abc import Mapping, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq.rules import MAX_CLOCK_SKEW_MS
from sturdis.data.archive.records.losses import RestartDataState
from sturdis.data.archive.records.restores import Outage
from sturdis.data.archive.status.interface import OpenLoss
from sturdis.data.ledger.rollbacks import EMPTY_AOF_BYTES, UPTIME_ERROR_MS
from sturdis.model.auto_restore import AutoRestore
from sturdis.text import units

MAX_UNOBSERVED_MS = 5_000
"""Default for `--max-unobserved`. Jobs that ran during this window will run again."""

MAX_AGE_MS = 15 * 60_000
"""Older losses are skipped: the server may have been merely unreachable, or fixed manually."""

MAX_RESTARTS = 2
CRASH_LOOP_WINDOW_MS = 10 * 60_000
"""Time window for detecting a crash loop, which the restored jobs may be causing."""

MAX_OVERLAP_MS = 10 * 60_000
"""Maximum time that a hosting platform is expected to run the old and new servers at once."""

BACKUP_CATCH_UP_MS = 60_000
"""How long the backup may take to reflect which jobs a restore skipped."""

MAX_IDLE_QUEUE_KEYS = 6
"""Maximum number of keys in a Bull queue that has no backlog."""

MEMORY_OVERHEAD_FACTOR = 2
"""Approximate upper bound on a job's memory usage relative to its exported size."""

MAX_MEMORY_PERCENT = 90


class KeySampleSummary(Struct, frozen=True):
    """The result of sampling a server's keys."""

    has_older_data: bool = True
    """Whether any key might predate the outage, when the application used another server."""
    has_other_keys: bool = True
    """Whether there may be keys that do not belong to a Bull queue."""
    queues: int = 0
    has_restored_jobs: bool = False
    has_older_job: bool = True
    other_keys: int = 0
    """The estimated number of keys that belong to no queue."""
    deletions: int | None = None
    """Number of DEL and UNLINK calls since startup, or None if not reported."""


class ServerProcessInfo(Struct, frozen=True, kw_only=True):
    """Information about a server process, read from INFO."""

    run_id: str
    started_ms: int | None
    """Server start time, or None if the reported uptime is missing or implausible."""
    is_ready: bool = True
    """Whether the server is a master and has finished loading."""
    replication_id: str = ""
    offset: int = 0
    inherited_id: str = ""
    inherited_offset: int = 0
    """Replication offset inherited from the previous master or snapshot, if known."""
    started_empty: bool = False
    """Whether INFO confirms that the server started with no keys."""
    keys: int = 0
    loaded_keys: int | None = None
    """The number of keys loaded from the RDB at startup, or None if not reported."""
    aof_bytes: int = 0
    """AOF size at startup or after the last rewrite."""
    aof_current_bytes: int = 0
    flushes: int | None = 0
    """Number of FLUSHALL and FLUSHDB calls since startup, or None if not reported."""
    evicted_keys: int = 0
    used_memory: int = 0
    maxmemory: int = 0
    contents: KeySampleSummary = KeySampleSummary()

    def has_started_after(self, time_ms: int) -> bool:
        """Return whether the server started after the given time, based on its uptime."""
        return self.started_ms is not None and self.started_ms + UPTIME_ERROR_MS > time_ms


class DecisionContext(Struct, frozen=True, kw_only=True):
    """The inputs to an auto-restore decision, read from the backup and the server."""

    server: ServerProcessInfo
    outages: Sequence[Outage]
    """Recent outages, oldest first. `server` is the process seen after the latest outage."""
    losses: Mapping[OpenLoss, Outage]
    """Maps each unresolved loss that has not been declined to the outage that caused it."""
    points: Sequence[str] = ()
    """Restore points before the latest outage, even if no unfinished jobs were lost."""
    records: Sequence[AutoRestore] = ()
    """Auto-restore records for earlier server processes."""
    may_be_copy: bool = False
    is_rolled_back: bool = False
    """Whether a comparison of the jobs has shown that the server has older data."""
    now_ms: int


def decide(situation: DecisionContext, max_unobserved_ms: int) -> AutoRestore:
    """Decide whether to restore, and return a `started` or `skipped` record."""
    server = situation.server
    newest_outage = situation.outages[-1]
    losses = situation.losses
    outages = {newest_outage, *losses.values()}
    startup_state = classify_startup_state(situation)
    long_outages = [
        outage for outage in outages if outage.last_contact.unobserved_ms > max_unobserved_ms
    ]
    # After a long unobserved period, such a snapshot may have been saved after a flush.
    if startup_state == "empty" and not long_outages and _has_loaded_only_other_keys(situation):
        startup_state = "older"
    restarts_ms = {record.run_id: record.time_ms for record in situation.records}
    restarts_ms |= {outage.run_id: outage.answered_ms for outage in situation.outages}
    current_ms = min(outage.last_contact.current_ms for outage in outages)
    reason = (
        check_flush_or_eviction(server)
        or _find_other_explanation(startup_state, server, newest_outage)
        or _check_return(server, situation.outages)
        or _check_timing(current_ms, [*restarts_ms.values()], situation.now_ms)
        or _check_earlier_flush(situation)
    )
    if situation.may_be_copy:
        reason = reason or "another deployment has used the backup, so they may be its jobs"
    record = AutoRestore(
        run_id=server.run_id,
        time_ms=situation.now_ms,
        state="skipped" if reason else "started",
        cause=find_cause(server, newest_outage),
        losses=tuple(dict.fromkeys(loss.short_id for loss in losses)),
        points=tuple(dict.fromkeys((*(loss.point for loss in losses), *situation.points))),
        queues=tuple(dict.fromkeys(queue for loss in losses for queue in loss.queues)),
        jobs=sum(loss.jobs or 0 for loss in losses),
        is_older=startup_state == "older",
        started_empty=server.started_empty and all(loss.came_back != "older" for loss in losses),
        unobserved_ms=max(outage.last_contact.unobserved_ms for outage in outages),
        doubtful_until_ms=max((outage.answered_ms for outage in long_outages), default=0),
        reason=reason,
        has_written=False,
    )
    for previous in situation.records:
        if previous.run_id == newest_outage.last_contact.run_id:
            record = _carry_over_unfinished(record, previous, newest_outage)
    return record


def _carry_over_unfinished(
    record: AutoRestore, previous: AutoRestore, outage: Outage
) -> AutoRestore:
    """Carry over unfinished work from the restore into the previous server process."""
    is_interrupted = previous.state == "started"
    if is_interrupted:
        points = tuple(dict.fromkeys((*record.points, *previous.points)))
        record = replace(record, points=points, is_resumed=True)
        if not (previous.has_written or previous.doubtful_until_ms):
            record = replace(record, untouched_points=previous.points)
    # Jobs withheld by the previous restore may be part of the new loss, so withhold them again.
    is_recent = outage.last_contact.current_ms - previous.time_ms < BACKUP_CATCH_UP_MS
    if is_interrupted or (previous.may_have_run and is_recent):
        record = replace(
            record,
            unobserved_ms=max(record.unobserved_ms, previous.unobserved_ms),
            doubtful_until_ms=max(record.doubtful_until_ms, previous.doubtful_until_ms),
            started_empty=record.started_empty and previous.started_empty,
        )
    return record


def finalize_record(record: AutoRestore) -> AutoRestore:
    """Finalize a restore record, marking it `skipped` if every job was withheld."""
    if not record.may_have_run:
        return record
    if record.reason:
        reason = record.reason
    elif record.doubtful_until_ms:
        period = units.format_duration(record.unobserved_ms / 1000)
        reason = f"they may have run while the server was not backed up for {period}"
    else:
        reason = "their queue has no events to show whether they have since run or been removed"
    if record.jobs or record.schedulers:
        return replace(record, reason=reason)
    return replace(record, state="skipped", jobs=record.may_have_run, reason=reason)


def find_cause(server: ServerProcessInfo, outage: Outage) -> Literal["restart", "failover"]:
    """Return whether the server process changed because of a restart or a failover.

    It was a failover if the new process was running as a replica before the outage.
    """
    is_new = server.has_started_after(outage.last_contact.answered_ms)
    return "failover" if server.inherited_id and not is_new else "restart"


def classify_startup_state(situation: DecisionContext) -> RestartDataState:
    """Determine whether the server restarted empty or with an older copy of its data."""
    server = situation.server
    outage = situation.outages[-1]
    last_contact = outage.last_contact
    states = {loss.came_back for loss in situation.losses}
    newest_states = {loss.came_back for loss, cause in situation.losses.items() if cause == outage}
    shares_history = (
        bool(last_contact.replication_id) and server.inherited_id == last_contact.replication_id
    )
    lacks_writes = shares_history and server.inherited_offset < last_contact.offset
    if situation.is_rolled_back or lacks_writes or "older" in newest_states:
        return "older"
    # This outage lost nothing, so the server has all the data of an earlier process whose restore
    # did not finish.
    if not newest_states and situation.losses and "" not in states and not server.started_empty:
        is_ours = shares_history or server.contents.has_restored_jobs or "older" in states
        return "older" if is_ours else "empty"
    # The server has every write up to the last contact, so a client deleted the jobs.
    if "" in states or (shares_history and not server.loaded_keys):
        return ""
    return "older" if _has_only_idle_bull_queues(server) else "empty"


def _has_only_idle_bull_queues(server: ServerProcessInfo) -> bool:
    """Return whether the server holds nothing but idle Bull queues.

    Such queues cannot identify the server, but have no data to conflict with either.
    """
    contents = server.contents
    is_small = 0 < (server.loaded_keys or 0) <= MAX_IDLE_QUEUE_KEYS * contents.queues
    return is_small and not (contents.has_older_data or contents.has_other_keys)


def _has_loaded_only_other_keys(situation: DecisionContext) -> bool:
    """Return whether the server restarted from a snapshot that is older than all of its queues."""
    server = situation.server
    contents = server.contents
    last_contact = situation.outages[-1].last_contact
    has_restarted = server.has_started_after(last_contact.answered_ms)
    has_other_source = server.inherited_id or server.aof_current_bytes or contents.has_older_job
    if has_other_source or not (has_restarted and server.loaded_keys and contents.other_keys):
        return False
    # Otherwise the snapshot may have had the jobs, and a client may have deleted them since.
    keys_without_jobs = last_contact.keys - sum(loss.jobs or 0 for loss in situation.losses)
    is_too_small = server.loaded_keys <= min(contents.other_keys, keys_without_jobs)
    return is_too_small or contents.deletions == 0


def _check_earlier_flush(situation: DecisionContext) -> str:
    """Refuse the jobs of a server that was seen empty after it was last backed up."""
    if situation.server.loaded_keys is None:  # a proxy may not report its keys at all
        return ""
    first_seen_ms = {outage.run_id: outage.answered_ms for outage in situation.outages}
    for outage in situation.losses.values():
        contact = outage.last_contact
        # A process that was never backed up may have started empty.
        had_jobs = first_seen_ms.get(contact.run_id, 0) < contact.current_ms < contact.answered_ms
        if had_jobs and not contact.keys:
            return "the server was already empty before it restarted, so a client has deleted them"
    return ""


def _check_return(server: ServerProcessInfo, outages: Sequence[Outage]) -> str:
    """Refuse the jobs of a server that was mistaken for this one's successor."""
    was_seen_before = any(outage.last_contact.run_id == server.run_id for outage in outages)
    has_failed_back = server.inherited_id == outages[-1].last_contact.replication_id != ""
    if was_seen_before and not has_failed_back:
        return "this server has not restarted, and another server was backed up in the meantime"
    return ""


def _check_timing(current_ms: int, restarts_ms: Sequence[int], now_ms: int) -> str:
    """Return the reason why it is too late or too risky to restore, or an empty string.

    The reason is worded to follow "because".
    """
    if now_ms - current_ms > MAX_AGE_MS:
        return (
            f"the backup was last current {units.format_duration((now_ms - current_ms) / 1000)} ago"
        )
    restarts = sum(now_ms - time_ms <= CRASH_LOOP_WINDOW_MS for time_ms in restarts_ms)
    if restarts > MAX_RESTARTS:
        return (
            f"the server restarted {restarts} times in "
            f"{units.format_duration(CRASH_LOOP_WINDOW_MS / 1000)}"
        )
    return ""


def check_flush_or_eviction(server: ServerProcessInfo) -> str:
    """Describe any flush or eviction since startup, which may be intentional or recur."""
    if server.flushes:
        return "a client has also called FLUSHALL or FLUSHDB"
    if server.evicted_keys:
        return "the server has evicted keys"
    return ""


def _is_unrelated_server(
    startup_state: RestartDataState, server: ServerProcessInfo, outage: Outage
) -> bool:
    """Return whether a server was in use elsewhere before it took over this address."""
    last_ms = outage.last_contact.answered_ms
    if server.has_started_after(last_ms):
        return False
    is_old = server.started_ms is not None and server.started_ms < last_ms - MAX_OVERLAP_MS
    if is_old and not server.inherited_id:
        return True
    return startup_state != "older" and server.contents.has_older_data


def _find_other_explanation(
    startup_state: RestartDataState, server: ServerProcessInfo, outage: Outage
) -> str:
    """Return a possible cause of the loss other than a restart, or an empty string.

    The cause is worded to follow "because".
    """
    if not startup_state:
        return "a client may have deleted them, or this may be another server"
    if startup_state == "empty" and (reason := _check_empty_start(server, outage)):
        return reason
    if _is_unrelated_server(startup_state, server, outage):
        return "another server answers at this address"
    return ""


def _check_empty_start(server: ServerProcessInfo, outage: Outage) -> str:
    # An unobserved deletion would be in the incremental part of the AOF.
    is_unobserved = outage.last_contact.unobserved_ms > 0
    aof_bytes = max(server.aof_bytes, server.aof_current_bytes if is_unobserved else 0)
    if server.loaded_keys or aof_bytes > EMPTY_AOF_BYTES:
        return (
            "the server started with data. A client may have deleted the jobs since, or this may "
            "be another server"
        )
    if server.loaded_keys is None and server.flushes is None:
        return "the server does not report whether it started empty or was flushed"
    return ""


def check_later_deletion(outage: Outage, newest_job_ms: int) -> str:
    """Return the reason why the restart cannot explain the loss, or an empty string."""
    if newest_job_ms > outage.answered_ms + MAX_CLOCK_SKEW_MS:
        return "some of them were added after the restart, so a client has deleted them"
    return ""


def check_free_memory(server: ServerProcessInfo, file_bytes: int) -> str:
    """Return a message if the exported jobs will not fit in memory, or an empty string."""
    required_bytes = MEMORY_OVERHEAD_FACTOR * file_bytes
    if (
        not server.maxmemory
        or server.used_memory + required_bytes <= server.maxmemory * MAX_MEMORY_PERCENT // 100
    ):
        return ""
    return (
        f"they need up to {units.human_bytes(required_bytes)}, and the server already uses "
        f"{units.human_bytes(server.used_memory)} of {units.human_bytes(server.maxmemory)}"
    )
