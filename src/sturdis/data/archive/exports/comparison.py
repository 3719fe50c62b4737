"""Compare an export-mode backup with the live server for `archive status`."""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.bullmq import discovery, scripts
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live, promotion, retention
from sturdis.data.archive.exports.records import (
    ExportListing,
    ExportRecord,
    MissedEvents,
    RecordedLoss,
)
from sturdis.data.archive.exports.review import lag
from sturdis.data.archive.exports.review import run as review
from sturdis.data.archive.exports.review.findings import LossFindings
from sturdis.data.archive.exports.review.lag import BackupCoverage
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.stores.folder_store import FolderStore
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError
from sturdis.model.bullmq.queues import Queue, count_unfinished


class ServerComparison(Struct):
    """The result of comparing a backup with the live server."""

    losses: Sequence[RecordedLoss]
    """Unacknowledged losses, both recorded and newly detected."""
    faults: list[BackupFault] = []
    notes: list[str] = []
    missed: Sequence[MissedEvents] = ()
    coverage: BackupCoverage = BackupCoverage()
    lacking: RecordedLoss | None = None
    """Backed-up jobs missing from a server that may have replaced the original."""


def compare(
    store: Store,
    listing: ExportListing,
    newest: ExportRecord,
    server: ConnectedServer,
    *,
    is_routine: bool,
) -> ServerComparison:
    """Compare the newest export and its journal with a server; see `inventory.check_status`."""
    result = ServerComparison(retention.list_recorded_losses(newest, listing))
    with (
        server.link() as conn,
        scripts.translate_redis_errors(conn, f"{server.name} refuses to show its queues"),
        Masters(conn) as masters,
    ):
        paired_server = live.pair_server(masters, server.sentinels, newest)
        paired_server = promotion.follow_promotion(store, newest, paired_server)
        if not paired_server.pairing.is_source:
            message = f"the exports are from {newest.sources[0]}, not from this server"
            result.faults.append(BackupFault("other_server", message))
            missing_losses = (
                () if is_routine else _review(store, listing, newest, paired_server, []).losses
            )
            open_losses = (
                loss for loss in missing_losses if not (loss.is_made_up or loss.is_finished)
            )
            result.lacking = next(open_losses, None)
            return result
        if (db := newest.server.db) not in (None, server.address.explicit_db):
            message = f"the exports cover only database {db} of this server"
            if server.address.explicit_db is None:
                result.notes.append(message)
            else:
                result.faults.append(BackupFault("other_server", message))
        live.require_complete([*masters.failures.values()])
        # The backup process records a loss within seconds, but may not be running after a restore.
        if is_routine and not _has_new_restores(result.losses, newest, paired_server):
            return result
        findings = _review(store, listing, newest, paired_server, result.faults)
        settled = replace(newest, losses=tuple(findings.earlier))
        result.losses = retention.list_recorded_losses(settled, listing, findings.losses)
        result.missed = findings.missed
        if findings.coverage.compared_ms:
            result.coverage = _add_new_queue_lags(findings.coverage, newest, masters)
    return result


def _has_new_restores(
    losses: Sequence[RecordedLoss], newest: ExportRecord, server: live.PairedServer
) -> bool:
    """Return whether a restore has written to a queue with an open loss since the newest export."""
    exported = {state.name: state.before for state in newest.queues}
    open_losses = (loss for loss in losses if not loss.is_finished)
    for name in {name for loss in open_losses for name in {*loss.queues} - loss.restored_queues}:
        with server.select(name) as (conn, queue):
            now = live.read_progress(conn, queue)
        if now.marks and not (name in exported and now.has_marks_of(exported[name])):
            return True
    return False


def _review(
    store: Store,
    listing: ExportListing,
    newest: ExportRecord,
    server: live.PairedServer,
    faults: list[BackupFault],
) -> LossFindings:
    """Return the findings since the newest export, adding any backup corruption to `faults`."""
    losses = retention.list_recorded_losses(newest, listing)
    try:
        with temporary_folder("status") as folder:
            request = review.Review(
                store, server, FolderStore(str(folder)), losses, listing, is_check=True
            )
            return review.compare_with_server(request, newest)
    except ArchiveError as error:
        if error.code != "archive.damaged":
            raise
        faults.append(BackupFault("damaged", f"cannot check for lost jobs, because {error.what}"))
        return LossFindings(earlier=losses)


def _add_new_queue_lags(
    coverage: BackupCoverage, newest: ExportRecord, masters: Masters
) -> BackupCoverage:
    """Add lag entries for queues that have unfinished jobs but are not backed up yet."""
    new_snapshots = []
    for snapshot in discovery.find_queues(masters)[0]:
        queue = snapshot.queue
        db = masters.entry.db if queue.db is None else queue.db
        is_stored = Queue(queue.prefix, queue.name, db or None) in coverage.queues
        if not is_stored and newest.server.db in (None, db) and count_unfinished(snapshot.counts):
            new_snapshots.append(snapshot)
    lags = [
        lag.measure_new_queue_lag(state, newest)
        for state in live.read_snapshot_states(masters, new_snapshots).values()
    ]
    return replace(coverage, lags=[*coverage.lags, *lags])
