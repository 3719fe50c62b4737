"""Shorthands for the functions that list, scan and restore a backup."""

from collections.abc import Callable, Iterable, Iterator

from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stream.inventory import ArchivedChain, describe
from sturdis.data.archive.stream.loss.deletions import (
    DeletionDetector,
    DeletionEvent,
    group_traces,
    iter_traces,
)
from sturdis.data.archive.stream.parsing import WriteUnit
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.run import RestoreRequest, RestoreResult, check_destination, stage_restore
from sturdis.model.target import TargetRequest


def restore_into(
    request: RestoreRequest,
    target: TargetRequest,
    confirm: Callable[[RestoreResult], None],
    on_progress: ProgressCallback = lambda _step: None,
) -> RestoreResult:
    """Restore a backup into a running server that is empty and has no clients.

    Args:
        request: The restore point.
        target: The destination server.
        confirm: Called with the plan before any writes. Can raise an exception to cancel.
        on_progress: Progress callback.

    Raises:
        TargetError: `target.in_use`, `target.refused`, or the server is unreachable.
        SturdisError: Same as `restore`.
    """
    with stage_restore(request, check_destination(target), on_progress) as (restored, write):
        confirm(restored)
        write()
        return restored


def list_chains(address: str) -> tuple[ArchivedChain, ...]:
    """List a backup's chains, oldest first.

    Raises:
        UsageError: `usage.store`.
        ArchiveError: `archive.none`, `archive.foreign` or `archive.store`.
    """
    store = open_store(address)
    return tuple(describe(store, chain) for chain in segments.load_chains(store))


def iter_events(units: Iterable[WriteUnit], detector: DeletionDetector) -> Iterator[DeletionEvent]:
    """Yield a chain's deletion events in order of start time."""
    return group_traces(iter_traces(units, detector))
