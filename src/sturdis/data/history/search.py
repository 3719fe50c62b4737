"""Searches a backup in either mode."""

from collections.abc import Callable, Iterator

from sturdis.data.archive.status.interface import Backup
from sturdis.data.history.jobs import Coverage, PastJob
from sturdis.data.history.query import HistoryQuery


def find_past_jobs(
    backup: Backup,
    query: HistoryQuery,
    coverage: Coverage,
    on_progress: Callable[[int, int], None] = lambda _completed, _total: None,
) -> Iterator[PastJob]:
    """Yield the jobs that match, and fill in `coverage`.

    A job is yielded as soon as it has ended. It can change until the search is over, for example
    because it is retried.

    Raises:
        ArchiveError: `archive.none`, `archive.key` or `archive.store`.
    """
    if backup.kind == "exports":
        from sturdis.data.history.journal import JournalSearch

        return JournalSearch(backup.store, query, coverage, on_progress).run()
    from sturdis.data.history.stream import StreamSearch

    return StreamSearch(backup.store, query, coverage, on_progress).run()
