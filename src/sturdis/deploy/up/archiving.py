"""Run the backup process for `up --archive`, including maintenance and metrics."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from sturdis.access.local import archives
from sturdis.access.metrics.archive import (
    ARCHIVE_HEALTHY,
    LAST_RESTORE_POINT_TIME,
    LAST_RESTORE_TEST_TIME,
)
from sturdis.access.metrics.samples import MetricSample
from sturdis.data.archive.notices import InSync, Notice
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.limits import add_limit_notices
from sturdis.data.archive.stream.writer.archiver import Archiver, run_in_background
from sturdis.data.archive.stream.writer.maintenance import MaintenancePolicy, MaintenanceScheduler
from sturdis.deploy.up.request import UpRequest
from sturdis.errors import UsageError
from sturdis.model import spec as specs
from sturdis.model.address import Address


def reject_unused_keep(request: UpRequest) -> None:
    """Reject `--keep` if it would have no effect.

    Raises:
        UsageError: `usage`.
    """
    if request.archive is None:
        why = "no backup is configured"
        advice = "add --archive STORE"
    elif not request.spec.archive.prove:
        why = "old backups are only deleted after a restore test, and those tests are turned off"
        advice = "remove `archive.prove: false` from sturdis.yaml"
    elif not request.keep:
        why = "its value is zero"
        advice = "pass a duration such as 30d"
    else:
        return
    raise UsageError("usage", "--keep would have no effect", why=why, do=advice)


@contextmanager
def run_archiver(
    request: UpRequest,
    folder: Path,
    store: Store,
    address: Address,
    notify: Callable[[Notice], None],
    *,
    program: str | None = None,
    find_server: Callable[[], Address] | None = None,
    recorded_as: str = "",
) -> Iterator[Callable[[], list[MetricSample]]]:
    """Back up a server in the background, and yield a function that returns backup metrics.

    Args:
        request: Provides the retention, the data loss limit and the restore test setting.
        folder: The data directory to associate with the backup.
        store: The backup location.
        address: The server to back up.
        notify: Called with each notice, from other threads.
        program: The binary to use for temporary servers.
        find_server: See `Archiver`.
        recorded_as: See `Archiver`.
    """

    @add_limit_notices
    def on_notice(notice: Notice) -> None:
        if isinstance(notice, InSync):
            archives.save_archive_record(folder, archives.KnownArchive(str(store), notice.chain))
        notify(notice)

    known_chain = claimed_chain = ""
    recorded = archives.load_archive_record(folder)
    if recorded is not None and recorded.store == str(store):
        known_chain, claimed_chain = (
            ("", recorded.chain) if recorded.is_source else (recorded.chain, "")
        )
    archiver = Archiver(
        address,
        store,
        on_notice,
        known=known_chain,
        claimed=claimed_chain,
        max_loss=specs.max_loss_seconds(request.spec),
        find_server=find_server,
        recorded_as=recorded_as,
        expect=request.spec.expect,
    )
    maintenance = MaintenanceScheduler(archiver, MaintenancePolicy(request.keep, server=program))
    with ExitStack() as stack:
        stack.enter_context(run_in_background(archiver))
        if request.spec.archive.prove:
            stack.enter_context(maintenance.running())
        yield lambda: _collect_metrics(archiver, maintenance)


def _collect_metrics(archiver: Archiver, maintenance: MaintenanceScheduler) -> list[MetricSample]:
    stored = archiver.stored
    last_test = maintenance.last_proof
    test_failed = last_test is not None and last_test.has_failed_for(archiver.known)
    samples = [ARCHIVE_HEALTHY(int(archiver.is_healthy and not test_failed))]
    if stored is not None:
        samples.append(LAST_RESTORE_POINT_TIME(stored.time_ms / 1000))
    if last_test is not None and not last_test.differences:
        samples.append(LAST_RESTORE_TEST_TIME(last_test.time_ms / 1000))
    return samples
