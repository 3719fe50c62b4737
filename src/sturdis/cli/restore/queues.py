"""`sturdis restore --queue` and `--all-queues`: restore lost jobs from a backup."""

import dataclasses
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq import restore_file as export_reader
from sturdis.access.bullmq.restore.plan import JobRestorePlan
from sturdis.access.bullmq.restore.targets import JobRestoreOptions
from sturdis.access.bullmq.rules import RESTORABLE_DECISIONS
from sturdis.access.bullmq.version_detection import LEGACY_BULL_VERSION
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.local import signals
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.archive import unreadable
from sturdis.cli.restore import jobs as restore_jobs
from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.data.archive.status import after_restores
from sturdis.data.archive.status.interface import Backup, OpenLoss
from sturdis.data.archive.stores.key_periods import ADD_KEY_HINT
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore import times
from sturdis.data.restore.fetching import ProgressCallback
from sturdis.data.restore.plan import Latest
from sturdis.data.restore.queues import by_loss, pauses, run
from sturdis.data.restore.queues.from_file import ExportFileReview
from sturdis.data.restore.queues.other_databases import OtherDatabaseLoss, find_skipped_losses
from sturdis.data.restore.queues.outcomes import (
    MAX_ITEMS_SHOWN,
    OVERRIDABLE_OUTCOMES,
    QueueRestoreOptions,
    QueueRestoreOutcome,
    QueueRestoreRequest,
    RestoreDoubts,
    SearchResult,
)
from sturdis.data.restore.queues.run import LostJobSource, WriteContext
from sturdis.errors import OK, UNDETERMINED, ArchiveError, SturdisError
from sturdis.model.bullmq import n8n
from sturdis.model.bullmq.queues import Queue, queue_to_dict
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import suggest_archive
from sturdis.text import units

ExcludedLossFinder = Callable[[Collection[Queue]], Sequence[OtherDatabaseLoss]]
"""A callable that takes the restored queues and returns the losses in excluded databases."""

_EXPORT_FILE_FIELDS = ("may_have_run", "removed", "paused_queues")

_OUTCOME_MESSAGES = {
    "ran": "Skipping {} that already ran.",
    "expired": "Skipping {} that had finished, and that the queue has since removed.",
    "later": "Skipping {} that another bulk deletion removed.",
    "restored_before": (
        "Skipping {} that may have run after an earlier restore. To restore them anyway, add "
        "--again."
    ),
    "removed": (
        "Skipping {} that the application removed. To restore them too, add --include-removed."
    ),
    "vanished": (
        "Skipping {} that disappeared during a gap in the backup, and may have run or been "
        "deleted. "
        "To restore them too, add --include-removed."
    ),
    "reused": (
        "Skipping {} whose custom ID or deduplication ID was used again. "
        "To restore them too, add --new-ids."
    ),
    "interrupted": (
        "Workers were processing {}, and may have finished. These jobs are restored as failed, so "
        "that you can retry them with `queues retry`. To run them again now, add --rerun-active."
    ),
}
"""Message templates, keyed by the reason a job is skipped or restored differently."""


