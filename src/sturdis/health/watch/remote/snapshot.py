"""Copies a state directory to and from the snapshot that is stored in the backup location."""

from contextlib import suppress
from pathlib import Path

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.watch.history import HISTORY_FILENAME
from sturdis.health.watch.notify.silence import SILENCE_FILENAME
from sturdis.health.watch.observe.observer import ACTIVITY_FILENAME
from sturdis.health.watch.state import STATE_FILENAME, WatchState
from sturdis.model import formats

FILENAMES = (ACTIVITY_FILENAME, SILENCE_FILENAME, STATE_FILENAME)
"""Stored as one object, because job counts and event positions must be from the same check."""


class StateSnapshot(Struct, frozen=True):
    """The JSON files of a state directory, by name."""

    files: dict[str, str] = {}
    format: int = formats.FIRST_VERSION

    def decode_state(self) -> WatchState | None:
        """Return the state, or None if it is missing or damaged.

        Raises:
            FormatError: `format.newer`.
        """
        content = self.files.get(STATE_FILENAME, "").encode()
        formats.require_readable(STATE_FILENAME, content)
        try:
            return formats.decode(content, WatchState)
        except ValueError:
            return None


def read_snapshot(folder: Path, names: tuple[str, ...] = FILENAMES) -> StateSnapshot:
    """Read the named files, and skip any that are missing or unreadable."""
    files = {}
    for name in names:
        with suppress(OSError, ValueError):
            files[name] = (folder / name).read_text("utf-8")
    return StateSnapshot(files)


def install_snapshot(
    folder: Path, target: str, snapshot: StateSnapshot | None, history: bytes | None
) -> WatchState:
    """Update a directory from the stored files if they are newer, and return the state to use.

    `snapshot` is None if the backup location could not be read.

    Raises:
        OSError: A file could not be written.
    """
    local = read_snapshot(folder).decode_state()
    if snapshot is None:
        return local or WatchState(target, is_partial=True)
    stored = snapshot.decode_state()
    if stored is None or (local and not local.is_partial and local.saved_at >= stored.saved_at):
        return replace(local or WatchState(target), is_partial=False)

    for name in snapshot.files.keys() & {ACTIVITY_FILENAME, SILENCE_FILENAME}:
        (folder / name).write_text(snapshot.files[name], "utf-8")
    if history:
        (folder / HISTORY_FILENAME).write_bytes(history)
    state = merge_states(stored, local) if local and local.is_partial else stored
    # Providers change the address when they replace a server.
    return replace(state, target=target)


def merge_states(stored: WatchState, partial: WatchState) -> WatchState:
    """Add what a watcher reported before it could read the stored state."""
    alerts = {key: entry for key, entry in partial.findings.items() if entry.notified_urgency}
    resolved = {key: entry for key, entry in partial.findings.items() if entry.ends}
    has_silence = stored.withheld is not None or partial.withheld is not None
    return replace(
        stored,
        findings=partial.findings | stored.findings | resolved | alerts,
        # The older baseline reveals a restart during the outage, but would repeat reported events.
        baseline=partial.baseline if partial.events else stored.baseline,
        events=[*stored.events, *partial.events],
        awaiting_restore=[*stored.awaiting_restore, *partial.awaiting_restore],
        withheld=[*(stored.withheld or ()), *(partial.withheld or ())] if has_silence else None,
        outbox={
            key: [*stored.outbox.get(key, ()), *partial.outbox.get(key, ())]
            for key in stored.outbox | partial.outbox
        },
        incidents={
            key: stored.incidents.get(key, {}) | partial.incidents.get(key, {})
            for key in stored.incidents | partial.incidents
        },
    )
