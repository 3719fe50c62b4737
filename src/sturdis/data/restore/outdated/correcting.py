"""Replaces outdated items with the backup's, after saving them in the backup location."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain, groupby
from typing import NamedTuple

from msgspec.structs import replace

from sturdis.access.bullmq import history, pausing, rules, version_detection
from sturdis.access.bullmq.export_format import (
    LIST_STATES,
    JobLine,
    get_held_fields,
    get_priority,
    is_in_flow,
)
from sturdis.access.bullmq.restore.conflicts import Conflict, has_generated_id
from sturdis.access.bullmq.restore.destination import DestinationQueue
from sturdis.access.local import clock
from sturdis.access.redis import keyspace
from sturdis.access.redis.client import RedisConnection, execute_pipeline
from sturdis.access.redis.masters import Masters
from sturdis.data.archive.outdated import checking, differences, reports
from sturdis.data.archive.outdated.differences import (
    LIMIT_FIELDS,
    Difference,
    JobVersion,
    QueueItem,
)
from sturdis.data.archive.outdated.reports import RestartReport
from sturdis.data.archive.stores.store import Store
from sturdis.data.restore.queues.pauses import DEFAULT_PAUSE_VERSION
from sturdis.model.bullmq import identity
from sturdis.model.bullmq.queues import FINISHED_STATES, PauseRecord, Queue
from sturdis.model.bullmq.text import to_bytes
from sturdis.model.replies import decode_strings
from sturdis.queues import log

BATCH_SIZE = 10
"""Corrections per script call. Each may search the whole wait list."""

PAUSE_REASON = "it was paused before the server restarted"

UNSAFE_RESUME = "unsafe resume"
"""The verdict for a queue that stays paused, because a finished or removed job could run."""


class _Correction(NamedTuple):
    difference: Difference
    current: QueueItem
    replacement: QueueItem


def correct(
    store: Store,
    report: RestartReport,
    conn: RedisConnection,
    is_selected: Callable[[Difference, QueueItem], bool],
    checkpoint: Callable[[], None] = lambda: None,
) -> tuple[RestartReport, Counter[str]]:
    """Apply the selected corrections. Return the updated report, and the verdicts of correct.lua.

    `added` counts the lost jobs among them. It is safe to repeat this, even concurrently.

    Raises:
        SturdisError: The backup location or the server refuses a read or write.
    """
    replacement_items = reports.load_items(store, report)
    report = checking.apply_later_events(conn, report)
    selected = [
        difference
        for difference in report.differences
        if difference.is_correctable and is_selected(difference, replacement_items[difference.key])
    ]
    verdicts: dict[Difference, str] = {}
    with Masters(conn) as masters:
        corrections = [
            _prepare(masters, _Correction(difference, current, replacement_items[difference.key]))
            for difference, current in checking.read_open_items(conn, selected).items()
            if (not is_in_flow(current.job) if current.job else not difference.is_cancelled)
        ]
        if not corrections:
            return report, Counter()
        # A queue is paused before its jobs return, and resumed after they are corrected.
        corrections.sort(key=_get_phase)
        save_undo = _open_undo(store, report)
        save_undo(corrections)
        for batch in _iter_batches(corrections):
            checkpoint()
            if _is_blocked_resume(batch[0], report, verdicts):
                verdicts[batch[0].difference] = UNSAFE_RESUME
                continue
            verdicts.update(zip((c.difference for c in batch), _apply(masters, batch), strict=True))
    applied = [item for item in corrections if verdicts[item.difference] == "corrected"]
    if len(applied) < len(corrections):
        save_undo(applied)
    remaining = tuple(item for item in report.differences if verdicts.get(item) != "corrected")
    report = replace(report, differences=remaining, corrected=report.corrected + len(applied))
    # Correcting a copy must not close the differences that the backed-up server still has.
    if checking.is_compared_server(conn, report):
        reports.save(store, report)
        for undone in reports.list_reports(store) if report.kind == "undo" else ():
            if undone.id == report.point:
                reports.save(store, replace(undone, corrected=0))
    counts = Counter(verdicts.values())
    counts["added"] = sum(bool(item.difference.new_id) for item in applied)
    return report, counts


def _is_blocked_resume(
    correction: _Correction, report: RestartReport, verdicts: Mapping[Difference, str]
) -> bool:
    """Return whether this is a resume that could repeat a job that was skipped as active."""
    if correction.difference.kind != "pause":
        return False
    settled = {item for item in report.differences if verdicts.get(item) != "active"}
    return correction.difference in report.find_unsafe_resumes(settled)


def _get_phase(correction: _Correction) -> int:
    if correction.difference.kind != "pause":
        return 1
    return 0 if correction.replacement.settings else 2


def _iter_batches(corrections: Sequence[_Correction]) -> Iterator[Sequence[_Correction]]:
    for _key, group in groupby(corrections, lambda item: (item.difference.queue, _get_phase(item))):
        members = [*group]
        for start in range(0, len(members), BATCH_SIZE):
            yield members[start : start + BATCH_SIZE]


def _prepare(masters: Masters, correction: _Correction) -> _Correction:
    """Adapt the backup's job to what has happened on the server since."""
    difference, current, replacement = correction
    job = replacement.job
    if current.job and current.job.id == difference.kept_id:
        return _Correction(difference, replace(current, job=None), replacement)
    if job is None or difference.kind == "scheduler":
        return correction
    has_owner = current.job is not None and current.job.state not in FINISHED_STATES
    if difference.kind == "held" and not (
        has_owner and differences.is_compared_job(difference, current.job)
    ):
        job = rules.extract_deferred_job(job, clock.now_ms()) or job
        current = QueueItem()
    has_own_id = current.job is not None and current.job.id == job.id
    if has_generated_id(job) and not has_own_id and _is_id_taken(masters, difference.queue, job):
        job = replace(job, id=Conflict.from_job(job).new_id)
    # The counter went back, so it would generate the held job's ID a second time.
    held = get_held_fields(job)
    if identity.is_generated(held.get("jid", ""), held.get("opts")):
        del held["jid"]
        job = replace(job, deduplication=[*job.deduplication[:2], *chain(*held.items())])
    job = rules.prepare_for_restore(job, "lost", clock.now_ms())
    return _Correction(difference, current, replace(replacement, job=job))


