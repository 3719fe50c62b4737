"""Stores what the restores of each loss have done with its jobs.

See docs/archive-format.md#restores. An account is informational, so a damaged one is skipped. All
functions can raise `archive.store`.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from msgspec import Struct

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.records import restores
from sturdis.data.archive.records.losses import short_id
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stores.store import Store
from sturdis.errors import suppress_codes
from sturdis.model import formats
from sturdis.model.bullmq.queues import Queue
from sturdis.model.closed_losses import MAX_CLOSED_LOSSES, JobOutcome, LossAccount

_PREFIX = f"{layout.RESTORES_PREFIX}account-"


class JobList(Struct, frozen=True):
    """The unfinished jobs of one queue that have the same outcome, by the IDs that they had."""

    queue: Queue
    outcome: JobOutcome
    ids: Sequence[str]


class _StoredAccount(Struct, frozen=True, kw_only=True):
    format: int = formats.FIRST_VERSION
    points: tuple[str, ...]
    """The loss's restore point. An eviction has one for each of its parts."""
    jobs: Sequence[JobList]

    def count(self) -> tuple[tuple[str, ...], LossAccount]:
        def count_jobs(*outcomes: JobOutcome) -> int:
            return sum(len(jobs.ids) for jobs in self.jobs if jobs.outcome in outcomes)

        return self.points, LossAccount(
            restored=count_jobs("restored", "interrupted", "unsure"),
            interrupted=count_jobs("interrupted"),
            unsure=count_jobs("unsure"),
            skipped=count_jobs("skipped"),
            queues=tuple(dict.fromkeys(jobs.queue for jobs in self.jobs)),
        )


def add(store: Store, points: Sequence[str], jobs: Sequence[JobList]) -> None:
    """Add a restore's jobs to the account of a loss. They replace earlier entries for their IDs."""
    names = _list_names(store)
    name, earlier = _find(store, short_id(points[0]), names)
    if earlier:
        points = (*earlier.points, *points)
        jobs = [*_iter_unchanged(earlier.jobs, jobs), *jobs]
    name = name or f"{_PREFIX}{clock.now_ms()}-{short_id(points[0])}{layout.RECORD_SUFFIX}"
    account = _StoredAccount(points=tuple(dict.fromkeys(points)), jobs=jobs)
    store.upload(name, restores.encode_record(account))
    with suppress_codes("archive.store"):  # a restore does not need permission to delete
        for old_name in sorted({*names, name})[:-MAX_CLOSED_LOSSES]:
            store.remove(old_name)


def _iter_unchanged(earlier: Sequence[JobList], later: Sequence[JobList]) -> Iterator[JobList]:
    changed = {(jobs.queue, job) for jobs in later for job in jobs.ids}
    for jobs in earlier:
        if ids := [job for job in jobs.ids if (jobs.queue, job) not in changed]:
            yield JobList(jobs.queue, jobs.outcome, ids)


def list_jobs(store: Store, loss_id: str) -> Sequence[JobList]:
    """Return the jobs in the account of a loss."""
    _name, account = _find(store, loss_id, _list_names(store))
    return account.jobs if account else ()


def count_jobs(store: Store) -> Mapping[tuple[str, ...], LossAccount]:
    """Return each account's counts, by the restore points of its loss."""

    def read_counts(name: str) -> tuple[tuple[str, ...], LossAccount] | None:
        account = restores.read_record(store, name, _StoredAccount)
        return account.count() if account else None

    stored = listings.list_prefix(store, _PREFIX)
    counts = (listings.read_once(store, entry, partial(read_counts, entry[0])) for entry in stored)
    return dict(filter(None, counts))


def _list_names(store: Store) -> list[str]:
    return [name for name, _size in store.objects(_PREFIX)]


def _find(store: Store, loss_id: str, names: Sequence[str]) -> tuple[str, _StoredAccount | None]:
    name = next((name for name in names if name.endswith(f"-{loss_id}{layout.RECORD_SUFFIX}")), "")
    return name, restores.read_record(store, name, _StoredAccount) if name else None
