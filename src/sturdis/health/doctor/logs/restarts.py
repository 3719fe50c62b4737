"""Recognizes crash loops in logs: a server that starts without a shutdown, a process that dies."""

import re
from collections.abc import Iterator

from sturdis.health.doctor.logs.lines import MAX_PROCESSES, Line, Process, Tally

OF_SERVER, OF_PROCESS = "server_restarts", "process_restarts"
"""The kinds in the table under which the loops are reported."""

FEWEST = 3
"""Crashes that make a loop."""

LONGEST_GAP = 3600
"""Seconds between two crashes after which the second does not continue the loop."""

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
"""Patterns for the lower-case text of a log, each after a word that is cheaper to search for."""


def marks(text: bytes) -> Iterator[re.Match[bytes]]:
    """Yield the starts, shutdowns and crashes in a text. The group's name tells which it is."""
    for word, pattern in _MARKS.items():
        if word in text:
            yield from pattern.finditer(text)


class RestartCounter:
    """Follows the marks of some logs in their order."""

    def __init__(self) -> None:
        self._running: set[Process] = set()
        """The servers that have started, and have not been shut down since."""
        self._series: dict[tuple[str, Process], tuple[Tally, Line]] = {}
        """The latest series of crashes of each mark and process, with its last line."""

    def add(self, mark: str, line: Line) -> None:
        """Note the mark in a line."""
        if mark == "shutdown":
            self._running.discard(line.process)
        elif mark != "start" or line.process in self._running:
            self._count_crash(mark, line)
        elif len(self._running) < MAX_PROCESSES:
            self._running.add(line.process)

    def _count_crash(self, mark: str, line: Line) -> None:
        key = mark, line.process
        if key not in self._series and len(self._series) >= MAX_PROCESSES:
            return
        tally, last = self._series.get(key, (None, line))
        if tally is None or (line.seconds_since(last) or 0) > LONGEST_GAP:
            tally = Tally(line)
        tally.add(line)
        self._series[key] = tally, line

    def loops(self) -> dict[str, Tally]:
        """Return the longest loop of a server and of another process, by their kinds."""
        loops = {}
        for (mark, _process), (tally, _last) in sorted(
            self._series.items(), key=lambda series: series[1][0].count
        ):
            if tally.count >= FEWEST:
                tally.settle()
                loops[OF_SERVER if mark == "start" else OF_PROCESS] = tally
        return loops
