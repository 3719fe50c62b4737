"""`sturdis restore --queue` and `--all-queues`: finds lost jobs in a backup, and restores them."""

import dataclasses
import json
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from sturdis.access.bullmq import restore_file as export_reader
from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.export_format import JobLine
from sturdis.access.bullmq.restore.plan import Plan
from sturdis.access.connect.connected_server import Reached
from sturdis.access.local import signals
from sturdis.access.local.temporary import temporary_folder
from sturdis.access.redis.client import Link
from sturdis.cli.archive import loss_screen
from sturdis.cli.restore import jobs as restore_jobs
from sturdis.cli.shared import screen
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying
from sturdis.data.archive.interface import Loss
from sturdis.data.archive.stores.key_periods import ADD_KEY
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.restore import times
from sturdis.data.restore.queues import from_stream, pauses
from sturdis.data.restore.queues.other_databases import LeftOut
from sturdis.data.restore.queues.outcomes import NAMED, SHOWN, Found, Outcome, Request
from sturdis.data.restore.queues.run import Source, note_restored
from sturdis.errors import OK, UNDETERMINED, ArchiveError
from sturdis.model.bullmq.queues import Queue, at_base, queue_values
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.commands import PLAIN
from sturdis.text import units
from sturdis.text.invocation import sturdis

FindLeftOut = Callable[[Collection[Queue]], Sequence[LeftOut]]
"""Given the restored queues, returns the losses in databases that the target does not cover."""

