"""Backward-compatible (b8210ee) CLI helpers for `restore --queue`."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from sturdis.access.bullmq.rules import RestorePolicy
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.restore import jobs as restore_jobs
from sturdis.cli.restore.jobs import JobRestoreArgs
from sturdis.cli.restore.queues import recover
from sturdis.cli.shared.output import Output
from sturdis.data.archive.kinds import open_backup
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.plan import RequestedPoint
from sturdis.data.restore.queues import run as queue_restore
from sturdis.data.restore.queues.outcomes import (
    QueueRestoreOptions,
    QueueRestoreRequest,
)
from sturdis.data.restore.queues.run import LostJobSource
from sturdis.data.restore.queues.stream import UndoRequest
from sturdis.former.recovery import Recovered
from sturdis.model.bullmq.queues import Queue


@dataclass(frozen=True)
class Origin:
    """The source of an export file's jobs, as displayed in the restore plan."""

    heading: Sequence[str] = ()
    values: Mapping[str, object] = field(default_factory=dict)
    recovered: Recovered | None = None
    notes: Sequence[str] = ()
    prepare: Callable[[RedisConnection], None] = lambda _link: None
    closing: Sequence[str] = ()
    again: bool = False


@dataclass(frozen=True)
class Request:
    """A request to restore jobs from exports."""

    store: Store
    queues: Sequence[Queue]
    wanted: RequestedPoint
    policy: RestorePolicy
    pause: bool | None
    again: bool = False


def restore_file(
    output: Output, server: ConnectedServer, path: Path, origin: Origin, choices: JobRestoreArgs
) -> None:
    """Show the restore plan for an export file, ask for confirmation, and restore it."""
    values = {name: value for name, value in vars(origin).items() if name != "recovered"}
    restore_jobs.run(
        output, server, path, origin=restore_jobs.RestoreOrigin(**values), choices=choices
    )


def run(
    output: Output,
    request: UndoRequest,
    server: ConnectedServer | None,
    choices: JobRestoreArgs,
    *,
    is_current: bool = True,
) -> None:
    """Find the deleted jobs in the backup, show the plan, and restore them."""
    options = QueueRestoreOptions(request.policy, release=choices.release)
    recovery = queue_restore.QueueRestoreRequest(
        request.store,
        request.queues,
        request.since,
        options,
        server=request.server,
        is_current=is_current,
    )
    _recover(output, recovery, server, choices)


def run_from_exports(
    output: Output, request: Request, server: ConnectedServer, choices: JobRestoreArgs
) -> None:
    """Find exported jobs that are missing from the server, show the plan, and restore them."""
    options = QueueRestoreOptions(request.policy, request.pause, choices.release, request.again)
    recovery = queue_restore.QueueRestoreRequest(
        str(request.store), request.queues, request.wanted, options
    )
    _recover(output, recovery, server, choices)


def _recover(
    output: Output,
    request: queue_restore.QueueRestoreRequest,
    server: ConnectedServer | None,
    choices: JobRestoreArgs,
) -> None:
    source = queue_restore.create_source(open_backup(request.store), request.store)
    recover_queues(output, source, request, server, dry_run=choices.dry_run, yes=choices.yes)


def recover_queues(
    output: Output,
    source: LostJobSource,
    request: QueueRestoreRequest,
    server: ConnectedServer | None,
    *,
    dry_run: bool,
    yes: bool,
) -> int:
    """Run `recover`, print its result, and return the exit status."""
    result, _affected = recover(output, source, request, server, dry_run=dry_run, yes=yes)
    output.print_result(result.values, result.text)
    return result.status
