"""`copy`: makes a live server rewrite its AOF, and copies it while writes continue."""

from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.connect.server import open_server
from sturdis.access.local import signals
from sturdis.data.copy.server import CopySource
from sturdis.data.shared.copy_folder import CopyDestination
from sturdis.model.aof import copying
from sturdis.model.aof.copying import AofCopyResult, CopyProgress
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest


def copy(
    folder: Path,
    target: TargetRequest | ClusterRequest | str | None,
    tell: Callable[[CopyProgress], None],
    spec: Spec | None = None,
) -> AofCopyResult:
    """Copy the AOF of a server on this machine, or in a pod, into a new directory.

    The copy has every write that was acknowledged before the call.

    Args:
        folder: The destination directory, which must be empty or not exist.
        target: An address, a Kubernetes deployment, or None for the local server.
        tell: Called with progress updates.
        spec: The Kubernetes deployment's config. Defaults to `load_spec()`.

    Raises:
        UsageError: The address is invalid.
        TargetError: No server was found, its files are remote, or the rewrite failed.
        AccessError: Authentication failed.
        DataError: The directory is not writable, or the copied files are damaged.
    """
    with open_server(target, spec, reads_only=True) as server:
        server.require_one_server("copy", "take a snapshot of each master with BGSAVE")
        files = CopyDestination(folder)
        if server.container is not None:
            from sturdis.data.copy.pod import PodFiles

            files = CopyDestination(folder, source=PodFiles(server.container))
        result = _copy(CopySource(server.address, server.commands), files, tell)
    replica_of = server.replica_of if server.is_replica else ""
    return replace(result, address=server.name, replica_of=replica_of)


def _copy(
    server: CopySource, files: CopyDestination, on_progress: Callable[[CopyProgress], None]
) -> AofCopyResult:
    with signals.interrupt_on_signal():
        origin = server.locate_aof()
        old_manifest = files.read_manifest(origin)
        with files.open_work_dir(), server.preserve_aof_files():
            server.rewrite(on_progress)
            manifest = files.read_manifest(origin)
            copying.require_rewritten(origin, old_manifest, manifest)
            omitted = files.copy(origin, manifest, on_progress)
            copying.ensure_no_files_deleted(manifest, files.read_manifest(origin))
            return files.finish(origin, manifest, omitted)
