"""Reports archives that no installed server can restore, and how to install one that can."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from sturdis.access.local import binaries
from sturdis.data.archive import segments
from sturdis.data.archive.layout import Chain, Proof, SnapshotRecord
from sturdis.data.archive.notices import Followed, Notice, RestoreLimited, SnapshotBegun
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, DataError
from sturdis.model import servers
from sturdis.model.servers import Release
from sturdis.text import units

OLDEST_TRANSLATING = (9, 1, 0)
"""The oldest Valkey that understands the output of `translation`: the embedded one."""

READ_BYTES, READ_OBJECTS = 16 << 20, 200
"""Limits up to which `status` scans a backup that has had no restore test."""

SHOWN_KEYS = 20

_PACKAGED = ((7, 4), (8, 6), (8, 8))
"""Redis versions since 7.4 on conda-forge. For other versions, a later one is installed."""

_Release = TypeVar("_Release", bound=Release)


def translating_server(candidates: Sequence[_Release]) -> _Release | None:
    """Return the first server that can load a translated archive; None if there is none."""
    valkeys = (server for server in candidates if server.product == "valkey")
    return next((server for server in valkeys if server.version >= OLDEST_TRANSLATING), None)


def how_to_get(archived: str) -> str:
    """Return advice on installing a server that can restore the archived release in full."""
    release = servers.parse_release(archived)
    if release is None:
        return "add --server PATH with a binary of the version that was backed up"
    line = "{}.{}".format(*release.version)
    is_packaged = release.product == "redis" and release.version[:2] in _PACKAGED
    binary, folder = f"{release.product}-server", f"./{release.product}-{line}"
    package = f"{binary}={line}" if is_packaged else f"'{binary}>={line}'"
    return (
        f"install it with `micromamba create --yes --prefix {folder} --channel conda-forge "
        f"{package}`, then add --server {folder}/bin/{binary}. If the data needs modules, pass a "
        "script that starts the server with them"
    )


def no_reader(archived: str, why: str) -> DataError:
    """Build the error for a backup that no installed server can load."""
    what = f"no server on this machine can load this backup of {archived or 'an unknown version'}"
    return DataError("data.newer_server", what, why=why, do=how_to_get(archived))


def only_queues(archived: str, left_out: Sequence[str]) -> DataError:
    """Build the error for a backup with keys that the embedded server does not support."""
    return DataError(
        "data.newer_server",
        f"only the queues in this backup of {archived} can be restored on this machine",
        why=f"no server on this machine can store {units.listed(left_out, SHOWN_KEYS)}",
        do=how_to_get(archived),
    )


def restore_problems(store: Store, chains: Sequence[Chain], proof: Proof | None) -> list[str]:
    """Return why this machine cannot restore the latest point, using only cheap checks.

    Test restores (`proof` is the last one) find all other problems. Until the first has run, a
    small archive is searched for keys that no installed server can hold.
    """
    chain = next((chain for chain in reversed(chains) if chain.snapshots), None)
    if chain is None:
        return []
    try:
        record = segments.read_record(store, chain, chain.snapshots[-1])
        archived, installed = servers.parse_release(record.server), binaries.installed()
        if archived is None or any(servers.can_read(server, archived) for server in installed):
            return []
        is_tested = proof is not None and proof.time_ms >= chain.started_ms
        if translating_server(installed) is None:
            error = no_reader(record.server, _shown_installed(installed))
        elif not is_tested and (left_out := _read_left_out(store, chain, record)):
            error = only_queues(record.server, left_out)
        else:
            return []
    except ArchiveError:  # `status` reports damage itself, and runs without the key of a store
        return []
    except (ValueError, IndexError) as unknown:
        error = no_reader(record.server, f"its snapshot: {unknown}")
    return [f"{error.what}: {error.why}. For a full restore or a restore test, {error.do}"]


def _read_left_out(store: Store, chain: Chain, record: SnapshotRecord) -> tuple[str, ...]:
    """Return what translating a chain's latest point would drop. Large chains are skipped."""
    from sturdis.data.archive.stream.translation import Translator

    position, translator = chain.snapshots[-1], Translator()
    later_segments = [stored for stored in chain.segments if stored.next_number > position.number]
    stream_bytes = later_segments[-1].place.offset - position.offset if later_segments else 0
    if record.size + stream_bytes > READ_BYTES or len(later_segments) > READ_OBJECTS:
        return ()
    snapshot = b"".join(segments.read_snapshot(store, chain, position, record))
    deque(translator.translate_snapshot(snapshot), maxlen=0)
    for segment in segments.read_chained(
        store, chain, objects=later_segments, number=position.number, before=record.chain_end
    ):
        translator.translate_stream(segment.body)
    return translator.list_omitted()


def _shown_installed(installed: Sequence[Release]) -> str:
    versions = ", ".join(map(str, installed)) or "none"
    return f"a restore first loads it into a temporary Redis server. Installed: {versions}"


def limits(archived: Release, installed: Sequence[Release]) -> Iterator[RestoreLimited]:
    """Yield the reasons why an exact restore of a release is not possible on this machine."""
    # A newer version may write nothing new. If it does, the restore test reports exactly what.
    may_translate = archived.is_known or archived.is_newer_than_known
    is_translated = may_translate and translating_server(installed) is not None
    if not is_translated and not any(servers.can_follow(server, archived) for server in installed):
        yield RestoreLimited(
            f"no server on this machine is known to load a backup of {archived}",
            _shown_installed(installed),
            f"put {archived} or newer on PATH, or restore with --server PATH",
        )
    if archived.is_too_old:
        yield RestoreLimited(
            f"keys of {archived} may expire later after a restore than they would have",
            "it replicates a time to live, not a time of expiry, so the time starts again",
            "move to Redis 7.0 or newer if that matters",
        )


def with_limits(notify: Callable[[Notice], None]) -> Callable[[Notice], None]:
    """Wrap `notify` to also report restore limitations once per server version."""
    reported: set[str] = set()

    def wrapper(notice: Notice) -> None:
        if isinstance(notice, SnapshotBegun | Followed) and notice.server not in reported:
            reported.add(notice.server)
            if archived := servers.parse_release(notice.server):
                for limit in limits(archived, binaries.installed()):
                    notify(limit)
        notify(notice)

    return wrapper
