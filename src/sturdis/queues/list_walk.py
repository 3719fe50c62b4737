"""Reads a list of job ids in pages, while producers and workers change it."""

from collections.abc import Container, Iterator, Sequence

from sturdis.redis.client import Link, ask
from sturdis.replies import strings

PAGE = 2_000
OVERLAP = 100
"""Entries that are read again, to find the end of the previous page after the list has shifted."""

WATCHED = 200
"""Entries that each page of a `ListWatch` advances by."""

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


class ListWatch:
    """Notices which of some ids are or have been in lists, without reading them whole each time.

    Jobs enter a list only at its ends, so each end is read up to an entry that it had before.
    """

    def __init__(self, link: Link, keys: Sequence[str], wanted: Container[object]) -> None:
        self._link, self._wanted = link, wanted
        self._ends: dict[tuple[str, bool], set[bytes]] = {
            (key, is_head): set() for key in keys for is_head in (True, False)
        }
        self._seen: set[bytes] = set()

    def seen(self) -> set[bytes]:
        """Read what is new in the lists, and return the wanted ids that were ever seen."""
        for (key, is_head), before in [*self._ends.items()]:
            for number, page in enumerate(self._pages(key, is_head=is_head)):
                if not number:
                    self._ends[key, is_head] = set(page)
                self._seen.update(job for job in page if job not in before and job in self._wanted)
                if page and page[-1] in before:
                    break
        return self._seen

    def _pages(self, key: str, *, is_head: bool) -> Iterator[Sequence[bytes]]:
        """Yield overlapping pages from one end inwards."""
        size, start = WATCHED + OVERLAP, 0
        while True:
            span = (start, start + size - 1) if is_head else (-start - size, -start - 1)
            entries = strings(ask(self._link, [("LRANGE", key, *span)])[0])
            yield entries if is_head else entries[::-1]
            if len(entries) < size:
                return
            start += WATCHED