def recover(
    output: Output,
    backup: Backup,
    request: QueueRestoreRequest,
    server: ConnectedServer | None,
    *,
    dry_run: bool,
    yes: bool,
    loss: OpenLoss | None = None,
) -> tuple[restore_jobs.RestoreOutput, set[Queue]]:
    """Extract the lost jobs from a backup, show the plan and restore.

    Return the result, and the queues that the loss may have affected. Without a server, the result
    only shows what the backup has.

    Raises:
        ArchiveError: `archive.behind` if no deletion was found but the backup may
            have missed one.
    """
    options = request.options
    source = run.create_source(backup, request.store)
    find_left_out = partial(find_skipped_losses, backup, request, server, output.warning)

    def review(found: SearchResult) -> restore_jobs.RestoreOrigin:
        _check_for_jobs_of_copy(output, backup.store, request, found, loss)
        left_out = find_left_out(found.exported_queues)
        return build_origin(source, found, request, server, left_out, loss=loss)

    def confirm_and_write(found: SearchResult, writing: WriteContext) -> restore_jobs.RestoreOutput:
        assert server is not None  # noqa: S101
        origin = dataclasses.replace(review(found), writing=writing)
        again = any(outcome.has_repeats for outcome in found.outcomes)
        job_options = JobRestoreOptions(again, options.release, options.policy.new_ids)
        return restore_jobs.perform_restore(
            output, server, path, origin, job_options, dry_run=dry_run, yes=yes
        )

    with signals.interrupt_on_signal(), temporary_folder("undo") as folder:
        path = folder / "lost.jsonl"
        recovery, result = run.restore_lost_jobs(
            backup,
            request,
            server,
            path,
            mode="dry_run" if dry_run else "manual",
            searching=_searching(server, find_left_out),
            write=confirm_and_write,
            warn=partial(_warn_of_missing_receipt, output),
        )
        status = _choose_exit_code(recovery, loss, dry_run=dry_run)
        if result:
            affected = {*(queue.queue for queue in recovery.outcomes), *result.parent_queues}
            is_racing = not dry_run and any(queue.has_lost_counter for queue in recovery.outcomes)
            result = dataclasses.replace(result, status=status, needs_second_pass=is_racing)
            return result, set() if dry_run else affected
        origin = review(recovery)
        saved = (
            export_reader.read_summary(path) if recovery.outcomes else export_reader.ExportSummary()
        )
    names = _describe_searched_queues(
        request.queues, server.address.db if server and origin.values["other_databases"] else None
    )
    if not recovery.outcomes:
        _require_full_search(source, request, recovery, names, has_server=server is not None)
        if loss is None:
            unreadable.require_searchable(backup)
    plan = JobRestorePlan(saved, saved.jobs, schedulers=saved.schedulers)
    values = {"target": server and server.name, "dry_run": dry_run, **origin.values}
    values |= restore_jobs.plan_to_dict(plan, origin)
    text = _format_preview(plan if recovery.outcomes else None, origin, f"{names} {source.extent}")
    affected = {*(loss.queues if loss else request.queues)}
    return restore_jobs.RestoreOutput(status, values, text), affected


def _format_preview(
    plan: JobRestorePlan | None, origin: restore_jobs.RestoreOrigin, searched: str
) -> str:
    if plan is None:
        headline = screen.format_headline(f"Nothing was deleted from {searched}")
        notes = restore_jobs.format_notes((*origin.heading, *origin.notes))
        return screen.join_lines(headline, notes)
    hint = "To see which of these jobs the server has, and which IDs are in use, add --into."
    return screen.join_lines(restore_jobs.format_plan(plan, origin), screen.wrap_paragraph(hint))


def _choose_exit_code(recovery: SearchResult, loss: OpenLoss | None, *, dry_run: bool) -> int:
    # --to TIME covers all later bulk deletions, and an undecrypted part of the backup may hide one.
    if recovery.unopened and recovery.since_ms is not None:
        return UNDETERMINED
    fates = {fate for outcome in recovery.outcomes for fate in +outcome.jobs}
    if dry_run or "restored_before" not in fates:
        return OK
    # In any other case, the skipped jobs have run, or belong to a later loss.
    is_open = loss is not None and not loss.is_quiet and fates.isdisjoint(RESTORABLE_DECISIONS)
    is_withheld = any(outcome.has_withheld_jobs for outcome in recovery.outcomes)
    return UNDETERMINED if is_open or is_withheld else OK


def _warn_of_missing_receipt(output: Output, error: SturdisError) -> None:
    output.warning(
        "cannot record this restore in the backup",
        why=f"{error.what}: {error.why}",
        do="keep the backup process running. Otherwise, if the server loses these jobs again, "
        "the next restore cannot tell which of them it has restored before",
    )


def _require_full_search(
    source: LostJobSource,
    request: QueueRestoreRequest,
    found: SearchResult,
    queue_names: str,
    *,
    has_server: bool,
) -> None:
    """Raise `ArchiveError` if a search that found nothing may have missed a deletion."""
    what = f"cannot tell whether anything was deleted from {queue_names}, so nothing was restored"
    if found.unopened:
        raise ArchiveError("archive.key", what, why=str(found.unopened), do=ADD_KEY_HINT)
    source.require_coverage(request, found, what, has_server=has_server)


def _check_for_jobs_of_copy(
    output: Output,
    store: Store,
    request: QueueRestoreRequest,
    found: SearchResult,
    loss: OpenLoss | None,
) -> None:
    """Refuse jobs that may be a copy's. If the user has chosen their restore point, only warn."""
    if not found.outcomes or (loss and not loss.may_be_of_copy):
        return
    copy_period = after_restores.load_copy_period(store)
    if not any(time_ms in copy_period for time_ms in found.deletion_times):
        return
    if isinstance(request.wanted, Latest):
        raise by_loss.build_copy_error(
            "--queue" if request.queues else "--all-queues",
            "the last deletion",
            do="to restore these jobs anyway, add --to with a time before the deletion",
        )
    output.warning(after_restores.COPY_CAVEAT)


