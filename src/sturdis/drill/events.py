"""What happened to jobs and to the server during a drill, one event a line of the ledger's log.

A job is known by the UUID in its data, never by BullMQ's job id: after a rollback BullMQ gives out
ids again, and a lost job would look like the new one with its id.

All times are whole milliseconds since 1970, by the clock of the machine that wrote them.
"""

from enum import Enum
from typing import Literal

import msgspec

from sturdis.formats import FIRST


class PhaseName(Enum):
    """A part of a run."""

    STEADY = "steady"
    """Load begins, until jobs are added and processed."""
    LOAD = "load"
    """Load continues undisturbed, for as long as the seed says."""
    FAULT = "fault"
    """The target is broken."""
    OBSERVE = "observe"
    """It stays broken."""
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
    """Something that happened at a time, in milliseconds since 1970."""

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
    """The server refused the add at its first write: the job is still the producer's."""

    uuid: str
    reason: str


class InDoubt(_Event, frozen=True, tag="in doubt"):
    """The add ended, or never did, and whether the job exists is unknown."""

    uuid: str
    reason: str


class Started(_Event, frozen=True, tag="started"):
    """A processor was given the job."""

    uuid: str
    job_id: str
    worker: str
    starts: int
    """How often a worker got the job, by Redis, this time included (`ats`)."""
    attempts: int
    """How often the job had failed and been retried before, by Redis (`atm`)."""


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
    """Jobs that were added shortly before, and that its files or its successor lack."""
    files_read: bool = False
    """Whether these were read right after the kill, so that `unwritten` is complete."""
    late_fsyncs: int | None = None
    """By how much `aof_delayed_fsync` rose right before the kill; None: unknown."""
    fsyncs_seen_at: int | None = None
    """When its fsyncs were last seen (ms since 1970); None: unknown, or it had none."""
    answered_at: int | None = None
    """When it last answered anything (ms since 1970); None: unknown."""
    most_lag: int | None = None
    """By how many milliseconds the replica that succeeded it could lag; None: none did."""


class Served(_Event, frozen=True, tag="served"):
    """The server answered again after a kill."""

    round: int
    pid: int


class Destroyed(_Event, frozen=True, tag="destroyed"):
    """Bytes of the data are gone: a fault destroyed them, or its repair cut them off."""

    round: int
    size: int
    """How many bytes."""
    uuids: tuple[str, ...] = ()
    """Jobs whose data is in these bytes, and maybe nowhere else."""
    everything: bool = False
    """Whether this was all data: every job that was acknowledged before may be lost."""


class PowerCut(_Event, frozen=True, tag="power cut"):
    """Some of what no fsync had covered is gone, since the kill of the same round."""

    round: int
    synced_at: int | None
    """When the last completed fsync of an increment began (ms since 1970); None: none did."""
    longest_fsync: int
    """Of all fsyncs until then, in milliseconds."""
    lost: int
    """Bytes of the increments that are gone."""
    unsynced: int
    """Bytes of the increments that no fsync had covered."""
    uuids: tuple[str, ...] = ()
    """Jobs whose data is in the bytes that are gone. A worker may still start one from memory."""
    at_stake: int = 0
    """Jobs whose data no fsync had covered."""


class Phase(_Event, frozen=True, tag="phase"):
    """A phase of the run, which began at `at`."""

    part: PhaseName
    round: int
    """0 before and after all rounds."""
    until: int
    """When it ended (ms since 1970)."""


ServerEvent = Killed | Served | Destroyed | PowerCut | Phase
"""What happened to the server, its data or the drill, and not to one job."""

JobEvent = Intent | Acknowledged | Rejected | InDoubt | Started | FailedOnPurpose | Done

Event = JobEvent | ServerEvent

_DECODER: msgspec.json.Decoder[Event] = msgspec.json.Decoder(Event)


def encode(event: Event) -> bytes:
    """Return the event as one line of the log, newline included."""
    return msgspec.json.encode(event) + b"\n"


def decode(line: bytes) -> Event | None:
    """Return the event in one line of the log; None: there is none."""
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
    """In none: its hash exists, and no worker will ever get it."""


class SurveyedJob(msgspec.Struct, frozen=True):
    """A job of the drill as Redis holds it at the end."""

    uuid: str
    job_id: str
    state: JobState
    failed_reason: str = ""
    starts: int = 0
    """`ats`: how often a worker got it."""
    stalls: int = 0
    """`stc`: how often a worker lost it."""


class Survey(msgspec.Struct, frozen=True):
    """All jobs of the drill as Redis holds them, read from `at` on while nothing moved."""

    at: int
    jobs: tuple[SurveyedJob, ...]
    format: int = FIRST
