"""Add restore history, stuck jobs and outdated jobs to a backup's status."""

from collections.abc import Iterator
from contextlib import suppress

from msgspec.structs import replace

from sturdis.access.bullmq import pausing, scripts, search
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import clock
from sturdis.access.redis.client import RefusedError
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.outdated import checking, reports, summaries
from sturdis.data.archive.ownership import records
from sturdis.data.archive.records import accounts, restores
from sturdis.data.archive.status import blocked, incidents
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss, StatusPurpose
from sturdis.data.archive.stores.store import Store
from sturdis.errors import ArchiveError
from sturdis.model.provisional import CONFIRMATION_HINT, PROVISIONAL_REASON
from sturdis.text import units

COMPARISON_WAIT_MS = 20_000
"""How long after a restart a check waits for the backup process to compare the jobs."""

POLL_SECONDS = 0.5

RESUMPTION_MS = 300_000
"""How long after taking its backup back a deployment may notice that the copy's jobs are gone."""

COPY_CAVEAT = (
    "A copy of this deployment was using the backup then, so these may be the copy's jobs, or jobs "
    "that were never lost. Restoring them would run them twice, so check first"
)
PROVISIONAL_CAVEAT = f"{PROVISIONAL_REASON}, and these may be that deployment's jobs"


def add_restore_history(
    status: BackupStatus, store: Store, server: ConnectedServer | None, use: StatusPurpose = "check"
) -> BackupStatus:
    """Add restore records to a status, rechecking stuck jobs if `server` is given."""
    status = replace(status, auto_restores=restores.list_auto_restores(store))
    status = _flag_other_deployments(status, _read_owner(store))
    outdated = [*summarize_restarts(store, server, status.advice, use)]
    notes = (note for summary in outdated for note in summary.iter_notes())
    counts = accounts.count_jobs(store) if status.closed_losses else {}
    closed = incidents.complete_losses(status.closed_losses, counts, outdated)
    status = replace(status, outdated=outdated, closed_losses=closed, notes=[*status.notes, *notes])
    if server is not None:
        stuck = [*dict.fromkeys((*blocked.find_still_stuck(store, server), *status.stuck))]
        problems = [*blocked.describe_problems(stuck, server.commands)]
        return replace(status, stuck=stuck, stuck_problems=problems)
    if recorded := restores.load_stuck(store):
        jobs = units.pluralize(
            len(recorded), "parent job or scheduler", "parent jobs or schedulers"
        )
        note = f"a restore may have left {jobs} stuck. To check, pass the server"
        return replace(status, notes=[*status.notes, note])
    return status


def add_paused_queues(status: BackupStatus, server: ConnectedServer) -> BackupStatus:
    """Search the server for the pauses of a restore, if the backup has had a loss."""
    if not status.closed_losses:
        return status
    with suppress(RefusedError), server.link() as conn:
        paused = pausing.list_restore_pauses(search.quick_search(conn).queues)
        return replace(status, paused_queues=paused)
    return status


def load_copy_period(store: Store) -> range:
    """Return the times, in milliseconds, at which a lost job may belong to a deployment's copy."""
    return _get_copy_period(_read_owner(store))


def _read_owner(store: Store) -> records.DeploymentRecord | None:
    with suppress(ArchiveError):  # losses must be reported and restored even without the record
        return records.DeploymentRecords(store).read_owner()
    return None


def _get_copy_period(owner: records.DeploymentRecord | None) -> range:
    if owner is None or not owner.reclaimed_ms:
        return range(0)
    return range(owner.copy_since_ms, owner.reclaimed_ms + RESUMPTION_MS + 1)


def _flag_other_deployments(
    status: BackupStatus, owner: records.DeploymentRecord | None
) -> BackupStatus:
    """Add a caveat to the losses that a change between two deployments can explain."""
    copy_period = _get_copy_period(owner)
    provisional_ms = owner.provisional_ms if owner else 0

    def flag(loss: OpenLoss) -> OpenLoss:
        if (loss.noticed_ms or loss.time_ms) in copy_period:
            description = f"{loss.description}. {COPY_CAVEAT}"
            return replace(loss, description=description, may_be_of_copy=True)
        if loss.time_ms <= provisional_ms:
            return replace(loss, description=f"{loss.description}. {PROVISIONAL_CAVEAT}")
        return loss

    if provisional_ms:
        hint = units.capitalize(CONFIRMATION_HINT)
        note = f"nothing is pruned: {PROVISIONAL_REASON}. {hint}"
        status = replace(status, notes=[*status.notes, note])
    return replace(
        status,
        losses=[*map(flag, status.losses)],
        quiet=[*map(flag, status.quiet)],
        presumed=[*map(flag, status.presumed)],
        suspected=status.suspected and flag(status.suspected),
    )


def summarize_restarts(
    store: Store, server: ConnectedServer | None, advice: BackupCommandBuilder, use: StatusPurpose
) -> Iterator[summaries.RestartSummary]:
    """Yield what there is to report on each restart, rechecked if `server` is given."""
    stored = reports.list_reports(store)
    may_wait = server is not None and use != "routine"
    while may_wait and any(map(_may_finish_soon, stored)):
        clock.sleep(POLL_SECONDS)
        stored = reports.list_reports(store)
    for report in stored:
        current = report
        if server is not None and report.differences:
            with (
                server.link() as conn,
                scripts.translate_redis_errors(conn, "cannot read the queues"),
            ):
                current = checking.recheck(conn, report, is_quick=use == "routine")
        summary = summaries.summarize(current, advice)
        if summary.is_open or any(summary.iter_notes()):
            yield summary


def _may_finish_soon(report: reports.RestartReport) -> bool:
    return report.is_pending and abs(clock.now_ms() - report.noticed_ms) < COMPARISON_WAIT_MS
