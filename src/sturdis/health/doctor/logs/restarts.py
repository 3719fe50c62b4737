"""Detects server and application crash loops in logs."""

import re
from collections.abc import Iterator

from sturdis.health.doctor.logs.lines import MAX_PROCESSES, Line, Process, Tally

OF_SERVER, OF_PROCESS = "server_restarts", "process_restarts"
"""The error kinds used to report crash loops."""

FEWEST = 3
"""Minimum number of crashes that counts as a crash loop."""

LONGEST_GAP = 3600
"""Crashes further apart than this are not part of the same crash loop."""

_MARKS = {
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


def marks(text: bytes) -> Iterator[re.Match[bytes]]:
    """Yield a match for each start, shutdown or crash. The group name is the event type."""
    for word, pattern in _MARKS.items():
        if word in text:
            yield from pattern.finditer(text)


class RestartCounter:
    """Tracks start, shutdown and crash events in log order."""

    def __init__(self) -> None:
        self._running: set[Process] = set()
        """The servers that have started, and have not been shut down since."""
        self._crash_series: dict[tuple[str, Process], tuple[Tally, Line]] = {}
        """The latest run of crashes and its last line, keyed by event type and process."""

    def add(self, mark: str, line: Line) -> None:
        """Record a start, shutdown or crash event."""
        if mark == "shutdown":
            self._running.discard(line.process)
        elif mark != "start" or line.process in self._running:
            self._count_crash(mark, line)
        elif len(self._running) < MAX_PROCESSES:
            self._running.add(line.process)

    def _count_crash(self, mark: str, line: Line) -> None:
        key = mark, line.process
        if key not in self._crash_series and len(self._crash_series) >= MAX_PROCESSES:
            return
        crashes, last = self._crash_series.get(key, (None, line))
        if crashes is None or (line.seconds_since(last) or 0) > LONGEST_GAP:
            crashes = Tally(line)
        crashes.add(line)
        self._crash_series[key] = crashes, line

    def find_crash_loops(self) -> dict[str, Tally]:
        """Return the longest server and application crash loops, keyed by error kind."""
        loops = {}
        for (mark, _process), (crashes, _last) in sorted(
            self._crash_series.items(), key=lambda series: series[1][0].count
        ):
            if crashes.count >= FEWEST:
                crashes.update_bounds()
                loops[OF_SERVER if mark == "start" else OF_PROCESS] = crashes
        return loops
