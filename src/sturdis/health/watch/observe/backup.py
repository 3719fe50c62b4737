"""Reads a backup's restorable ranges and builds restore commands for `watch`."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.local import clock
from sturdis.data.archive import layout
from sturdis.data.archive.advice import BackupCommandBuilder, build_list_losses_command
from sturdis.data.archive.process import lease
from sturdis.data.archive.records import losses, restores
from sturdis.data.archive.status import routine
from sturdis.data.archive.status.interface import DeletionSearchResult, OpenLoss
from sturdis.data.archive.status.kinds import open_backup
from sturdis.data.archive.status.overview import BackupOverview
from sturdis.data.archive.stores import listings
from sturdis.data.archive.stream.inventory import ArchivedChain
from sturdis.data.archive.stream.loss import deletions
from sturdis.errors import SturdisError
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis
from sturdis.health.watch.alerting import events
from sturdis.health.watch.alerting.events import DetectedEvent
from sturdis.model import address
from sturdis.model.bullmq.expectations import Expectations
from sturdis.model.bullmq.queues import Queue, queue_from_base
from sturdis.model.closed_losses import describe_closed_losses
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.precautions import RESTART_PRECAUTION
from sturdis.model.steps import (
    Step,
    keep_together,
    make_step,
)
from sturdis.text.units import pluralize

SEARCH_TIMEOUT_SECONDS = 10.0
"""Timeout for finding the command that deleted the jobs."""

MAX_UNDO_COMMANDS = 3
"""Maximum number of restore commands shown per event."""

DELETION_LOOKBACK_SECONDS = 7 * 86_400
"""How far back the dashboard lists bulk deletions found in the backup."""

START_ARCHIVER_ADVICE = (
    "first start the backup process and let it catch up. It has stopped, so the backup may not "
    "have the newest jobs"
)


class RestorableLoss(Struct, frozen=True):
    """A job deletion or loss that can be restored from the backup."""

    at: float
    what: str
    do: str
    is_missing: bool = False
    """Whether the backup process has confirmed that the jobs are missing from the server."""


class ArchiveView(Struct, frozen=True):
    """A point-in-time summary of a backup, for the dashboard and the metrics."""

    address: str
    """Empty for a Kubernetes deployment, whose backup is only read in its backup pod."""
    at: float
    chains: Sequence[ArchivedChain] = ()
    """Restorable time ranges, oldest first, separated by gaps."""
    exports: Sequence[int] = ()
    """Export timestamps in Unix milliseconds, oldest first. Only set in export mode."""
    proof: layout.RestoreTestResult | None = None
    accidents: Sequence[RestorableLoss] = ()
    """Recent deletions and losses, newest first."""
    is_searched: bool = True
    """False if the search timed out, so that `accidents` may be incomplete."""
    error: str = ""
    """The error that prevented a full read of the backup, or an empty string."""
    overview: BackupOverview | None = None
    """The state of the backup at the last check, or None if it could not be read."""


def summarize_backup(
    advice: BackupCommandBuilder,
    key_files: Sequence[str],
    at: float,
    previous: ArchiveView | None = None,
) -> ArchiveView:
    """Summarize a backup. Read failures are stored in `error` instead of being raised.

    The listing of the routine checks is enough if it shows the same problems as `previous`.
    """
    if previous is not None and not previous.error:
        with routine.reusing_checked_listing():
            archive = _read_summary(advice, key_files, at)
        if not archive.error and _list_problems(archive) == _list_problems(previous):
            return archive
    with listings.reusing_listings():
        return _read_summary(advice, key_files, at)


def _list_problems(archive: ArchiveView) -> list[str]:
    damage = (problem for chain in archive.chains for problem in chain.problems)
    return [*damage, *(loss.what for loss in archive.accidents if loss.is_missing)]


def _read_summary(advice: BackupCommandBuilder, key_files: Sequence[str], at: float) -> ArchiveView:
    archive = ArchiveView(advice.store, at)
    try:
        backup = open_backup(advice.store, key_files)
        status, ranges = backup.status(advice=advice), backup.ranges()
        losses_by_position = {loss.point: _to_restorable_loss(loss) for loss in status.losses}
        archive = replace(archive, chains=ranges.chains, exports=ranges.exports, proof=status.proof)
        archive = replace(archive, accidents=[*losses_by_position.values()][::-1])
        deleted = backup.deletions(
            int(1000 * (at - DELETION_LOOKBACK_SECONDS)), SEARCH_TIMEOUT_SECONDS
        )
        closed = (loss for loss in status.closed_losses if loss.outcome == "restored")
        restored = {point: loss for loss in closed for point in (loss.point, *loss.parts)}
        for event in deleted.events:
            restore_advice = (
                "restore the jobs, unless you already have:\n  "
                f"{_build_undo_command(event, advice)}"
            )
            if ending := restored.get(event.position):
                restore_advice = f"none is needed, because {describe_closed_losses([ending])}"
            losses_by_position.setdefault(
                event.position, RestorableLoss(event.time_ms / 1000, str(event), restore_advice)
            )
        newest_first = sorted(losses_by_position.values(), key=lambda loss: -loss.at)
        return replace(archive, accidents=newest_first, is_searched=deleted.is_complete)
    except SturdisError as error:
        return replace(archive, error=f"{error.what}: {error.why}")


def apply_check(
    archive: ArchiveView, diagnoses: Diagnoses, key_files: Sequence[str]
) -> ArchiveView:
    """Update a summary, which may be cached, with the backup status from the latest check."""
    overview = diagnoses.backup
    has_read_failed = any("archive" in entry.ids for entry in diagnoses.unseen) or any(
        finding.faults for finding in diagnoses.found
    )
    if overview is None and not has_read_failed:  # `doctor` skips the backup if Redis is down
        with suppress(SturdisError):
            status = open_backup(archive.address, key_files).status(use="routine")
            overview = status.build_overview(clock.now_ms())
    restore_test = overview.restore_test if overview else archive.proof
    return replace(archive, overview=overview, proof=restore_test)


def summarize_deployed_backup(diagnoses: Diagnoses, at: float) -> ArchiveView | None:
    """Summarize a Kubernetes deployment's backup, or return None if it is known to have none."""
    if any(note.kind == "no_backup" for note in diagnoses.note_structures):
        return None
    overview = diagnoses.backup
    return ArchiveView("", at, proof=overview.restore_test if overview else None, overview=overview)


