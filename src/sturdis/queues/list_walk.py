"""Reads a list of job ids in pages, while producers and workers change it."""

from collections.abc import Iterator, Sequence

from sturdis.redis.client import Link, ask
from sturdis.replies import strings

PAGE = 2_000
OVERLAP = 100
"""Entries that are read again, to find the end of the previous page after the list has shifted."""

MOST_SEARCHES = 10
"""How often the previous page is searched for from the head, before the walk gives up."""


class ListWalk:
    """Yields pages from the head (the newest job) to the tail, without skipping or repeating.

    Indexes shift with every push and removal, so each page continues after an id of the last one.
    """

    def __init__(self, link: Link, key: str, page: int = PAGE) -> None:
        self._link, self._key, self._page = link, key, page
        self.is_complete = False
        """Whether the walk reached the tail. It does not if the list is renamed or emptied."""

    def __iter__(self) -> Iterator[Sequence[bytes]]:
        size = self._page + OVERLAP
        previous: set[bytes] = set()
        start, searches, is_searching = 0, 0, False
        while True:
            (reply,) = ask(self._link, [("LRANGE", self._key, start, start + size - 1)])
            entries = strings(reply)
            known = (at for at in reversed(range(len(entries))) if entries[at] in previous)
            last = next(known, None) if previous else -1
            if last is not None:
                yield entries[last + 1 :]
                if len(entries) < size:
                    self.is_complete = True
                    return
                if last + 1 < len(entries):  # else the end of the previous page is still to come
                    previous = set(entries)
                is_searching = False
            elif not is_searching and searches < MOST_SEARCHES:
                start, searches, is_searching = 0, searches + 1, True
                continue
            elif not is_searching or len(entries) < size:
                return
            start += self._page
