"""The destination queue of a restore, and the scripts that write to it."""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import attrgetter
from typing import Literal
from weakref import WeakSet

from msgspec import Struct, msgpack
from msgspec.structs import replace

from sturdis.access.bullmq import rules, scripts
from sturdis.access.bullmq.export_format import (
    FULL_EXPORT_REASON,
    LIST_STATES,
    ORPHANED,
    JobLine,
    KeyLine,
    SchedulerLine,
    get_priority,
)
from sturdis.access.bullmq.next_jobs import NextJobFinder
from sturdis.access.bullmq.reader import DEDUPLICATION, EXTRA_KEY_SUFFIXES
from sturdis.access.local import clock
from sturdis.access.redis import budget, keyspace
from sturdis.access.redis.client import RedisConnection
from sturdis.model.bullmq import layout
from sturdis.model.bullmq.identity import NextJobIndex
from sturdis.model.bullmq.queues import FINISHED_STATES, Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import Command, ErrorReply, Reply, as_int, decode_strings

BATCH_SIZE = 60
"""Number of jobs restored per script call. This blocks other clients for about 3 ms."""

BATCH_BYTES = 1 << 20

CHECK_BATCH_SIZE = 2 * BATCH_SIZE

BATCH_SECONDS = 0.003

MAX_PIPELINE_DEPTH = 16

SCRIPT_TIMEOUT_SECONDS = 120.0
"""The timeout is generous because a single job can be as large as 1 GiB."""

UNKNOWN_LOCK = "sturdis:restored"
"""Stands in for an unknown token, so that the job does not start again while it may still run."""

Action = Literal["head", "search", "stage", "note", "check"]
"""What jobs.lua does with a batch.

`head` pushes waiting jobs to the head of their list, and `search` inserts each behind the job that
was ahead of it. `stage` writes their keys but does not list them yet. `note` only records jobs that
need no restore. `check` writes nothing, and can also give these verdicts:

- `staged`: an interrupted restore has written its keys.
- `childless`: it waits for children, but its set of children is gone.
- `renamed`: it exists as ID-TIMESTAMP.
- `unmarked`: the server knows its file, but has no record of its removal.
- `unscored STAMP LOCKED COMPLETED`: its hash exists, but it is in no sorted set.
"""

_METADATA_PARTS = {name: name.encode() for name in (DEDUPLICATION, "expiries")}

_PARTS = EXTRA_KEY_SUFFIXES | _METADATA_PARTS
_get_parts = attrgetter(*_PARTS)

_LINKS_WITHOUT_MSGPACK: WeakSet[RedisConnection] = WeakSet()

_KEYS_BY_STATE = {**dict.fromkeys(LIST_STATES, "wait"), ORPHANED: ""}


class RestoreEntry(Struct, frozen=True):
    """A job prepared for the restore scripts."""

    line: JobLine
    """The job's line, with any new ids for itself, its parent and its children."""
    saved_id: str
    stamp: str = ""
    """The timestamps of an orphaned hash at inspection, or one of `stuck.STUCK_KINDS`."""
    has_not_run: bool = False
    """Whether the job is known not to have run, even though its removal was not recorded."""
    is_running: bool = False
    """Whether an active job is restored as active and locked, and not as waiting."""

    @property
    def mark(self) -> bytes:
        """The `ID@TIMESTAMP` field that marks the job as restored. Empty for finished jobs.

        For a full export it also has the file's ID, since a job can be lost twice.
        """
        return to_bytes(self._format_mark())

    def _format_mark(self) -> str:
        line = self.line
        if line.state in FINISHED_STATES or line.state == ORPHANED:
            return ""
        mark = f"{self.saved_id}@{line.fields['timestamp']}"
        return f"{mark}@{line.file}" if line.reason == FULL_EXPORT_REASON else mark

    def build_identity_args(self) -> list[bytes | str]:
        """Build the arguments that identify the job to jobs.lua."""
        line = self.line
        file = "" if self.has_not_run else line.file
        mark = self._format_mark()  # as text, since Lua cannot unpack MessagePack's binary type
        return [line.id, line.fields["timestamp"], line.fields.get("name", ""), mark, file]

    def build_content_args(self) -> list[bytes | int | str]:
        """Return the job's state, place, priority and keys, as arguments for jobs.lua."""
        job = self.line
        part = _KEYS_BY_STATE.get(job.state, job.state)
        keys: list[bytes | int | str] = [b"", 2 * len(job.fields)]
        for pair in job.fields.items():
            keys += pair
        key_count = 1
        if job.reason == FULL_EXPORT_REASON and (
            held_mark := rules.build_held_mark(replace(job, id=self.saved_id))
        ):
            keys += ("held mark", 1, held_mark)
            key_count += 1
        if any(contents := _get_parts(job)):
            for suffix, values in zip(_PARTS.values(), contents, strict=True):
                if values:
                    keys += (suffix, len(values), *values)
                    key_count += 1
        position = ("active", job.lock or UNKNOWN_LOCK) if self.is_running else (part, job.place)
        return [*position, str(get_priority(job)), key_count, *keys]