def _describe_searched_queues(queues: Sequence[Queue], db: int | None) -> str:
    names = ", ".join(queue.base for queue in queues) or "any queue"
    return names if db is None else f"{names} of database {db}"


@contextmanager
def _searching(
    server: ConnectedServer | None, find_left_out: ExcludedLossFinder
) -> Iterator[tuple[RedisConnection | None, ProgressCallback]]:
    """Connect for a search. If it finds no deletion, add losses in other databases to the error."""
    try:
        with restore_jobs.connect(server) if server else nullcontext() as conn:
            yield conn, show_copy_progress
    except ArchiveError as error:
        if error.code == "archive.moment":
            for part in find_left_out(())[:MAX_ITEMS_SHOWN]:
                error.do += f"\nTo restore {part}, run:\n  {part.command}"
        raise


def build_origin(
    source: LostJobSource,
    found: SearchResult,
    request: QueueRestoreRequest,
    server: ConnectedServer | None,
    left_out: Sequence[OtherDatabaseLoss] = (),
    *,
    loss: OpenLoss | None = None,
) -> restore_jobs.RestoreOrigin:
    """Return the headings, notes and JSON fields that the backup adds to a restore's output."""
    store = request.store
    pause_notes = [*_iter_pause_notes(found.outcomes, request.options)]
    resume_notes = [*_describe_pauses(found.outcomes, server)] if server else []
    closing_notes = [*pause_notes, *resume_notes]
    missing = [*_describe_unwritable_jobs(found, store), *_describe_excluded_losses(left_out)]
    if missing:
        closing_notes.append(
            "Some lost jobs were not restored. The plan above shows how to get them."
        )
    if loss and loss.came_back == "empty":
        closing_notes.append("Keys outside the queues, such as a cache, were not restored.")
    values = {"store": store, "other_databases": [part.to_dict() for part in left_out]}
    causes = [*source.causes(found)]
    # The list of losses shows what else is missing. The other deletions may have been restored.
    caveats = _iter_caveats(replace(found, others=()) if loss else found)
    if loss:
        cause = loss.cause if loss.kind else "unknown cause"
        causes = [f"Loss {loss.short_id}: {cause} {loss.when}."]
    return restore_jobs.RestoreOrigin(
        heading=[*causes, *source.heading(found)],
        outcomes=found.outcomes,
        listed=loss.jobs if loss else None,
        values=values | _recovery_to_dict(found) | source.values(found),
        notes=[
            *describe_outcomes(found.outcomes),
            *caveats,
            *pause_notes,
            *missing,
            f"Backup: {store}",
        ],
        closing=closing_notes,
        if_stopped=resume_notes,
        skipped=_count_already_restored(found),
    )


def review_export_file(
    origin: restore_jobs.RestoreOrigin,
    path: Path,
    server: ConnectedServer,
    options: QueueRestoreOptions,
) -> restore_jobs.RestoreOrigin:
    """Return an origin that skips the finished jobs of an export, and pauses for the unsure."""
    review = ExportFileReview(options)

    def add_pauses(
        conn: RedisConnection, plan: JobRestorePlan, origin: restore_jobs.RestoreOrigin
    ) -> restore_jobs.RestoreOrigin:
        outcomes = review.plan_pauses(conn, plan)
        pauses.exempt_n8n(outcomes, options, path)
        found = SearchResult(outcomes=outcomes, start_ms=0, end_ms=0)
        values = _recovery_to_dict(found)
        pause_notes = [*_iter_pause_notes(outcomes, options)]
        resume_notes = [*_describe_pauses(outcomes, server)]
        return dataclasses.replace(
            origin,
            values={**origin.values, **{name: values[name] for name in _EXPORT_FILE_FIELDS}},
            notes=[
                *origin.notes,
                *_describe_removed_jobs(outcomes),
                *_iter_caveats(found),
                *pause_notes,
            ],
            writing=review.pausing_queues,
            closing=[*pause_notes, *resume_notes],
            if_stopped=resume_notes,
        )

    return dataclasses.replace(origin, review=review.judge_jobs, with_plan=add_pauses)


