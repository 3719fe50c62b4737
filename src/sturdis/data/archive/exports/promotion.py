"""Lets an export-mode backup follow a promoted replica that has a new address.

A detached clone inherits the replication ID just as a promoted replica does. The only difference is
that the original server is still being backed up.
"""

from collections.abc import Callable

from sturdis.access.bullmq import scripts
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.exports import live, storage
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.journal.recorder import DEFAULT_INTERVALS
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportRecord
from sturdis.data.archive.process import lease
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError

WRITE_GRACE_MS = 15_000
"""How late a write may be before the previous server counts as no longer backed up."""

MAX_WAIT_MS = 180_000
"""The longest wait for the next write. Without a change log, it can be hours away."""

POLL_SECONDS = 1.0


def follow_promotion(store: Store, newest: ExportRecord, server: PairedServer) -> PairedServer:
    """Pair a promoted replica as the source, unless the previous server is still backed up."""
    if _is_promoted(newest, server) and find_write_deadline(store, newest) < clock.now_ms():
        return live.pair_as_source(server.masters, newest)
    return server


def wait_for_handover(
    store: Store,
    newest: ExportRecord,
    server: ConnectedServer,
    checkpoint: Callable[[], None],
    on_wait: Callable[[float], None] | None = None,
) -> bool:
    """Return whether `server` is a promoted replica, once the old master is no longer backed up.

    `on_wait` is called once with the expected wait in seconds, if there is one.

    Raises:
        ArchiveError: `archive.not_ours` if the old master's backup continues.
    """
    with (
        server.link() as conn,
        scripts.translate_redis_errors(conn, f"{server.name} cannot be exported"),
        Masters(conn) as masters,
    ):
        if not _is_promoted(newest, live.pair_server(masters, server.sentinels, newest)):
            return False
    # During a deployment, the old process may write a little longer before it is stopped.
    overlap_end_ms = clock.now_ms() + 1000 * lease.WATCH_SECONDS
    allowed_ms = 0
    while (deadline_ms := find_write_deadline(store, newest)) >= clock.now_ms():
        if not allowed_ms or clock.now_ms() < overlap_end_ms:
            allowed_ms = min(deadline_ms, clock.now_ms() + MAX_WAIT_MS)
        if deadline_ms > allowed_ms:
            raise ArchiveError(
                "archive.not_ours",
                f"the backup at {store} belongs to another server",
                why=f"this server is a copy of {newest.sources[0]}, whose backup process appears "
                "to be running",
                do="use an empty directory or bucket prefix. If this server has replaced the old "
                "one, stop the other backup process and add --adopt",
            )
        if on_wait:
            on_wait((deadline_ms - clock.now_ms()) // 1000 + 1)
            on_wait = None
        checkpoint()
        clock.sleep(POLL_SECONDS)
        newest = next(storage.iter_newest_records(store, storage.list_objects(store).times), newest)
    return True


def _is_promoted(newest: ExportRecord, server: PairedServer) -> bool:
    """Return whether a master at another address continues the export's replication history."""
    if server.pairing.is_source or not newest.replication_ids:
        return False
    return any(
        fields.get("role") == "master" and fields.get(name) in newest.replication_ids
        for fields in live.read_master_info(server.masters, "replication")
        for name in ("master_replid", "master_replid2")
    )


def find_write_deadline(store: Store, newest: ExportRecord) -> int:
    """Return by when a working backup process writes again, or 0 if it was stopped."""
    names = segments.list_since(store, newest.time_ms)
    if segments.has_stopped(store, names):
        return 0
    if not newest.is_journaled:
        return newest.time_ms + newest.window_ms + WRITE_GRACE_MS
    segment_ms = segments.parse_timestamp(max(names, default="")) or 0
    written_ms = max(segment_ms, newest.time_ms + newest.took_ms)
    if newest.journal_ms > DEFAULT_INTERVALS.window_ms:  # slower polls delay the heartbeat
        return written_ms + segments.OVERDUE_MS
    return written_ms + round(1000 * segments.HEARTBEAT_SECONDS) + WRITE_GRACE_MS