def _pack_plain_jobs(entries: Sequence[RestoreEntry], *, with_content: bool) -> bytes | None:
    """Pack a batch into one argument for jobs.lua, or return None unless all jobs are plain."""
    rows = []
    for entry in entries:
        job = entry.line
        state = job.state
        if entry.stamp or entry.is_running or state == "waiting-children" or any(_get_parts(job)):
            return None
        row: list[object] = [*entry.build_identity_args()]
        if with_content:
            fields = [*chain.from_iterable(job.fields.items())]
            row += (_KEYS_BY_STATE.get(state, state), job.place, get_priority(job), fields)
        rows.append(row)
    try:
        return msgpack.encode(rows)
    except UnicodeEncodeError:  # binary data
        return None


def estimate_job_bytes(job: JobLine) -> int:
    """Estimate a job's share of a batch in bytes. Each child link costs an extra command."""
    entries = len(job.dependencies) + len(job.unsuccessful)
    return sum(map(len, [*job.fields.values(), *job.logs, *job.processed])) + 2_000 * entries


def batch_entries(
    entries: Iterable[RestoreEntry], limit: int, most_bytes: int = BATCH_BYTES
) -> Iterator[list[RestoreEntry]]:
    """Yield entries in batches limited to `limit` jobs and roughly `most_bytes` bytes."""
    batch: list[RestoreEntry] = []
    size = 0
    for entry in entries:
        batch.append(entry)
        size += estimate_job_bytes(entry.line)
        if len(batch) >= limit or size >= most_bytes:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


