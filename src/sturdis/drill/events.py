"""Events of jobs and of the server during a drill. Each is one line in the ledger's log.

A job is known by the UUID in its data, never by BullMQ's job id: after a rollback BullMQ gives out
ids again, and a lost job would look like the new one with its id.

All times are whole milliseconds since 1970, by the clock of the machine that wrote them.

A drill injects its fault once in each round. An increment is an incremental AOF file.
"""

from enum import Enum
from typing import Literal

import msgspec

from sturdis.model.formats import FIRST


class PhaseName(Enum):
    """A part of a run."""

    STEADY = "steady"
    """Load begins, until jobs are added and processed."""
    LOAD = "load"
    """Load runs undisturbed, for a random time derived from the seed."""
    FAULT = "fault"
    """The fault is injected."""
    OBSERVE = "observe"
    """The fault stays in effect."""
    UNDO = "undo"
    """The fault is undone, until the target serves again."""
    RECOVERY = "recovery"
    """Clients reconnect, until an add is acknowledged."""
    SETTLE = "settle"
    """No more jobs are added; stalled ones go to a worker again, and all are processed."""
    SURVEY = "survey"
    """All jobs in Redis are read."""


class _Line(msgspec.Struct, frozen=True, kw_only=True):
    """Every line has its format version, so a line of another version is never an event."""

    format: Literal[1] = 1


class _Event(_Line, frozen=True, tag_field="event", forbid_unknown_fields=True):
    """Base of all events. `at` is in milliseconds since 1970."""

    at: int


class Intent(_Event, frozen=True, tag="intent"):
    """A producer is about to add a job; on disk before the add is sent."""

    uuid: str
    queue: str
    kind: str
    delay: int = 0
    """How long the job must wait before it may start, in milliseconds."""
    parent: str = ""
    """UUID of the job that this one is a child of."""


class Acknowledged(_Event, frozen=True, tag="acknowledged"):
    """The add returned: from now on the job must not be lost."""

    uuid: str
    job_id: str


class Rejected(_Event, frozen=True, tag="rejected"):
    """The server refused the add at its first write, so the producer knows that it failed."""

    uuid: str
    reason: str


class InDoubt(_Event, frozen=True, tag="in doubt"):
    """The add failed or never returned, and whether the job exists is unknown."""

    uuid: str
    reason: str


class Started(_Event, frozen=True, tag="started"):
    """A processor was given the job."""

    uuid: str
    job_id: str
    worker: str
    starts: int
    """BullMQ's `ats`: how many times the job has been started, including this time."""
    attempts: int
    """BullMQ's `atm`: how many attempts had failed before this start."""


class FailedOnPurpose(_Event, frozen=True, tag="failed on purpose"):
    """A processor failed the job as planned, so that BullMQ retries it."""

    uuid: str
    job_id: str
    worker: str
    starts: int


class Done(_Event, frozen=True, tag="done"):
    """A processor did the job's work; on disk before the processor returns."""

    uuid: str
    job_id: str
    worker: str
    starts: int


class Killed(_Event, frozen=True, tag="killed"):
    """The server's process was ended with SIGKILL."""

    round: int
    pid: int
    delayed_fsyncs: int | None
    """`aof_delayed_fsync` since the server's start, as last seen; None: unknown."""
    fsync_pending: bool | None
    """Whether an fsync was under way when last seen; None: unknown."""
    unwritten: tuple[str, ...] = ()
    """UUIDs of recently added jobs that are missing from the AOF, or from the new master."""
    files_read: bool = False
    """Whether the data was read right after the kill, so that `unwritten` is complete."""
    late_fsyncs: int | None = None
    """By how much `aof_delayed_fsync` rose right before the kill; None: unknown."""
    fsyncs_seen_at: int | None = None
    """When the fsync counters were last read (ms since 1970); None if unknown, or without AOF."""
    answered_at: int | None = None
    """When the server last replied (ms since 1970); None if unknown."""
    most_lag: int | None = None
    """Maximum lag of the promoted replica in milliseconds; None if there was no failover."""


class Served(_Event, frozen=True, tag="served"):
    """The server answered again after a kill."""

    round: int
    pid: int


class Destroyed(_Event, frozen=True, tag="destroyed"):
    """Data was lost: a fault destroyed it, or the repair truncated it."""

    round: int
    size: int
    """Bytes lost."""
    uuids: tuple[str, ...] = ()
    """Jobs whose data was in the lost bytes, and perhaps nowhere else."""
    everything: bool = False
    """Whether this was all data: every job that was acknowledged before may be lost."""


class PowerCut(_Event, frozen=True, tag="power cut"):
    """A simulated power cut discarded unsynced data after the kill of the same round."""

    round: int
    synced_at: int | None
    """When the last completed fsync of an increment began (ms since 1970); None: none did."""
    longest_fsync: int
    """Duration of the longest fsync so far, in milliseconds."""
    lost: int
    """Bytes of the increments that are gone."""
    unsynced: int
    """Bytes of the increments that no fsync had covered."""
    uuids: tuple[str, ...] = ()
    """Jobs whose data is in the bytes that are gone. A worker may still start one from memory."""
    at_stake: int = 0
    """Number of jobs whose data no fsync had covered."""


class Phase(_Event, frozen=True, tag="phase"):
    """A phase of the run, which began at `at`."""

    part: PhaseName
    round: int
    """0 before and after all rounds."""
    until: int
    """When it ended (ms since 1970)."""


ServerEvent = Killed | Served | Destroyed | PowerCut | Phase
"""Events that concern the server, its data or the drill, as opposed to a single job."""

JobEvent = Intent | Acknowledged | Rejected | InDoubt | Started | FailedOnPurpose | Done

Event = JobEvent | ServerEvent

_DECODER: msgspec.json.Decoder[Event] = msgspec.json.Decoder(Event)


def encode(event: Event) -> bytes:
    """Return the event as one line of the log, newline included."""
    return msgspec.json.encode(event) + b"\n"


def decode(line: bytes) -> Event | None:
    """Return the event in one line of the log, or None if the line is not a valid event."""
    try:
        return _DECODER.decode(line)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None


class JobState(Enum):
    """Where a job is in Redis: the list or set that holds its id."""

    WAIT = "wait"
    PAUSED = "paused"
    ACTIVE = "active"
    DELAYED = "delayed"
    PRIORITIZED = "prioritized"
    WAITING_CHILDREN = "waiting-children"
    COMPLETED = "completed"
    FAILED = "failed"
    ORPHAN = "orphan"
    """The job's hash exists, but no list or set holds its id, so no worker will get it."""


class SurveyedJob(msgspec.Struct, frozen=True):
    """A job of the drill as Redis holds it at the end."""

    uuid: str
    job_id: str
    state: JobState
    failed_reason: str = ""
    starts: int = 0
    """BullMQ's `ats`: how many times the job was started."""
    stalls: int = 0
    """BullMQ's `stc`: how many times the job stalled."""


class Survey(msgspec.Struct, frozen=True):
    """A snapshot of all jobs of the drill in Redis, read from `at` on with the load stopped."""

    at: int
    jobs: tuple[SurveyedJob, ...]
    format: int = FIRST
