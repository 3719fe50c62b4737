"""Resumes replication where the backup ends, or starts a new chain with a snapshot."""

from contextlib import suppress
from threading import Event

from msgspec import UNSET
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.access.redis import client, connection_errors
from sturdis.data.archive import layout
from sturdis.data.archive.layout import Chain, StreamPosition
from sturdis.data.archive.notices import ResumePosition, SnapshotStarted
from sturdis.data.archive.process import resyncs
from sturdis.data.archive.records import segments
from sturdis.data.archive.records.segments import SnapshotUpload
from sturdis.data.archive.stores import encryption
from sturdis.data.archive.stores.store import require_writable
from sturdis.data.archive.stream.chain_start import (
    ChainStartRecord,
    count_job_evictions,
    has_kept_running,
)
from sturdis.data.archive.stream.primary import FullResync, PartialResync, ReplicationConnection
from sturdis.data.archive.stream.writer import resync_gate, succession
from sturdis.data.archive.stream.writer.archiver_state import ArchiverState
from sturdis.data.archive.stream.writer.succession import Successor
from sturdis.data.ledger import rollbacks
from sturdis.errors import SturdisError
from sturdis.model import replies


class ReplicationHandshake:
    """The first part of a replication session, which ends once the stream can be followed."""

    def __init__(
        self, archiver: ArchiverState, position: ResumePosition | None, stop: Event
    ) -> None:
        self._archiver = archiver
        self._stop = stop
        self.position = position
        self.has_begun = False
        """Whether both the server and the backup location have been reached."""
        self._listed_chains: tuple[Chain, ...] | None = None
        self._checked_chain = ""
        """The chain that the server was found to succeed before it was asked for a snapshot."""

    def _get_master_run_id(self, server: ReplicationConnection) -> str:
        source = self._archiver.source
        return source.get_master_run_id(server.info) if source else server.info.get("run_id", "")

    def _expects_full_resync(self, server: ReplicationConnection) -> bool:
        if (position := self.position) is None:
            return True
        return resyncs.needs_full_resync(server.info, position.history, position.offset)

    def _prepare_full_resync(self, server: ReplicationConnection) -> bool:
        """Check that a snapshot would be accepted, and return whether it may be requested now."""
        archiver = self._archiver
        if not resync_gate.wait_for_turn(archiver, server.info, self._stop):
            return False
        self._listed_chains = segments.load_chains(archiver.store)
        self._checked_chain, _end = succession.require_successor(
            archiver.store, self._describe_successor(server), self._stop, self._listed_chains
        )
        archiver.lease.confirm()
        require_writable(archiver.store)
        return not self._stop.is_set()

    def _describe_successor(self, server: ReplicationConnection, *histories: str) -> Successor:
        archiver = self._archiver
        return Successor(
            address=archiver.recorded_as or str(archiver.address.without_login()),
            histories=(*histories, *server.replication_ids),
            known=self._checked_chain or archiver.known,
            claimed=archiver.claimed,
            ended=archiver.ended,
        )

    def _request_stream(self, server: ReplicationConnection) -> PartialResync | FullResync:
        """Send PSYNC, and record it if it makes the server fork."""
        lease = self._archiver.lease
        before = lease.resyncs
        after = resyncs.add_request(before, server.info, clock.now_ms())
        if self._expects_full_resync(server):
            lease.record_resyncs(after)  # first, in case the fork kills the server or this process
        position = self.position
        history, offset = (position.history, position.offset) if position else ("?", -1)
        try:
            reply = server.send_psync(history, offset)
        except SturdisError as error:
            if error.code in ("archive.refused", "target.refused"):
                lease.record_resyncs(before)
            raise
        lease.record_resyncs(after if isinstance(reply, FullResync) else before)
        return reply

    def _synchronize(self, server: ReplicationConnection) -> tuple[ResumePosition, bool]:
        """Resume replication, or start a new backup chain.

        Return the position, and whether a full resync was needed.
        """
        position = self.position
        reply = self._request_stream(server)
        if isinstance(reply, FullResync):
            return self._start_chain(server, reply), True
        if position is None:
            raise connection_errors.unresponsive_error(
                self._archiver.address, "it answered PSYNC ? with +CONTINUE"
            )
        if reply.history != position.history and self._archiver.known != position.chain:
            succession.require_no_active_writer(self._archiver.store, self._stop)
            self._archiver.lease.confirm()
        return replace(position, history=reply.history), False

    def _start_chain(self, server: ReplicationConnection, reply: FullResync) -> ResumePosition:
        archiver = self._archiver
        store = self._archiver.store
        successor = self._describe_successor(server, reply.history)
        # The server is waiting for us to read its snapshot, and a listing can outlast its timeout.
        chains = self._listed_chains
        if chains is None or succession.has_grown(store, chains):
            chains = segments.load_chains(store)
        archiver.ended = succession.close_last_chain(
            store, successor, self._stop, archiver.lease.confirm, chains
        )
        self.position = None  # never resume a closed chain
        existing_chains = frozenset(chain.name for chain in chains if chain.snapshots)
        archiver.notify(SnapshotStarted(server.server, server.keys))
        stamp = archiver.stamps.next()
        archiver.stamps.record(store, stamp)
        started_ms = stamp.time_ms
        encryption.adopt_keys(
            store, layout.MARKER_FILENAME, started_ms
        )  # ownership was verified above
        start = StreamPosition(1, reply.offset, started_ms)
        chain = Chain(layout.chain_name(reply.history, started_ms), (start,), ())
        store.create(f"{chain.name}/{layout.CHAIN_START_MARKER}", b"")
        self.has_begun = True
        upload = self._store_snapshot(server, chain.snapshot_name(start))
        loaded_keys = rollbacks.count_loaded_keys(server.info)
        ends = [chain.last for chain in chains if chain.snapshots]
        if ends and has_kept_running(server.info, start, ends[-1]):
            loaded_keys = None
        increments, flushes = self._read_statistics(server)
        downtime = archiver.downtime
        is_restart = downtime and downtime.was_only_restart(self._get_master_run_id(server))
        inherited_offset = replies.get_int_field(server.info, "second_repl_offset") - 1
        inherited = layout.format_position(server.info.get("master_replid2", ""), inherited_offset)
        record = ChainStartRecord(
            history=reply.history,
            offset=reply.offset,
            time_ms=started_ms,
            server=server.server,
            keys=server.keys,
            size=upload.size,
            sha256=upload.sha256,
            chained=upload.sha256,
            db=server.stream_db,
            address=successor.address,
            clock_ms=stamp.clock_ms if stamp.is_ahead else UNSET,
            from_aof=rollbacks.has_replayed_aof(server.info) or UNSET,
            increments=UNSET if increments is None or not existing_chains else increments,
            loaded_keys=UNSET if loaded_keys is None else loaded_keys,
            inherited=inherited if inherited_offset >= 0 else UNSET,
            from_disk=server.has_saved_snapshot or UNSET,
            flushes=flushes or UNSET,
            observed_stop=(is_restart and flushes == 0) or UNSET,
            evictions=count_job_evictions(server.info) or UNSET,
            run_id=server.info.get("run_id") or UNSET,
        )
        archiver.lease.confirm()
        succession.require_sole_writer(store, chain, existing_chains)
        store.create(chain.record_name(start), segments.pack_record(record))
        archiver.lease.record_resyncs(replace(archiver.lease.resyncs, replication_id=reply.history))
        archiver.chain_watch = archiver.create_chain_monitor(chain)
        return ResumePosition(
            chain=chain.name,
            history=reply.history,
            number=1,
            offset=reply.offset,
            db=record.db,
            time_ms=started_ms,
            previous=upload.sha256,
        )

    def _store_snapshot(self, server: ReplicationConnection, name: str) -> SnapshotUpload:
        archiver = self._archiver
        upload = SnapshotUpload(server.read_snapshot())
        try:
            archiver.store.upload(name, upload)
        except SturdisError as error:
            server.disconnect(error.why)
            archiver.snapshot_failure = error.why
            if error.code == "archive.store":
                history = replace(archiver.lease.resyncs, rejected_bytes=upload.compressed_size)
                archiver.lease.record_resyncs(history)
            raise
        archiver.snapshot_failure = ""
        return upload

    def _read_statistics(self, server: ReplicationConnection) -> tuple[int | None, int | None]:
        """Return the server's numbers of increments and of flushes, or None if unknown.

        Call this after the snapshot, or the results are not upper bounds.
        """
        with suppress(SturdisError), client.RedisConnection(self._archiver.address) as conn:
            info = client.info(conn)
            calls = client.info(conn, "commandstats")
            if not (isinstance(info, dict) and isinstance(calls, dict) and calls):
                return None, None
            if info.get("run_id") == server.info.get("run_id"):
                flushes = replies.sum_command_stats(calls, "flushall", "flushdb")
                return rollbacks.count_increments(info, calls), flushes
        return None, None
