"""Detects server and application crash loops in logs."""

import re
from collections.abc import Iterator

from sturdis.health.doctor.logs.lines import MAX_PROCESSES, ErrorOccurrences, LogLine, ProcessKey

# The error kinds used to report crash loops.
SERVER_RESTART_KIND = "server_restarts"
PROCESS_RESTART_KIND = "process_restarts"

MIN_CRASHES = 3
"""Minimum number of crashes that counts as a crash loop."""

MAX_CRASH_GAP_SECONDS = 3600
"""Crashes further apart than this are not part of the same crash loop."""

_LIFECYCLE_PATTERNS = {
    b" is starting oo0o": re.compile(rb"(?P<start> is starting oo0o)"),
    b"shutdown": re.compile(rb"(?P<shutdown>user requested shutdown|scheduling shutdown)"),
    # Node prints its version alone on the last line after an uncaught error.
    b"node.js v": re.compile(
        rb"(?:^|(?<=\| )|(?<=\dz ))(?P<node>node\.js v[\d.]+)\r?$", re.MULTILINE
    ),
    b" exited with code ": re.compile(
        rb"^(?!\S*(?:redis|valkey))(?P<compose>\S+[-_]\d+ exited with code (?!0|130|143))",
        re.MULTILINE,
    ),
}
"""Patterns for lowercase log text, keyed by a substring that serves as a fast pre-check."""


def find_lifecycle_events(text: bytes) -> Iterator[re.Match[bytes]]:
    """Yield a match for each start, shutdown or crash. The group name is the event type."""
    for word, pattern in _LIFECYCLE_PATTERNS.items():
        if word in text:
            yield from pattern.finditer(text)


class RestartCounter:
    """Tracks start, shutdown and crash events in log order."""

    def __init__(self) -> None:
        self._running: set[ProcessKey] = set()
        """Servers that have logged a startup with no subsequent shutdown."""
        self._crash_series: dict[tuple[str, ProcessKey], tuple[ErrorOccurrences, LogLine]] = {}
        """The latest run of crashes and its last line, keyed by event type and process."""

    def add(self, mark: str, line: LogLine) -> None:
        """Record a start, shutdown or crash event."""
        if mark == "shutdown":
            self._running.discard(line.process)
        elif mark != "start" or line.process in self._running:
            self._count_crash(mark, line)
        elif len(self._running) < MAX_PROCESSES:
            self._running.add(line.process)

    def _count_crash(self, mark: str, line: LogLine) -> None:
        key = mark, line.process
        if key not in self._crash_series and len(self._crash_series) >= MAX_PROCESSES:
            return
        crashes, last = self._crash_series.get(key, (None, line))
        if crashes is None or (line.seconds_since(last) or 0) > MAX_CRASH_GAP_SECONDS:
            crashes = ErrorOccurrences(line)
        crashes.add(line)
        self._crash_series[key] = crashes, line

    def find_crash_loops(self) -> dict[str, ErrorOccurrences]:
        """Return the longest server and application crash loops, keyed by error kind."""
        loops = {}
        for (mark, _process), (crashes, _last) in sorted(
            self._crash_series.items(), key=lambda series: series[1][0].count
        ):
            if crashes.count >= MIN_CRASHES:
                crashes.update_bounds()
                loops[SERVER_RESTART_KIND if mark == "start" else PROCESS_RESTART_KIND] = crashes
        return loops