def _describe_removed_jobs(outcomes: Sequence[QueueRestoreOutcome]) -> Iterator[str]:
    ids = [outcome.examples.get("removed", ()) for outcome in outcomes]
    if number := sum(map(len, ids)):
        jobs = units.pluralize(number, "job") + _format_job_ids(outcomes, ids)
        yield f"Skipping {jobs} that the application removed. To restore them too, add --again."


def _describe_pauses(
    outcomes: Sequence[QueueRestoreOutcome], server: ConnectedServer
) -> Iterator[str]:
    if paused_queues := [str(outcome.queue) for outcome in outcomes if outcome.pause_as]:
        resume = server.commands.sturdis("queues resume", "--restored")
        yield (
            f"Paused {units.format_list(paused_queues, MAX_ITEMS_SHOWN)}. "
            f"To let workers continue, run:\n  {resume}"
        )


def describe_outcomes(outcomes: Sequence[QueueRestoreOutcome]) -> Iterator[str]:
    """Yield notes about jobs and schedulers that are skipped or restored differently."""
    for category, note in _OUTCOME_MESSAGES.items():
        if number := sum(outcome.jobs[category] for outcome in outcomes):
            ids = _format_job_ids(
                outcomes, [outcome.examples.get(category, ()) for outcome in outcomes]
            )
            yield note.format(units.pluralize(number, "job") + ids)
    names = [outcome.removed_schedulers for outcome in outcomes]
    if number := sum(map(len, names)):
        yield _OUTCOME_MESSAGES["removed"].format(
            units.pluralize(number, "scheduler") + _format_job_ids(outcomes, names)
        )


def _explain_doubt(outcome: QueueRestoreOutcome, doubts: RestoreDoubts) -> str:
    """Return why some of a queue's jobs may have run."""
    if outcome.queue not in doubts.queues and not outcome.has_repeats:
        return (
            f"the queue's events {'were deleted with it' if outcome.was_deleted else 'have a gap'}"
        )
    if doubts.other_targets:
        targets = units.format_list(sorted(doubts.other_targets), MAX_ITEMS_SHOWN)
        return f"jobs of this loss were restored to {targets} before"
    if "wiped" in doubts.blind_spots:
        return (
            "the server may have been flushed or restarted since this loss, so an earlier restore "
            "may have left no record"
        )
    if doubts.blind_spots:
        return "an earlier restore of this loss may have left no record in the backup"
    return "this loss was restored before"


def _iter_pause_notes(
    outcomes: Sequence[QueueRestoreOutcome], options: QueueRestoreOptions
) -> Iterator[str]:
    """Yield what the user must know before resuming a queue."""
    if any(outcome.may_be_foreign(options) for outcome in outcomes):
        yield f"{after_restores.PROVISIONAL_CAVEAT}. If it is a copy, do not let them run."
    for outcome in outcomes:
        if outcome.is_n8n:
            effect = "Resume {} before then." if outcome.pause_as else "{} is therefore not paused."
            yield f"{n8n.PAUSE_HAZARD}. {effect.format(outcome.queue)}"


def _iter_caveats(recovery: SearchResult) -> Iterator[str]:
    """Yield caveats about unknown outcomes, queues to pause and unrestored deletions."""
    if recovery.unopened:
        yield f"Unknown: {recovery.unopened}"
    uncertain_outcomes = [outcome for outcome in recovery.outcomes if outcome.jobs["unknown"]]
    for outcome in uncertain_outcomes[:MAX_ITEMS_SHOWN]:
        why = _explain_doubt(outcome, recovery.doubts)
        jobs = units.pluralize(outcome.jobs["unknown"], "job")
        ids = _format_job_ids([outcome], [outcome.examples.get("unknown", ())])
        doubt = f"may have run already: {why}"
        if outcome.may_have_cancellations and outcome.major == LEGACY_BULL_VERSION:
            doubt = "may have run or been cancelled: Bull does not report a removal"
        elif outcome.may_have_cancellations:
            doubt = "may have run or been replaced: a newer job may have had its deduplication ID"
        yield f"{jobs}{ids} in {outcome.queue.short_name} {doubt}."
    if hidden_count := len(uncertain_outcomes[MAX_ITEMS_SHOWN:]):
        yield (
            f"The same applies to {units.pluralize(hidden_count, 'more queue')}. "
            "Use --json to list all."
        )
    if uncertain_outcomes:
        is_cut = any(outcome.jobs["unknown"] > MAX_ITEMS_SHOWN for outcome in uncertain_outcomes)
        hint = " To list all their IDs, add --json and read `may_have_run`." if is_cut else ""
        yield f"Any of these jobs that did run will run again.{hint}"
    if number := sum(outcome.deduplicated for outcome in recovery.outcomes):
        jobs = units.pluralize(number, "deduplicated job")
        yield f"It is unknown whether the application has since added and run {jobs} again."
    if paused_queues := [str(outcome.queue) for outcome in recovery.outcomes if outcome.pause_as]:
        queues = units.format_list(paused_queues, MAX_ITEMS_SHOWN)
        yield f"Pausing {queues} until you resume. To prevent that, add --no-pause."
    for other in recovery.others[:MAX_ITEMS_SHOWN]:
        yield (
            f"Not restored: {other.what} at {times.format_utc_and_local(other.time_ms)}. "
            f"See --to {other.point}"
        )
    if hidden_count := len(recovery.others[MAX_ITEMS_SHOWN:]):
        yield (
            f"Not restored: {units.pluralize(hidden_count, 'more bulk deletion')}. "
            "Use --json to list all."
        )


