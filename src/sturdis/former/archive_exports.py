"""The `archive` commands for exports with the API of release b8210ee, on top of `backup`."""

from collections.abc import Callable, Sequence

from sturdis.cli.archive import results as backup
from sturdis.cli.shared.output import Output
from sturdis.data.archive.exports.backup import ExportsBackup
from sturdis.data.archive.prune import Expired
from sturdis.data.archive.stores.store import Store
from sturdis.model.target import TargetRequest


def status(output: Output, store: Store, target: TargetRequest | None) -> int:
    """Print whether the exports are restorable and current, and return the exit status."""
    return backup.status(output, ExportsBackup(store), target)


def list_exports(output: Output, store: Store, *, verify: bool = False) -> int:
    """Print the exports, each read in full with `verify`, and return the exit status."""
    return (backup.verify if verify else backup.list_points)(output, ExportsBackup(store))


def prove(output: Output, store: Store, target: TargetRequest, program: str | None) -> int:
    """Test-restore the newest export, print the result, and return the exit status."""
    return backup.prove(output, ExportsBackup(store), target, program)


def prune(
    output: Output, store: Store, days: float, agree: Callable[[Expired], None], *, dry_run: bool
) -> Expired:
    """Remove the exports that are older than `days`, and warn of those that stay."""
    return backup.prune(output, ExportsBackup(store), days, agree, dry_run=dry_run)


def accept(
    output: Output, store: Store, queues: Sequence[str] = (), point: str | None = None
) -> None:
    """Accept the loss of queues, so that their last exports are pruned like the others."""
    backup.accept(output, ExportsBackup(store), queues, point)