def _to_restorable_loss(loss: OpenLoss) -> RestorableLoss:
    return RestorableLoss(loss.time_ms / 1000, loss.description, loss.advice, loss.is_certain)


def _build_undo_command(deletion: deletions.DeletionEvent, advice: BackupCommandBuilder) -> str:
    queue = queue_from_base(deletion.base, any_bytes=True)
    databases = () if deletion.db is None else (deletion.db,)
    advice = replace(advice, target=address.widen_url_to_databases(advice.target, databases))
    return _build_restore_command(advice, [queue] if queue else [], deletion.position, "--only")


def _build_restore_command(
    advice: BackupCommandBuilder, queues: Sequence[Queue], *point_args: str
) -> str:
    return losses.restore_command(
        advice.store, queues, (advice.target, *advice.options), point_args
    )


def read_drain_rules(advice: BackupCommandBuilder, key_files: Sequence[str]) -> Expectations:
    """Return the backup process's rules for expected drains, or no rules on a read error."""
    with suppress(SturdisError):  # already reported by `doctor`
        return lease.read_queue_rules(open_backup(advice.store, key_files).store)
    return Expectations()


def add_restore_advice(
    detected: Sequence[DetectedEvent],
    advice: BackupCommandBuilder,
    key_files: Sequence[str],
    findings: Sequence[Diagnosis],
    *,
    may_read: bool = True,
) -> list[Diagnosis]:
    """Return each event's finding, with the commands to restore any lost jobs.

    `findings` must come from the same check and is used to detect a stopped backup process.
    """
    # If the backup has recorded a loss, the event already has its restore command.
    unrecorded = [event for event in detected if event.lost and not event.finding.losses]
    since = min((event.finding.since or 0 for event in unrecorded), default=0)
    deleted = DeletionSearchResult()
    # `doctor` already reports an unreadable backup. In that case, suggest restoring to the time of
    # the previous check.
    with suppress(SturdisError):
        if unrecorded and may_read:
            backup = open_backup(advice.store, key_files)
            deleted = backup.deletions(int(1000 * since), SEARCH_TIMEOUT_SECONDS)
    result = []
    for event in detected:
        finding = event.finding
        if event in unrecorded:
            restore_steps = _iter_restore_steps(event, deleted, advice, finding.since or since)
            steps = keep_together(
                step.with_precautions(RESTART_PRECAUTION) for step in restore_steps
            )
            if command := build_list_losses_command(advice):
                steps += (make_step("or choose from all the data losses in the backup", command),)
            finding = finding.revise(steps=(steps, event.cause.steps if event.cause else ()))
        # After a restart, the replication backlog has nothing to catch up from.
        if event.lost and is_backup_stopped(findings) and finding.id != events.RESTARTED_ID:
            first, *others = finding.steps
            finding = finding.revise(steps=(keep_together(START_ARCHIVER_ADVICE, first), others))
        result.append(finding)
    return result


