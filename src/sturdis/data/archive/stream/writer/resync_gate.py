"""Runs every check that can refuse a snapshot before the server forks for it."""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from threading import Event

from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive.process import resyncs
from sturdis.data.archive.stores.store import PROBE_NAME, Store
from sturdis.data.archive.stream.writer.archiver_state import ArchiverState
from sturdis.errors import ArchiveError
from sturdis.text import units

MAX_PROBE_BYTES = 64 << 20
"""Above this size, only the backoff limits the snapshots that a full location rejects."""

PROBE_CHUNK_BYTES = 1 << 20

MAX_WAIT_SECONDS = 5.0
"""A longer delay is waited for in parts, because a restart of the server ends it."""


def wait_for_turn(archiver: ArchiverState, info: Mapping[str, str], stop: Event) -> bool:
    """Wait briefly for the backoff to end, and return whether a snapshot may be requested.

    Raises:
        ArchiveError: `archive.store` if the snapshot could not be stored.
    """
    history = archiver.lease.resyncs
    if size := resyncs.estimate_required_bytes(history, info):
        _require_space(archiver.store, min(size, MAX_PROBE_BYTES))
        if size <= MAX_PROBE_BYTES:
            archiver.snapshot_failure = ""
        archiver.lease.record_resyncs(replace(history, rejected_bytes=0))
    delay = resyncs.compute_delay(history, info, clock.now_ms(), archiver.resync_delay)
    if delay > MAX_WAIT_SECONDS:
        cause = archiver.snapshot_failure or (
            "check that the backup process is not restarting, and that repl-backlog-size covers "
            "its interruptions"
        )
        archiver.report_delay(
            f"the next snapshot is delayed by {units.format_duration(delay)}",
            f"the server has already forked for {units.pluralize(history.count, 'snapshot')} in a "
            f"row. {units.capitalize(cause)}",
            "archive.behind",
        )
    return not stop.wait(min(delay, MAX_WAIT_SECONDS)) and delay <= MAX_WAIT_SECONDS


def _require_space(store: Store, size: int) -> None:
    name = f"{PROBE_NAME}-{secrets.token_hex(8)}"
    sizes = (min(PROBE_CHUNK_BYTES, size - start) for start in range(0, size, PROBE_CHUNK_BYTES))
    store.upload(name, map(secrets.token_bytes, sizes))
    with suppress(ArchiveError):  # backups do not require delete permission
        store.remove(name)