_FATES = {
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


def wait_for_archiver(output: Output, store: str, link: Link) -> bool:
    """Wait for the backup to catch up, or warn and return False if it does not."""
    return from_stream.wait_for_archiver(open_store(store), link, output.warning)


def recover_queues(
    output: Output,
    source: Source,
    request: Request,
    server: Reached | None,
    *,
    dry_run: bool,
    yes: bool,
) -> int:
    """Run `recover`, print its result, and return the exit status."""
    result, _affected = recover(output, source, request, server, dry_run=dry_run, yes=yes)
    output.print_result(result.values, result.text)
    return result.status


def recover(
    output: Output,
    source: Source,
    request: Request,
    server: Reached | None,
    *,
    dry_run: bool,
    yes: bool,
    find_left_out: FindLeftOut = lambda _restored: (),
    loss: Loss | None = None,
) -> tuple[restore_jobs.Done, set[Queue]]:
    """Extract the lost jobs from a backup, show the plan and restore.

    Return the result, and the queues that the loss may have affected. Without a server, the result
    only shows what the backup has.

    Raises:
        ArchiveError: `archive.behind`: no deletion was found, but the backup may have missed one.
    """
    options = request.options
    choices = restore_jobs.Choices(dry_run, yes, options.policy.new_ids, options.release)
    with signals.unwinding(), temporary_folder("undo") as folder:
        path = folder / "lost.jsonl"
        with _advising_other_databases(find_left_out):
            recovery = _find(source, request, server, path)
        excluded_losses = find_left_out(recovery.exported_queues)
        origin = origin_of(
            source,
            found=recovery,
            store=request.store,
            server=server,
            left_out=excluded_losses,
            loss=loss,
        )
        # --to TIME covers all later bulk deletions, and an undecrypted part of the backup may hide
        # one.
        status = UNDETERMINED if recovery.unopened and recovery.since_ms is not None else OK
        if recovery.outcomes and server:
            result = restore_jobs.perform(output, server, path, origin=origin, choices=choices)
            affected = set[Queue]() if dry_run else _with_parents(recovery.outcomes, path)
            is_racing = not dry_run and any(queue.has_lost_counter for queue in recovery.outcomes)
            return dataclasses.replace(result, status=status, needs_second_pass=is_racing), affected
        saved = export_reader.read(path) if recovery.outcomes else export_reader.Saved()
    names = _searched(request.queues, server.address.db if server and excluded_losses else None)
    if not recovery.outcomes:
        what = f"cannot tell whether anything was deleted from {names}, so nothing was restored"
        if recovery.unopened:
            raise ArchiveError("archive.key", what, why=str(recovery.unopened), do=ADD_KEY)
        source.require_coverage(request, recovery, what, has_server=server is not None)
    plan = Plan(saved, saved.jobs, schedulers=saved.schedulers)
    values = {"target": server and server.name, "dry_run": dry_run, **origin.values}
    values |= restore_jobs.plan_values(plan, origin)
    if recovery.outcomes:
        hint = "To see which of these jobs the server has, and which IDs are in use, add --into."
        text = screen.lines(restore_jobs.plan_text(plan, origin), screen.paragraph(hint))
    else:
        headline = screen.headline(f"Nothing was deleted from {names} {source.extent}")
        text = screen.lines(headline, restore_jobs.notes_text((*origin.heading, *origin.notes)))
    return restore_jobs.Done(status, values, text), {*(loss.queues if loss else request.queues)}


def _with_parents(outcomes: Sequence[Outcome], path: Path) -> set[Queue]:
    """Return the restored queues, and the queues of their jobs' parents."""
    queues = {outcome.queue for outcome in outcomes}
    parents = set[tuple[str, int | None]]()
    for _offset, line in export_reader.lines(path):
        if isinstance(line, JobLine) and (base := _parent_base(line)):
            parents.add((base, line.db))
    return queues.union(filter(None, (at_base(to_bytes(base), db) for base, db in parents)))


def _parent_base(job: JobLine) -> str:
    key = job.fields.get("parentKey", "")
    # A job ID may contain colons, so the key alone does not show where the queue's name ends.
    with suppress(ValueError, KeyError, TypeError):
        return str(json.loads(job.fields["parent"])["queueKey"]) if key else ""
    return key.rpartition(":")[0]


def _searched(queues: Sequence[Queue], db: int | None) -> str:
    names = ", ".join(queue.base for queue in queues) or "any queue"
    return names if db is None else f"{names} of database {db}"


@contextmanager
def _advising_other_databases(find_left_out: FindLeftOut) -> Iterator[None]:
    """If no matching bulk deletion is found, add losses in other databases to the error."""
    try:
        yield
    except ArchiveError as error:
        if error.code == "archive.moment":
            for part in find_left_out(())[:SHOWN]:
                error.do += f"\nTo restore {part}, run:\n  {part.command}"
        raise


def _find(source: Source, request: Request, server: Reached | None, path: Path) -> Found:
    if server is None:
        return source.find(request, None, path, show_copying)
    with (
        server.link() as link,
        scripts.allowed(link, f"{server.name} does not allow reading its queues"),
    ):
        return source.find(request, link, path, show_copying)


def origin_of(
    source: Source,
    found: Found,
    store: str,
    server: Reached | None,
    left_out: Sequence[LeftOut] = (),
    *,
    loss: Loss | None = None,
) -> restore_jobs.Origin:
    """Return the headings, notes and JSON fields that the backup adds to a restore's output."""
    paused_queues = [str(outcome.queue) for outcome in found.outcomes if outcome.pause_as]
    closing_notes = []
    if paused_queues and server:
        resume = server.commands.sturdis("queues resume", "--restored")
        closing_notes.append(
            f"Paused {units.listed(paused_queues, SHOWN)}. To let workers continue, run:\n  {resume}"
        )
    missing = [*_unwritable_lines(found, store), *_left_out_lines(left_out)]
    if missing:
        closing_notes.append(
            "Some lost jobs were not restored. The plan above shows how to get them."
        )
    values = {"store": store, "other_databases": [part.to_dict() for part in left_out]}
    causes = [*source.causes(found)]
    # The list of losses shows what else is missing. The other deletions may have been restored.
    caveats = _limits(replace(found, others=()) if loss else found)
    if loss:
        cause = loss.cause if loss.kind else "unknown cause"
        causes = [f"Loss {loss.short_id}: {cause} at {loss_screen.utc(loss.time_ms)} UTC."]
    return restore_jobs.Origin(
        heading=[*causes, *source.heading(found)],
        outcomes=found.outcomes,
        listed=loss.jobs if loss else None,
        values=values | _values(found) | source.values(found),
        notes=[*fate_lines(found.outcomes), *caveats, *missing, f"Backup: {store}"],
        prepare=partial(pauses.pause, outcomes=found.outcomes),
        conclude=partial(note_restored, outcomes=found.outcomes),
        closing=closing_notes,
        skipped=_back_already(found),
        again=any(outcome.has_repeats for outcome in found.outcomes),
    )


def fate_lines(outcomes: Sequence[Outcome]) -> Iterator[str]:
    """Yield notes about jobs and schedulers that are skipped or restored differently."""
    for category, note in _FATES.items():
        if number := sum(outcome.jobs[category] for outcome in outcomes):
            ids = _ids(outcomes, [outcome.examples.get(category, ()) for outcome in outcomes])
            yield note.format(units.counted(number, "job") + ids)
    names = [outcome.removed_schedulers for outcome in outcomes]
    if number := sum(map(len, names)):
        yield _FATES["removed"].format(units.counted(number, "scheduler") + _ids(outcomes, names))


def _limits(recovery: Found) -> Iterator[str]:
    """Yield caveats about unknown outcomes, queues to pause and unrestored deletions."""
    if recovery.unopened:
        yield f"Unknown: {recovery.unopened}"
    uncertain_outcomes = [outcome for outcome in recovery.outcomes if outcome.jobs["unknown"]]
    for outcome in uncertain_outcomes[:SHOWN]:
        why = "were deleted with it" if outcome.was_deleted else "have a gap"
        jobs = units.counted(outcome.jobs["unknown"], "job")
        ids = _ids([outcome], [outcome.examples.get("unknown", ())])
        yield (
            f"{jobs}{ids} in {outcome.queue.short_name} may have run already: the queue's events {why}."
        )
    if hidden_count := len(uncertain_outcomes[SHOWN:]):
        yield f"The same applies to {units.counted(hidden_count, 'more queue')}. Use --json to list all."
    if uncertain_outcomes:
        yield "Any of these jobs that did run will run again."
    if number := sum(outcome.deduplicated for outcome in recovery.outcomes):
        jobs = units.counted(number, "deduplicated job")
        yield f"It is unknown whether the application has since added and run {jobs} again."
    if paused_queues := [str(outcome.queue) for outcome in recovery.outcomes if outcome.pause_as]:
        queues = units.listed(paused_queues, SHOWN)
        yield f"Pausing {queues} until you resume. To prevent that, add --no-pause."
    for other in recovery.others[:SHOWN]:
        yield f"Not restored: {other.what} at {times.shown(other.time_ms)}. See --to {other.point}"
    if hidden_count := len(recovery.others[SHOWN:]):
        yield f"Not restored: {units.counted(hidden_count, 'more bulk deletion')}. Use --json to list all."


def _left_out_lines(excluded_losses: Sequence[LeftOut]) -> Iterator[str]:
    for part in excluded_losses[:SHOWN]:
        yield (
            f"Not restored: {part}, because the address selects another database. To restore them:"
        )
        yield f"  {part.command}"
    if hidden_count := len(excluded_losses[SHOWN:]):
        losses = units.counted(hidden_count, "more loss", "more losses")
        yield f"Not restored: {losses} in other databases. Use --json to list all."


def _unwritable_lines(recovery: Found, store: str) -> Iterator[str]:
    ids = [outcome.unwritable for outcome in recovery.outcomes]
    if not any(ids):
        return
    jobs = f"{units.counted(sum(map(len, ids)), 'Bull job')}{_ids(recovery.outcomes, ids)}"
    yield f"Cannot restore {jobs} into a queue, because the IDs collide with BullMQ's key names."
    deletions = [event for event in recovery.events if event.kind != "remove"] or recovery.events
    point = deletions[0].position if len(deletions) == 1 else "TIME"
    yield "A full restore brings them back:"
    yield f"  {PLAIN.sturdis('restore', store, '--to', point, '--into', 'DIR')}"
    yield f"Until you acknowledge the loss, `{sturdis()} archive status` keeps reporting it."


def _back_already(recovery: Found) -> int:
    return sum(outcome.jobs["back"] + outcome.jobs["present"] for outcome in recovery.outcomes)


def _ids(outcomes: Sequence[Outcome], by_queue: Sequence[Sequence[str]]) -> str:
    ids = [
        units.printable(job if len(outcomes) == 1 else f"{outcome.queue.short_name} {job}")
        for outcome, jobs in zip(outcomes, by_queue, strict=True)
        for job in jobs
    ]
    return f" (ID{'s' * (len(ids) > 1)} {units.listed(ids, SHOWN)})" if ids else ""


def _values(recovery: Found) -> dict[str, object]:
    def serialize_ids(ids: Callable[[Outcome], Sequence[str]]) -> list[dict[str, object]]:
        return [
            queue_values(outcome.queue) | {"id": job}
            for outcome in recovery.outcomes
            for job in ids(outcome)
        ]

    def serialize_examples(category: str) -> list[dict[str, object]]:
        return serialize_ids(lambda outcome: outcome.examples.get(category, ()))

    values: dict[str, object] = {category: serialize_examples(category) for category in NAMED}
    values["may_have_run"] = serialize_examples("unknown")
    values["removed_schedulers"] = serialize_ids(lambda outcome: outcome.removed_schedulers)
    values["unwritable"] = serialize_ids(lambda outcome: outcome.unwritable)
    values["unopened_until_ms"] = recovery.unopened and recovery.unopened.until_ms
    values["back_already"] = _back_already(recovery)
    values["other_accidents"] = [
        {"time_ms": other.time_ms, "description": other.what, "to": other.point}
        for other in recovery.others
    ]
    return values
