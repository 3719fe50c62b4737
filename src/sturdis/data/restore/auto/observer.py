"""Polls the server, and saves its restart history for the next backup process."""

import dataclasses
from collections.abc import Callable
from contextlib import suppress
from threading import Event

from sturdis.access.connect import failover
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis.client import RedisConnection
from sturdis.data.archive.records import restores
from sturdis.data.archive.records.restores import Timeline
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.restore.auto import decision, timeline
from sturdis.data.restore.auto import server as live
from sturdis.errors import SturdisError, suppress_codes

POLL_SECONDS = 2.0

MAX_POLL_GAP_MS = 5_000
"""A longer gap between polls means that this process was suspended or stalled."""

SAVE_INTERVAL_MS = 60_000
"""How often to save the timeline when nothing has changed."""

SAVE_CHECK_SECONDS = 0.25


class RestartObserver:
    """Tracks server restarts. Other threads may read its attributes.

    Args:
        server: The server being backed up.
        address: The backup location.
        on_new_process: Called when a server process first responds or comes back.

    Raises:
        ArchiveError: `archive.store`.
    """

    def __init__(
        self, server: ConnectedServer, address: str, on_new_process: Callable[[], None]
    ) -> None:
        self.server = server
        self.facts: decision.ServerProcessInfo | None = None
        """Server process info from the last poll, or None if the server did not respond."""
        self.is_attached = False
        """Whether this process is writing the backup, rather than waiting to take over."""
        self._on_new_process = on_new_process
        self._store = open_store(address)
        self._conn: RedisConnection | None = None
        last_write_ms = find_last_write_ms(address)
        self.is_current = not last_write_ms
        """Whether the backup is up to date. A new backup always counts as up to date."""
        stored = restores.load_timeline(self._store) if last_write_ms else None
        self.timeline = timeline.resume(stored, last_write_ms, clock.now_ms())

    def run_poll_loop(self, stop: Event) -> None:
        """Poll until `stop` is set."""
        while not stop.wait(POLL_SECONDS if self.facts else POLL_SECONDS / 4):
            if clock.now_ms() - self.timeline.polled_ms > MAX_POLL_GAP_MS:
                self.timeline = timeline.record_gap(self.timeline, clock.now_ms())
            self.poll()
        self._disconnect()

    def poll(self) -> None:
        """Query the server's identity, and update the timeline."""
        is_current = self.is_current
        try:
            if self._conn is None:
                address = failover.current_address(self.server)
                self.server = dataclasses.replace(self.server, address=address)
                self._conn = RedisConnection(address)
            facts = live.read_process_info(self._conn)
        except SturdisError:
            facts = None
        if facts is None or not facts.is_ready:
            facts = None
            self._disconnect()
        self.timeline = timeline.record_poll(
            self.timeline, clock.now_ms(), facts, is_current=is_current
        )
        is_new = facts and (self.facts is None or self.facts.run_id != facts.run_id)
        self.facts = facts
        if is_new:
            self._on_new_process()

    def run_save_loop(self, stop: Event) -> None:
        """Save the timeline until stopped. Runs separately so slow storage cannot delay polls."""
        saved = Timeline()
        is_last = False
        while not is_last:
            is_last = stop.wait(SAVE_CHECK_SECONDS)
            current = self.timeline
            if self.is_attached and (is_last or _is_outdated(saved, current)):
                # Storage errors are reported elsewhere, and a stale timeline errs on the safe side.
                with suppress(SturdisError):
                    restores.save_timeline(self._store, current)
                saved = current

    def _disconnect(self) -> None:
        if self._conn is not None:
            self._conn.close()
        self._conn = None


def _is_outdated(saved: Timeline, current: Timeline) -> bool:
    return (
        saved.contact.run_id != current.contact.run_id
        # The ID changes when the backup first attaches. It identifies the snapshot of a FLUSHALL.
        or saved.contact.replication_id != current.contact.replication_id
        or saved.is_current != current.is_current
        or current.polled_ms - saved.polled_ms >= SAVE_INTERVAL_MS
    )


def find_last_write_ms(address: str) -> int:
    """Return the time of the backup's last write, or 0 if the backup is new."""
    with suppress_codes("archive.none"):
        return open_backup(address).last_stored_ms()
    return 0
