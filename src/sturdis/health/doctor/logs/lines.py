"""Tracks where and when each error occurred in a log, and which process logged it."""

import re
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING

from sturdis.health.doctor.logs import error_attribution
from sturdis.health.doctor.logs.times import LogTimestamp, parse_timestamp

if TYPE_CHECKING:
    from sturdis.health.doctor.logs.kinds import MessageTemplate

# For speed, timestamps are parsed only for an error's first `MAX_UNSAMPLED_LINES` lines, then one
# in `TIMESTAMP_SAMPLE_INTERVAL`, and the last of each process. A line with a new beginning is
# parsed too.
MAX_UNSAMPLED_LINES = 300
TIMESTAMP_SAMPLE_INTERVAL = 1009

MAX_PROCESSES = 50

_JOB_ID_PATTERN = re.compile(rb"\b(?:job|parent(?: job)?)(?:[ _]?id)?\W{1,5}([\w:{}-]{0,200}\w)")

_ROTATION_SUFFIX_PATTERN = re.compile(
    r"(?<![a-z])(?:std)?(?:error|err|out)(?![a-z])|\.log.*|\W\d{4}-?\d\d-?\d\d"
)

ProcessKey = tuple[str, bytes]
"""Identifies the logging process by `LogFile.base_name` and its Compose or kubectl prefix."""


@dataclass(eq=False)
class LogFile:
    """A log file or archive member."""

    name: str
    unit: str = "line"
    """The unit for positions: `line`, or `entry` for a JSON document."""
    positions: list[int] = field(default_factory=list)
    """Original file position of each scanned line. Empty if the file was not converted."""
    is_unconverted: bool = False
    """Whether the log is JSON, CSV or newest first, but too large or malformed to convert to
    chronological lines."""
    has_binary: bool = False
    lines: int = 0

    @cached_property
    def base_name(self) -> str:
        """The base name shared by `api-error.log`, `api-out.log` and their rotated files."""
        return _ROTATION_SUFFIX_PATTERN.sub("", self.name)


@dataclass(slots=True)
class LogLine:
    """A lowercase log line, split at the match. Never print it, as it can contain secrets."""

    log: LogFile
    number: int
    before: bytes = field(repr=False)
    after: bytes = field(repr=False)
    following: bytes = field(default=b"", repr=False)
    """The next few kilobytes of the log."""

    @property
    def time(self) -> LogTimestamp | None:
        """The line's timestamp, or None if it has none."""
        return parse_timestamp(self.before.removeprefix(self.process[1]).lstrip(b" |"), self.after)

    @property
    def process(self) -> ProcessKey:
        """The process that wrote this line."""
        return self.log.base_name, error_attribution.extract_prefix(self.before)

    @property
    def job_id(self) -> str:
        """The last word that follows `job` or `parent`, preferring one with a digit, or empty."""
        words: list[bytes] = _JOB_ID_PATTERN.findall(self.before + self.after)
        return max(
            reversed(words), key=lambda word: bool(re.search(rb"\d", word)), default=b""
        ).decode()

    @property
    def latest_time(self) -> LogTimestamp | None:
        """The line's timestamp, or the same process's next timestamp as an upper bound.

        BullMQ prints errors with console.error, so they often lack the time that other lines have.
        """
        if time := self.time:
            return time
        for content in self.following.split(b"\n")[:-1]:
            line = LogLine(self.log, 0, content, b"")
            is_entry = line.process == self.process and not error_attribution.is_continuation(
                content
            )
            if is_entry and (time := line.time):
                return time
        return None

    def is_after(self, other: "LogLine") -> bool:
        """Return whether this line is known to follow `other`, by timestamp or line number."""
        if seconds := self.seconds_since(other):
            return seconds > 0
        return self.log is other.log and not self.log.is_unconverted and self.number > other.number

    def seconds_since(self, other: "LogLine") -> float | None:
        """Return the seconds since `other`, or None if the timestamps are not comparable."""
        time = self.time
        return time.seconds_since(other.time) if time else None

    def position(self, *, with_name: bool) -> str:
        """Return the line's position in the original file, such as `line 7 of worker.log`."""
        number = self.log.positions[self.number - 1] if self.log.positions else self.number
        return f"{self.log.unit} {number}" + (f" of {self.log.name}" if with_name else "")


class ErrorOccurrences:
    """The occurrences of one error. Call `update_bounds` at the end of each log."""

    def __init__(self, line: LogLine) -> None:
        self.count = 1
        self.first = self.last = line
        self.last_by_process = {line.process: line}
        self.longest_pause = 0.0
        """Longest gap in seconds between consecutive occurrences in a process, or 0 if unknown."""
        self.examples: dict[tuple[MessageTemplate, str], None] = {}
        """The matched messages, each with its address or number redacted for display."""
        self._latest_line = line
        self._seen_prefixes: set[bytes] = set()
        self._unparsed_by_process: dict[bytes, LogLine] = {}
        self.job_ids = {line.job_id} - {""}
        """The jobs that the first lines name. Only for comparing, as they can be any text."""

    def add(self, line: LogLine) -> None:
        """Record an occurrence, ignoring repeated matches on the same line."""
        if line.number == self._latest_line.number and line.log is self._latest_line.log:
            return
        self.count += 1
        self._latest_line = line
        self._unparsed_by_process[error_attribution.extract_prefix(line.before)] = line
        prefix = line.before[:12]
        if prefix not in self._seen_prefixes and len(self._seen_prefixes) < MAX_UNSAMPLED_LINES:
            self._seen_prefixes.add(prefix)
            self.update_bounds()
        elif self.count <= MAX_UNSAMPLED_LINES or self.count % TIMESTAMP_SAMPLE_INTERVAL == 0:
            self.update_bounds()

    def update_bounds(self) -> None:
        """Update the first and last occurrence using each process's most recently added line."""
        for line in sorted(self._unparsed_by_process.values(), key=lambda line: line.number):
            self._extend_bounds(line)
        self._unparsed_by_process.clear()

    def _extend_bounds(self, line: LogLine) -> None:
        if len(self.job_ids) < MAX_UNSAMPLED_LINES and (job_id := line.job_id):
            self.job_ids.add(job_id)
        if self.first.is_after(line):
            self.first = line
        if not self.last.is_after(line):
            self.last = line
        previous = self.last_by_process.get(line.process, line)
        pause = line.seconds_since(previous) or 0
        self.longest_pause = max(self.longest_pause, abs(pause))
        if pause >= 0 and len(self.last_by_process) < MAX_PROCESSES:
            self.last_by_process[line.process] = line

    def format_summary(self, *, with_names: bool) -> str:
        """Return the count, and the time and position of the first and last occurrence."""

        def describe(line: LogLine) -> str:
            time = line.time
            position = line.position(with_name=with_names)
            return f"at {time.text} ({position})" if time else f"in {position}"

        if self.count == 1:
            return f"once, {describe(self.first)}"
        return f"{self.count:,} times, first {describe(self.first)}, last {describe(self.last)}"


def record_occurrence(
    tallies: dict[str, ErrorOccurrences], key: str, line: LogLine
) -> ErrorOccurrences:
    """Record a line under `key` and return the occurrences for that key."""
    if key in tallies:
        tallies[key].add(line)
    else:
        tallies[key] = ErrorOccurrences(line)
    return tallies[key]