def _describe_excluded_losses(excluded_losses: Sequence[OtherDatabaseLoss]) -> Iterator[str]:
    for part in excluded_losses[:MAX_ITEMS_SHOWN]:
        yield (
            f"Not restored: {part}, because the address selects another database. To restore them:"
        )
        yield f"  {part.command}"
    if hidden_count := len(excluded_losses[MAX_ITEMS_SHOWN:]):
        losses = units.pluralize(hidden_count, "more loss", "more losses")
        yield f"Not restored: {losses} in other databases. Use --json to list all."


def _describe_unwritable_jobs(recovery: SearchResult, store: str) -> Iterator[str]:
    ids = [outcome.unwritable for outcome in recovery.outcomes]
    if not any(ids):
        return
    jobs = (
        f"{units.pluralize(sum(map(len, ids)), 'Bull job')}"
        f"{_format_job_ids(recovery.outcomes, ids)}"
    )
    yield f"Cannot restore {jobs} into a queue, because the IDs collide with BullMQ's key names."
    deletions = [event for event in recovery.events if event.kind != "remove"] or recovery.events
    point = deletions[0].position if len(deletions) == 1 else "TIME"
    yield "A full restore brings them back:"
    yield f"  {DEFAULT_COMMANDS.sturdis('restore', store, '--to', point, '--into', 'DIR')}"
    status = suggest_archive("status", with_server=True)
    yield f"Until you acknowledge the loss, `{status}` keeps reporting it."


def _count_already_restored(recovery: SearchResult) -> int:
    return sum(outcome.jobs["back"] + outcome.jobs["present"] for outcome in recovery.outcomes)


def _format_job_ids(
    outcomes: Sequence[QueueRestoreOutcome], by_queue: Sequence[Sequence[str]]
) -> str:
    ids = [
        units.make_printable(job if len(outcomes) == 1 else f"{outcome.queue.short_name} {job}")
        for outcome, jobs in zip(outcomes, by_queue, strict=True)
        for job in jobs
    ]
    return (
        f" (ID{'s' if len(ids) > 1 else ''} {units.format_list(ids, MAX_ITEMS_SHOWN)})"
        if ids
        else ""
    )


def _recovery_to_dict(recovery: SearchResult) -> dict[str, object]:
    def serialize_ids(
        ids: Callable[[QueueRestoreOutcome], Sequence[str]],
    ) -> list[dict[str, object]]:
        return [
            queue_to_dict(outcome.queue) | {"id": job}
            for outcome in recovery.outcomes
            for job in ids(outcome)
        ]

    def serialize_examples(category: str) -> list[dict[str, object]]:
        return serialize_ids(lambda outcome: outcome.examples.get(category, ()))

    values: dict[str, object] = {
        category: serialize_examples(category) for category in OVERRIDABLE_OUTCOMES
    }
    values["may_have_run"] = serialize_examples("unknown")
    values["paused_queues"] = [
        queue_to_dict(outcome.queue) for outcome in recovery.outcomes if outcome.pause_as
    ]
    values["removed_schedulers"] = serialize_ids(lambda outcome: outcome.removed_schedulers)
    values["unwritable"] = serialize_ids(lambda outcome: outcome.unwritable)
    values["other_targets"] = sorted(recovery.doubts.other_targets)
    values["unopened_until_ms"] = recovery.unopened and recovery.unopened.until_ms
    values["back_already"] = _count_already_restored(recovery)
    values["other_accidents"] = [
        {"time_ms": other.time_ms, "description": other.what, "to": other.point}
        for other in recovery.others
    ]
    return values
