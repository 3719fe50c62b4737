"""Backward-compatible (b8210ee) wrappers for the export mode `archive` commands."""

from collections.abc import Callable, Sequence

from sturdis.cli.archive import results as backup
from sturdis.cli.shared.output import Output
from sturdis.data.archive.exports.backup import ExportsBackup
from sturdis.data.archive.prune import ExpiredObjects
from sturdis.data.archive.stores.store import Store
from sturdis.model.target import TargetRequest


def status(output: Output, store: Store, target: TargetRequest | None) -> int:
    """Print whether the exports are restorable and current, and return the exit status."""
    return backup.print_status(output, ExportsBackup(store), target)


def list_exports(output: Output, store: Store, *, verify: bool = False) -> int:
    """List the exports and return the exit code. With `verify`, read each export in full."""
    return (backup.verify if verify else backup.list_points)(output, ExportsBackup(store))


def prove(output: Output, store: Store, target: TargetRequest, program: str | None) -> int:
    """Test-restore the newest export, print the result, and return the exit status."""
    return backup.run_restore_test(output, ExportsBackup(store), target, program)


def prune(
    output: Output,
    store: Store,
    days: float,
    agree: Callable[[ExpiredObjects], None],
    *,
    dry_run: bool,
) -> ExpiredObjects:
    """Remove exports older than `days`, and warn about any that must be kept."""
    return backup.prune(output, ExportsBackup(store), days, agree, dry_run=dry_run)


def accept(
    output: Output, store: Store, queues: Sequence[str] = (), point: str | None = None
) -> None:
    """Acknowledge the loss of queues, so that their last exports can be pruned."""
    backup.accept(output, ExportsBackup(store), queues, point)