def _is_id_taken(masters: Masters, queue: Queue, job: JobLine) -> bool:
    with keyspace.using_database(conn := masters.get_connection(queue), queue.db or 0):
        (timestamp,) = execute_pipeline(conn, [("HGET", queue.key(job.id), "timestamp")])
    return timestamp not in (None, to_bytes(job.fields["timestamp"]))


def _open_undo(store: Store, report: RestartReport) -> Callable[[Sequence[_Correction]], None]:
    """Return a function that stores how to undo some corrections, and all earlier ones."""
    empty = report.create_undo()
    undo = next((old for old in reports.list_reports(store, "undo") if old.id == empty.id), empty)
    earlier_items = reports.load_items(store, undo)

    def save_undo(corrections: Sequence[_Correction]) -> None:
        by_key = {difference.key: difference for difference in undo.differences}
        items = dict(earlier_items)
        for correction in corrections:
            inverse = _invert(correction, undo.id)
            by_key[inverse.key] = inverse
            items[inverse.key] = replace(correction.current, major=correction.replacement.major)
        updated = replace(undo, differences=tuple(by_key.values()), noticed_ms=clock.now_ms())
        reports.save(store, updated, items)

    return save_undo


def _invert(correction: _Correction, file: str) -> Difference:
    difference, current, replacement = correction
    inverse = Difference(
        kind=difference.kind,
        queue=difference.queue,
        id=difference.id,
        is_certain=True,
        fingerprint=replacement.compute_fingerprint(difference.kind),
    )
    if difference.kind in ("scheduler", "pause", "settings"):
        return inverse
    if replacement.job:
        version = JobVersion.from_job(replacement.job)
        return replace(inverse, kind="changed", id=replacement.job.id, version=version)
    timestamp = current.job.fields["timestamp"] if current.job else ""
    return replace(inverse, kind="missing", mark=f"{difference.id}@{timestamp}@{file}")


def _apply(masters: Masters, batch: Sequence[_Correction]) -> Sequence[str]:
    difference, _current, replacement = batch[0]
    queue = replace(difference.queue, db=difference.queue.db or 0)
    with keyspace.using_database(conn := masters.get_connection(queue), queue.db):
        if difference.kind == "pause":
            return ["corrected" if _set_pause(conn, queue, replacement) else "changed"]
        history.require_readable(conn, queue)
        major = replacement.major or version_detection.detect_version(conn, queue)
        arguments = map(to_bytes, chain.from_iterable(map(_build_arguments, batch)))
        destination = DestinationQueue(conn, queue, major, again=False)
        return decode_strings(destination.run("correct", "write", clock.now_ms(), *arguments))


def _set_pause(conn: RedisConnection, queue: Queue, replacement: QueueItem) -> bool:
    major = version_detection.detect_pause_version(conn, queue) or DEFAULT_PAUSE_VERSION
    if not replacement.settings:
        return pausing.resume(conn, queue, major)
    note = PauseRecord(log.get_username(), PAUSE_REASON, log.format_current_time())
    return pausing.pause(conn, queue, major, note)


def _build_arguments(correction: _Correction) -> list[str]:
    difference, current, replacement = correction
    if difference.kind == "settings":
        old, new = (
            [s.settings.get(name, "") for name in LIMIT_FIELDS] for s in (current, replacement)
        )
        return ["settings", *chain(*map(_encode_list, (LIMIT_FIELDS, old, new)))]
    if difference.kind == "scheduler":
        return [
            "scheduler",
            difference.id,
            *_encode_scheduler(current),
            *_encode_scheduler(replacement),
        ]
    jobs = (*_encode_job(current.job), *_encode_job(replacement.job), difference.mark)
    if difference.kind == "held" and current.job:
        return ["held", *jobs]
    action = "release" if difference.kind == "held" else "job"
    return [action, *jobs, "1" if replacement.job and has_generated_id(replacement.job) else ""]


def _encode_scheduler(item: QueueItem) -> list[str]:
    due, fields = (item.scheduler.next, item.scheduler.fields) if item.scheduler else ("", {})
    return [due, *_encode_fields(fields), *_encode_job(item.job)]


def _encode_job(job: JobLine | None) -> list[str]:
    if job is None:
        return [""]
    return [
        job.id,
        job.fields["timestamp"],
        job.fields.get("name", ""),
        "waiting" if job.state in LIST_STATES else job.state,
        job.place,
        str(get_priority(job)),
        *_encode_fields(job.fields),
        *_encode_list(job.logs),
        *_encode_list(job.deduplication),
    ]


def _encode_fields(fields: Mapping[str, str]) -> list[str]:
    return _encode_list([*chain(*fields.items())])


def _encode_list(values: Sequence[str]) -> list[str]:
    return [str(len(values)), *values]
