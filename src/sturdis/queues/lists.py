"""Walks a list of waiting jobs from its tail, while workers and producers change it."""

from collections import deque
from collections.abc import Container
from itertools import islice

from sturdis.redis.client import Link, ask
from sturdis.replies import strings

WINDOW = 4_000
"""Most entries that are read at once."""

SMALLEST_WINDOW = 500
"""Fewest, where nearly every entry is wanted."""

OVERLAP = 32
"""Entries that are read again, to see that none was skipped."""


class ListCursor:
    """A position in a list, counted from the tail, where the next job is.

    Each job that a worker takes moves all others towards the tail, so the cursor may be further
    than it knows. A window therefore counts only if it begins with an entry that was passed before.
    """

    def __init__(self, link: Link, key: str) -> None:
        self._link, self._key = link, key
        self._start = 0
        self._window: list[bytes] = []
        self._size = WINDOW
        self._offset = 0
        self._passed: deque[bytes] = deque(maxlen=4 * WINDOW)
        self.is_at_end = False

    def read(self, wanted: Container[bytes], most: int) -> dict[bytes, int]:
        """Return up to `most` of the next wanted entries with their offsets, without moving on.

        Raises:
            RefusedError: The user may not read the list.
        """
        back = OVERLAP
        while True:
            start = max(0, self._offset - back)
            size = min(WINDOW, self._size + back)
            (reply,) = ask(self._link, [("LRANGE", self._key, -start - size, -start - 1)])
            window = [*reversed(strings(reply))]
            if not start or (window and window[0] in reversed(self._passed)):
                break
            self._offset, back = start, min(2 * back, WINDOW // 2)
        found = [*islice((at for at, entry in enumerate(window) if entry in wanted), most)]
        self.is_at_end = len(window) < size and len(found) < most
        self._start = start
        self._window = window[: found[-1] + 1] if len(found) == most else window
        self._size = max(SMALLEST_WINDOW, len(self._window) * 5 // 4)
        return {window[at]: start + at for at in found}

    def advance(self, removed: Container[bytes]) -> None:
        """Move past the window that was read last, of which some entries were removed."""
        left = [entry for entry in self._window if entry not in removed]
        self._passed.extend(left)
        self._offset = self._start + len(left)
