"""Job and server events recorded during a drill, one per line of the event log.

Jobs are identified by the UUID in their data rather than by BullMQ job ID. BullMQ reuses IDs after
a rollback, so a lost job could be mistaken for a new one.

All timestamps are Unix time in integer milliseconds, from the writing machine's clock.

A drill injects its fault once in each round. An increment is an incremental AOF file.
"""

from enum import Enum
from typing import Literal

import msgspec

from sturdis.model.formats import FIRST_VERSION


class PhaseName(Enum):
    """A phase of a drill run."""

    STEADY = "steady"
    """The load starts and runs until jobs are being added and processed."""
    LOAD = "load"
    """The load runs without faults for a random duration derived from the seed."""
    FAULT = "fault"
    """The fault is injected."""
    OBSERVE = "observe"
    """The fault stays in effect."""
    UNDO = "undo"
    """The fault is reverted, and the drill waits for the server to recover."""
    RECOVERY = "recovery"
    """Clients reconnect. Ends when a job is successfully added."""
    SETTLE = "settle"
    """No new jobs are added while the remaining jobs, including stalled ones, are processed."""
    SURVEY = "survey"
    """All jobs in Redis are scanned."""


class _LogRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A log record with a format version, so that records of other versions are rejected."""

    format: Literal[1] = 1


class _Event(_LogRecord, frozen=True, tag_field="event", forbid_unknown_fields=True):
    """Base class for events. `at` is Unix time in milliseconds."""

    at: int


class AddAttempted(_Event, frozen=True, tag="intent"):
    """A producer is about to add a job. This is written to disk before the request is sent."""

    uuid: str
    queue: str
    kind: str
    delay: int = 0
    """The job's delay in milliseconds."""
    parent: str = ""
    """UUID of the parent job."""


class AddAcknowledged(_Event, frozen=True, tag="acknowledged"):
    """The server acknowledged the job, so it must not be lost."""

    uuid: str
    job_id: str


class AddRejected(_Event, frozen=True, tag="rejected"):
    """The server rejected the job's first write, so the job was definitely not added."""

    uuid: str
    reason: str


class AddOutcomeUnknown(_Event, frozen=True, tag="in doubt"):
    """Adding a job failed or never returned, so the job may or may not exist."""

    uuid: str
    reason: str


class JobStarted(_Event, frozen=True, tag="started"):
    """A worker started processing the job."""

    uuid: str
    job_id: str
    worker: str
    starts: int
    """Number of times the job has been started, including this one (BullMQ's `ats`)."""
    attempts: int
    """Number of previous failed attempts (BullMQ's `atm`)."""


class PlannedJobFailure(_Event, frozen=True, tag="failed on purpose"):
    """A processor deliberately failed the job to trigger a BullMQ retry."""

    uuid: str
    job_id: str
    worker: str
    starts: int


class JobProcessed(_Event, frozen=True, tag="done"):
    """A worker processed the job. This is written to disk before the processor returns."""

    uuid: str
    job_id: str
    worker: str
    starts: int


class ServerKilled(_Event, frozen=True, tag="killed"):
    """The server process was killed with SIGKILL."""

    round: int
    pid: int
    delayed_fsyncs: int | None
    """The last observed value of `aof_delayed_fsync`, or None if unknown."""
    fsync_pending: bool | None
    """Whether an fsync was in progress at the last check, or None if unknown."""
    unwritten: tuple[str, ...] = ()
    """UUIDs of recently added jobs that are missing from the AOF, or from the new master."""
    files_read: bool = False
    """Whether the data was read right after the kill, so that `unwritten` is complete."""
    late_fsyncs: int | None = None
    """The increase in `aof_delayed_fsync` just before the kill, or None if unknown."""
    fsyncs_seen_at: int | None = None
    """Unix time in milliseconds of the last fsync counter read, or None if unknown or AOF is off.
    """
    answered_at: int | None = None
    """Unix time in milliseconds of the server's last reply, or None if unknown."""
    most_lag: int | None = None
    """Maximum lag of the promoted replica in milliseconds, or None if there was no failover."""


class ServerRecovered(_Event, frozen=True, tag="served"):
    """The server is responding again after being killed."""

    round: int
    pid: int


class DataDestroyed(_Event, frozen=True, tag="destroyed"):
    """Data was destroyed by a fault or truncated by the repair."""

    round: int
    size: int
    """Bytes lost."""
    uuids: tuple[str, ...] = ()
    """Jobs whose data was in the lost bytes and may not exist anywhere else."""
    everything: bool = False
    """Whether all data was destroyed, so that any acknowledged job may be lost."""


class PowerCutEvent(_Event, frozen=True, tag="power cut"):
    """A simulated power failure discarded unsynced data after this round's kill."""

    round: int
    synced_at: int | None
    """Start time of the last completed AOF fsync in Unix milliseconds, or None."""
    longest_fsync: int
    """Duration of the longest fsync so far, in milliseconds."""
    lost: int
    """Number of bytes lost from the incremental AOF files."""
    unsynced: int
    """Number of bytes in the incremental AOF files that had not been fsynced."""
    uuids: tuple[str, ...] = ()
    """Jobs whose data was in the lost bytes. A worker may still run them from memory."""
    at_stake: int = 0
    """Number of jobs whose data had not been fsynced."""


class PhaseEvent(_Event, frozen=True, tag="phase"):
    """A drill phase. `at` is its start time."""

    part: PhaseName
    round: int
    """The round number, or 0 for phases outside any round."""
    until: int
    """The end time in Unix milliseconds."""


ServerEvent = ServerKilled | ServerRecovered | DataDestroyed | PowerCutEvent | PhaseEvent
"""Events about the server, its data or the drill, rather than a single job."""

JobEvent = (
    AddAttempted
    | AddAcknowledged
    | AddRejected
    | AddOutcomeUnknown
    | JobStarted
    | PlannedJobFailure
    | JobProcessed
)

Event = JobEvent | ServerEvent

_DECODER: msgspec.json.Decoder[Event] = msgspec.json.Decoder(Event)


def encode(event: Event) -> bytes:
    """Encode an event as a newline-terminated log line."""
    return msgspec.json.encode(event) + b"\n"


def decode(line: bytes) -> Event | None:
    """Decode a log line, or return None if it is not a valid event."""
    try:
        return _DECODER.decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


class JobState(Enum):
    """A job's state, determined by which Redis list or set contains its ID."""

    WAIT = "wait"
    PAUSED = "paused"
    ACTIVE = "active"
    DELAYED = "delayed"
    PRIORITIZED = "prioritized"
    WAITING_CHILDREN = "waiting-children"
    COMPLETED = "completed"
    FAILED = "failed"
    ORPHAN = "orphan"
    """The job's hash exists but its ID is not in any list or set, so no worker will process it."""


class ScannedJob(msgspec.Struct, frozen=True):
    """A job's state in Redis at the end of a drill."""

    uuid: str
    job_id: str
    state: JobState
    failed_reason: str = ""
    starts: int = 0
    """Number of times the job was started (BullMQ's `ats`)."""
    stalls: int = 0
    """Number of times the job stalled (BullMQ's `stc`)."""


class JobScan(msgspec.Struct, frozen=True):
    """A snapshot of all drill jobs in Redis, taken at time `at` after the load stopped."""

    at: int
    jobs: tuple[ScannedJob, ...]
    format: int = FIRST_VERSION
