"""Detects backups that no installed server can restore and suggests what to install."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

from sturdis.access.local import binaries
from sturdis.data.archive.layout import Chain, RestoreTestResult, SnapshotRecord
from sturdis.data.archive.notices import InSync, Notice, RestoreLimited, SnapshotStarted
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError, DataError
from sturdis.model import servers
from sturdis.model.servers import ServerVersion
from sturdis.text import units

MIN_TRANSLATION_VERSION = (9, 1, 0)
"""The minimum Valkey version that can load `translation` output (the bundled version)."""

# Limits up to which `status` scans a backup that has had no restore test.
MAX_SCAN_BYTES = 16 << 20
MAX_SCAN_OBJECTS = 200

MAX_KEYS_SHOWN = 20

_CONDA_REDIS_VERSIONS = ((7, 4), (8, 6), (8, 8))
"""Redis versions since 7.4 on conda-forge. For other versions, a later one is installed."""

_Release = TypeVar("_Release", bound=ServerVersion)


def find_translation_server(candidates: Sequence[_Release]) -> _Release | None:
    """Return the first server that can load a translated backup, or None."""
    valkeys = (server for server in candidates if server.product == "valkey")
    return next((server for server in valkeys if server.version >= MIN_TRANSLATION_VERSION), None)


def format_install_advice(archived: str) -> str:
    """Explain how to install a server that can fully restore the backed-up version."""
    release = servers.parse_server_version(archived)
    if release is None:
        return "add --server PATH with a binary of the version that was backed up"
    line = "{}.{}".format(*release.version)
    is_packaged = release.product == "redis" and release.version[:2] in _CONDA_REDIS_VERSIONS
    binary = f"{release.product}-server"
    folder = f"./{release.product}-{line}"
    package = f"{binary}={line}" if is_packaged else f"'{binary}>={line}'"
    return (
        f"install it with `micromamba create --yes --prefix {folder} --channel conda-forge "
        f"{package}`, then add --server {folder}/bin/{binary}. If the data needs modules, pass a "
        "script that starts the server with them"
    )


def no_compatible_server_error(archived: str, why: str) -> DataError:
    """Build the error for a backup that no installed server can load."""
    what = f"no server on this machine can load this backup of {archived or 'an unknown version'}"
    return DataError("data.newer_server", what, why=why, do=format_install_advice(archived))


def unsupported_keys_error(archived: str, left_out: Sequence[str]) -> DataError:
    """Build the error for a backup with keys that the embedded server does not support."""
    return DataError(
        "data.newer_server",
        f"only the queues in this backup of {archived} can be restored on this machine",
        why=f"no server on this machine can store {units.format_list(left_out, MAX_KEYS_SHOWN)}",
        do=format_install_advice(archived),
    )


def find_restore_problems(
    store: Store, chains: Sequence[Chain], proof: RestoreTestResult | None
) -> list[str]:
    """Run cheap checks for problems restoring the latest point on this machine.

    All other problems are found by restore tests (`proof` is the latest result). Until the first
    test has run, small backups are scanned for keys that no installed server supports.
    """
    chain = next((chain for chain in reversed(chains) if chain.snapshots), None)
    if chain is None:
        return []
    try:
        record = segments.read_record(store, chain, chain.snapshots[-1])
        archived, installed = servers.parse_server_version(record.server), binaries.list_installed()
        if archived is None or any(servers.can_read(server, archived) for server in installed):
            return []
        # A partial test already reports such keys, and is often followed by a new chain.
        is_tested = proof is not None and (proof.time_ms >= chain.started_ms or proof.left_out)
        if find_translation_server(installed) is None:
            error = no_compatible_server_error(record.server, _format_installed(installed))
        elif not is_tested and (left_out := _find_unsupported_keys(store, chain, record)):
            error = unsupported_keys_error(record.server, left_out)
        else:
            return []
    except ArchiveError:  # `status` reports damage itself, and runs without the key of a store
        return []
    except (ValueError, IndexError) as unknown:
        error = no_compatible_server_error(record.server, f"its snapshot: {unknown}")
    return [f"{error.what}: {error.why}. For a full restore or a restore test, {error.do}"]


def _find_unsupported_keys(store: Store, chain: Chain, record: SnapshotRecord) -> tuple[str, ...]:
    """Find the data that translation would drop from a chain, skipping large chains."""
    from sturdis.data.archive.stream.translation import Translator

    position = chain.snapshots[-1]
    translator = Translator()
    later_segments = [stored for stored in chain.segments if stored.next_number > position.number]
    stream_bytes = later_segments[-1].position.offset - position.offset if later_segments else 0
    if record.size + stream_bytes > MAX_SCAN_BYTES or len(later_segments) > MAX_SCAN_OBJECTS:
        return ()
    snapshot = b"".join(segments.read_snapshot(store, chain, position, record))
    deque(translator.translate_snapshot(snapshot), maxlen=0)
    for segment in segments.read_chained(
        store, chain, objects=later_segments, number=position.number, before=record.chain_end
    ):
        translator.translate_stream(segment.body)
    return translator.list_omitted()


def _format_installed(installed: Sequence[ServerVersion]) -> str:
    versions = ", ".join(map(str, installed)) or "none"
    return f"a restore first loads it into a temporary Redis server. Installed: {versions}"


def iter_restore_limits(
    archived: ServerVersion, installed: Sequence[ServerVersion]
) -> Iterator[RestoreLimited]:
    """Yield the reasons why this machine cannot exactly restore a given server version."""
    # A newer version may write nothing new. If it does, the restore test reports exactly what.
    may_translate = archived.is_known or archived.is_newer_than_known
    is_translated = may_translate and find_translation_server(installed) is not None
    if not is_translated and not any(
        servers.can_replicate(server, archived) for server in installed
    ):
        yield RestoreLimited(
            f"no server on this machine is known to load a backup of {archived}",
            _format_installed(installed),
            f"put {archived} or newer on PATH, or restore with --server PATH",
        )
    if archived.is_too_old:
        yield RestoreLimited(
            f"keys of {archived} may expire later after a restore than they would have",
            "it replicates a time to live, not a time of expiry, so the time starts again",
            "move to Redis 7.0 or newer if that matters",
        )


def add_limit_notices(notify: Callable[[Notice], None]) -> Callable[[Notice], None]:
    """Wrap `notify` to also report restore limitations once per server version."""
    reported: set[str] = set()

    def wrapper(notice: Notice) -> None:
        if isinstance(notice, SnapshotStarted | InSync) and notice.server not in reported:
            reported.add(notice.server)
            if archived := servers.parse_server_version(notice.server):
                for limit in iter_restore_limits(archived, binaries.list_installed()):
                    notify(limit)
        notify(notice)

    return wrapper