def is_backup_stopped(findings: Sequence[Diagnosis]) -> bool:
    """Return whether a check found that no backup process is connected."""
    return any("no_archiver" in finding.faults for finding in findings)


def may_restore_automatically(advice: BackupCommandBuilder, key_files: Sequence[str]) -> bool:
    """Return whether the backup process runs with `--auto-restore`."""
    with suppress(SturdisError):  # already reported by `doctor`
        store = open_backup(advice.store, key_files).store
        if (record := lease.read(store)) and record.auto_restore is not None:
            return record.auto_restore
        # Older versions do not record the option, but only store a timeline if they have it.
        return restores.load_timeline(store) is not None
    return False


def _iter_restore_steps(
    event: DetectedEvent, deleted: DeletionSearchResult, advice: BackupCommandBuilder, since: float
) -> Iterator[Step]:
    """Yield a restore command for each deletion that may explain the loss, likeliest first."""
    candidates = [
        deletion for deletion in deleted.events if _may_affect_queues(deletion, event.lost)
    ]
    last_round = layout.format_time_ms(int(1000 * since))
    whole_server = replace(advice, target=address.widen_url_to_databases(advice.target))
    if event.finding.id == events.RESTARTED_ID:
        point = deleted.range_end or last_round
        yield make_step(
            "restore the jobs", _build_restore_command(whole_server, (), point, "--only")
        )
    elif not candidates and event.finding.queue:
        # Not --only: the first deletion after that time may be a routine clean.
        yield make_step("restore the jobs", _build_restore_command(advice, event.lost, last_round))
    elif not candidates:
        yield (
            make_step(
                "restore the jobs", _build_restore_command(whole_server, (), last_round, "--only")
            )
        )
    # List these last, since most cleans delete finished jobs and a FLUSHDB may target a cache.
    candidates.sort(
        key=lambda deletion: (deletion.kind == "clean", deletion.kind == "flushdb", -deletion.jobs)
    )
    for deletion in candidates[:MAX_UNDO_COMMANDS]:
        yield make_step(f"undo the {deletion.kind}", _build_undo_command(deletion, advice))
    if omitted_count := len(candidates[MAX_UNDO_COMMANDS:]):
        listing = DEFAULT_COMMANDS.sturdis("archive", "log", advice.store, "--losses")
        yield make_step(f"list {pluralize(omitted_count, 'more deletion')}", listing)


def _may_affect_queues(deletion: deletions.DeletionEvent, queues: Sequence[Queue]) -> bool:
    in_db = (queue for queue in queues if deletion.db is None or queue.db in (None, deletion.db))
    return any(deletion.base in (b"", queue.base_bytes) for queue in in_db)