class DestinationQueue(Struct, frozen=True):
    """A queue being restored. Methods raise TargetError if the server rejects a command."""

    conn: RedisConnection
    """The connection to the queue's master."""
    queue: Queue
    release: int
    again: bool
    """Whether to restore jobs that are already marked as restored."""
    new_ids: bool = False
    """Whether to restore jobs whose deduplication IDs are already in use."""
    is_plan: bool = False
    """Whether the scheduler and key methods and `repair_references` run in dry-run mode."""
    last_id: int = 0
    """The value to which the ID counter has been raised. No job is written once it is lower."""

    @property
    def link(self) -> tuple[RedisConnection, int | None]:
        """The connection and the database. Queues that share both can share a pipeline."""
        return self.conn, self.queue.db

    @property
    def batch_bytes(self) -> int:
        """The size of a batch of jobs that fits into the server's free memory.

        The server holds a request up to three times: as received, as arguments, and in Lua.
        """
        return min(BATCH_BYTES, budget.reply_limits(self.conn).batch // 3)

    @property
    def pipeline_depth(self) -> int:
        """Number of batches to pipeline, limited to about one round trip of server time."""
        return max(1, int(min(MAX_PIPELINE_DEPTH, self.conn.round_trip_seconds / BATCH_SECONDS)))

    def run(self, name: scripts.ScriptName, *arguments: str | bytes | int) -> Reply:
        """Run a script on the queue and return its reply."""
        with (
            keyspace.using_database(self.conn, self.queue.db),
            self.conn.override_timeout(SCRIPT_TIMEOUT_SECONDS),
        ):
            reply = scripts.run(self.conn, name, self.queue, self.release, *arguments)
        return self.require_success(reply)

    def require_success(self, reply: Reply) -> Reply:
        """Return a script's reply, unless it is an error."""
        if isinstance(reply, ErrorReply):
            error = scripts.script_rejected_error(
                self.conn, f"restore jobs into {self.queue}", self.queue, reply
            )
            if "OOM" in reply.text:  # the usual advice, to clean, might delete restored jobs
                error.do = (
                    "increase maxmemory, then run the command again to continue where it stopped"
                )
            raise error
        return reply

    def require_permissions(self) -> None:
        """Check for write permission on the queue's keys, without changing anything."""
        self.run("restore_queue", "plan permissions")

    def get_wait_list_key(self) -> str:
        """Return the key that waiting jobs belong in."""
        return decode_strings(self.run("restore", *self.build_arguments("check", ())))[0]

    def run_batch(self, action: Action, entries: Sequence[RestoreEntry]) -> Sequence[str]:
        """Run jobs.lua, and return a `Verdict` for each job, such as "back" or "present"."""
        if not (reply := self.run("restore", *self.build_arguments(action, entries))):
            _LINKS_WITHOUT_MSGPACK.add(self.conn)
            reply = self.run("restore", *self.build_arguments(action, entries))
        return decode_strings(reply)[1:]

    def build_arguments(
        self, action: Action, entries: Sequence[RestoreEntry], required_mark: bytes = b""
    ) -> Command:
        """Return the arguments of jobs.lua for a batch."""
        header = action, clock.now_ms(), int(self.again), self.last_id, required_mark
        return *header, *self._encode_jobs(action, entries)

    def _encode_jobs(
        self, action: Action, entries: Sequence[RestoreEntry]
    ) -> list[bytes | int | str]:
        if entries and self.conn not in _LINKS_WITHOUT_MSGPACK:
            packed = _pack_plain_jobs(entries, with_content=action != "check")
            # Unpacking makes another copy in the server's memory.
            if packed and 2 * len(packed) <= self.batch_bytes:
                return [packed]
        arguments: list[bytes | int | str] = []
        for entry in entries:
            is_unique = entry.line.deduplication and entry.mark and not self.new_ids
            arguments += entry.build_identity_args()
            arguments += entry.line.deduplication[:2] if is_unique else ("", "-1")
            if action != "check":
                arguments.append(entry.stamp)
                arguments += entry.build_content_args()
        return arguments

    def write_schedulers(self, lines: Sequence[SchedulerLine]) -> int:
        """Add any missing schedulers and return the number added."""
        arguments: list[str | bytes | int] = []
        for line in lines:
            arguments += [to_bytes(line.id), line.next, 2 * len(line.fields)]
            arguments += flatten_pairs(line.fields.items())
        return as_int(self.run("restore_queue", self.format_action("schedulers"), *arguments))

    def find_superseded_jobs(
        self, lines: Sequence[SchedulerLine], saved_jobs: NextJobIndex | None = None
    ) -> Iterator[bytes]:
        """Yield the IDs of saved jobs that their scheduler has since replaced."""
        saved_jobs = saved_jobs or NextJobIndex()
        saved = {to_bytes(line.id): line.due_ms for line in lines}
        with keyspace.using_database(self.conn, self.queue.db):
            scores = self.conn.call_all(
                [("ZSCORE", self.queue.key("repeat"), name) for name in saved]
            )
            due_times = {
                name: layout.parse_due_time(score)
                for name, score in zip(saved, scores, strict=True)
                if isinstance(score, bytes)
            }
            finder = NextJobFinder(self.conn, self.queue, saved_jobs)
            candidates = finder.find_ids(due_times)
            ids = [*chain(*candidates.values())]
            counts = (
                self.conn.call_all([("EXISTS", self.queue.key(job)) for job in ids]) if ids else ()
            )
        live = {job for job, count in zip(ids, counts, strict=True) if count == 1}
        for name, next_ids in candidates.items():
            if live.intersection(next_ids):
                yield from (job for job in saved_jobs.get_ids(name, saved[name]) if job not in live)

    def write_keys(self, lines: Sequence[KeyLine]) -> int:
        """Add any missing keys that have not expired, and return the number added."""
        arguments: list[str | bytes | int] = []
        for line in lines:
            ttl_ms = -1 if line.expires is None else max(0, line.expires - clock.now_ms())
            suffix = to_bytes(line.key)
            if ttl_ms:
                arguments += [suffix, layout.classify(suffix).type or "", ttl_ms]
                arguments += [len(line.values), *map(to_bytes, line.values)]
        return as_int(self.run("restore_queue", self.format_action("keys"), *arguments))

    def repair_references(
        self, action: Literal["unlist", "link"], jobs: Sequence[Sequence[bytes]]
    ) -> list[str]:
        """Repair references to jobs that are about to be restored; return a verdict for each.

        `unlist` removes a deleted job's id from a list, and `link` makes a parent wait for its
        child again. `jobs` has each job's arguments for remnants.lua.
        """
        verdicts: list[str] = []
        while remaining := jobs[len(verdicts) :]:
            verdicts += decode_strings(
                self.run("restore_remnants", self.format_action(action), *chain(*remaining))
            )
        return verdicts

    def format_action(self, name: str) -> str:
        """Return a script's action, which is a dry run for a plan."""
        return f"plan {name}" if self.is_plan else name


def flatten_pairs(pairs: Iterable[tuple[str, str]]) -> list[bytes]:
    """Return a hash's fields and values as script arguments."""
    return [*map(to_bytes, chain.from_iterable(pairs))]
