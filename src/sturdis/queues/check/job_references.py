"""Inspects the keys that refer to jobs: flows, schedulers and deduplication keys."""

from collections.abc import Iterator, Sequence
from itertools import islice

from sturdis.access.bullmq import flows, schedulers
from sturdis.access.bullmq.lists import strip_markers
from sturdis.access.bullmq.next_jobs import NextJobFinder
from sturdis.access.bullmq.reader import scan_members
from sturdis.access.redis import budget
from sturdis.access.redis.client import execute_batches, execute_pipeline
from sturdis.model.bullmq import bullmq_versions, identity, invariants, layout
from sturdis.model.bullmq import schedulers as model
from sturdis.model.bullmq.failures import format_error_line
from sturdis.model.bullmq.invariants import JobFields
from sturdis.model.bullmq.keys import QUEUE_KEYS
from sturdis.model.bullmq.problems import ProblemKind
from sturdis.model.bullmq.schedulers import ScheduledJob, Scheduler
from sturdis.model.bullmq.text import to_bytes, to_text
from sturdis.model.replies import Reply, as_byte_strings, as_int, as_text
from sturdis.queues.check import evidence as check_evidence
from sturdis.queues.check.index import BATCH_SIZE, QueueFinding
from sturdis.queues.check.jobs import build_fields_command, parse_job_fields
from sturdis.queues.check.states import CheckedQueue
from sturdis.text.units import format_duration, make_printable

MAX_SAMPLED_SCHEDULERS = 1_000
"""Maximum number of schedulers read per queue when the check has a time limit."""

MAX_EVENT_PAGES = 24
"""Maximum number of event pages to read. Covers BullMQ's default of 10,000 events."""


def inspect_parents(
    checked: CheckedQueue, ids: Sequence[bytes], owners: layout.KeyOwnerIndex, *, is_sample: bool
) -> Iterator[QueueFinding]:
    """Yield one finding for each stuck parent and kind."""
    first_child: dict[tuple[bytes, ProblemKind], bytes] = {}
    for dead_end in flows.find_stuck_parents(
        checked.conn, checked.queue, ids, first_page_only=is_sample
    ):
        first_child[dead_end.parent, dead_end.kind] = min(
            dead_end.child, first_child.get((dead_end.parent, dead_end.kind), dead_end.child)
        )
    key = checked.queue.key
    timestamps = execute_pipeline(
        checked.conn, [("HGET", key(job), "timestamp") for job, _kind in first_child]
    )
    errors = [
        ("HGET", child or key(job), "failedReason") for (job, _), child in first_child.items()
    ]
    # The parent is stuck even if the reason cannot be read.
    reasons = budget.call_all(checked.conn, errors)
    for ((job, kind), child), timestamp, reason in zip(
        first_child.items(), timestamps, reasons, strict=True
    ):
        if not isinstance(timestamp, bytes):
            continue  # reported as a job without data
        evidence = (
            f"it is waiting for {make_printable(as_text(child))}"
            if child
            else "it has no dependencies"
        )
        if kind is ProblemKind.CHILD_FAILED and isinstance(reason, bytes):
            evidence += f", which failed: {make_printable(format_error_line(as_text(reason)))}"
        location = owners.locate(child)
        base = location[0].base_bytes if location else child.rpartition(b":")[0]
        failed_child_id = child[len(base) + 1 :] if kind is ProblemKind.CHILD_FAILED else b""
        yield QueueFinding(kind, job, timestamp, evidence, related=base, child=failed_child_id)


def inspect_deduplication(checked: CheckedQueue, names: Sequence[bytes]) -> Iterator[QueueFinding]:
    """Yield findings for stale deduplication keys that no job will ever delete."""
    conn = checked.conn
    key = checked.queue.key
    replies = zip(
        names, execute_pipeline(conn, [("GET", key(b"de:" + name)) for name in names]), strict=True
    )
    owners = {name: job for name, job in replies if isinstance(job, bytes)}
    batches = (
        [
            build_fields_command(key(job)),
            ("HGET", key(job), "deid"),
            ("GET", key(b"de:" + name)),  # read after the job, since finishing deletes this key
            ("PTTL", key(b"de:" + name)),
        ]
        for name, job in owners.items()
    )
    for (name, job), (reply, deid, current_owner, ttl) in zip(
        owners.items(), execute_batches(conn, batches), strict=True
    ):
        fields = parse_job_fields(reply)
        stored_name = deid if isinstance(deid, bytes) else None
        if (current_owner, ttl) == (job, -1) and invariants.is_deduplication_stale(
            name, fields, stored_name
        ):
            replaces_stale_keys = bullmq_versions.has_deduplication_fix(checked.snapshot.release)
            if replaces_stale_keys and execute_pipeline(conn, [("EXISTS", key(job))])[0] == 0:
                continue  # the next add replaces the key
            job_status = "has finished" if fields.finishedOn else "is gone"
            evidence = f"its job {make_printable(as_text(job))} {job_status}"
            if stored_name == name or _was_deduplicated(checked, name, job, fields):
                yield QueueFinding(ProblemKind.DEDUPLICATION_STALE, name, job, evidence)
            else:
                evidence = f"its value is {make_printable(as_text(job))}"
                label = make_printable(as_text(b"de:" + name))
                yield QueueFinding(
                    kind=ProblemKind.DEDUPLICATION_UNPROVEN,
                    name=name,
                    stamp=job,
                    evidence=evidence,
                    label=label,
                )


def _was_deduplicated(checked: CheckedQueue, name: bytes, job: bytes, fields: JobFields) -> bool:
    """Return whether this deduplication key is known to have been written by BullMQ.

    The key must either appear in an event or point to a known job whose hash was deleted.
    """
    known_ids = check_evidence.find_confirmed_job_ids(checked, [b"de:" + name, job])
    return b"de:" + name in known_ids or (job in known_ids and not fields.timestamp)


def inspect_queue_keys(checked: CheckedQueue, suffixes: Sequence[bytes]) -> Iterator[QueueFinding]:
    """Yield findings for keys of the wrong type and for jobs stranded in the `paused` list."""
    conn = checked.conn
    key = checked.queue.key
    types = execute_pipeline(conn, [("TYPE", key(suffix)) for suffix in suffixes])
    for suffix, actual in zip(suffixes, map(as_text, types), strict=True):
        if actual not in ("none", expected := QUEUE_KEYS[suffix].type):
            yield QueueFinding(
                ProblemKind.KEY_TYPE, suffix, evidence=f"it is a {actual}, not a {expected}"
            )
        elif suffix == b"paused":
            flags = [("HEXISTS", key("meta"), "paused"), ("EXISTS", key("meta-paused"))]
            if checked.snapshot.is_bull:  # it ignores the field, which may be outdated
                flags[0] = flags[1]
            reads = [*flags, ("LLEN", key(suffix)), ("LINDEX", key(suffix), -1), *flags]
            *before, length, last, by_bullmq, by_bull = execute_pipeline(conn, reads)
            ends_in_marker = isinstance(last, bytes) and not strip_markers(
                conn, checked.queue, [last]
            )
            jobs = as_int(length) - ends_in_marker
            if jobs and not any((*before, by_bullmq, by_bull)):
                label = make_printable(as_text(last))
                yield QueueFinding(
                    ProblemKind.JOB_STRANDED, suffix, label.encode(), label=label, cases=jobs
                )


def inspect_schedulers(
    checked: CheckedQueue, now_ms: int, *, is_sample: bool
) -> Iterator[QueueFinding]:
    """Yield findings for a queue's schedulers and their jobs."""
    running: list[tuple[Scheduler, ScheduledJob]] = []
    jobless: list[tuple[Scheduler, ScheduledJob | None]] = []
    for scheduler, job in _read_schedulers(checked, is_sample=is_sample):
        if job and not job.is_finished:
            # Only a legacy repeatable job has its custom ID in the options.
            options = b"" if scheduler.has_template else job.options
            running.append((scheduler._replace(data=b""), job._replace(options=options)))
        else:
            jobless.append((scheduler, job))
    matched_ids = {job.id for _scheduler, job in running}
    (active,) = execute_pipeline(checked.conn, [("LRANGE", checked.queue.key("active"), 0, 999)])
    is_adding = any(job.startswith(layout.SCHEDULED_JOB_PREFIX) for job in as_byte_strings(active))
    unmatched = {
        due_ms: _group_unmatched_jobs(checked, due_ms, matched_ids)
        for due_ms in {
            scheduler.due_ms for scheduler, _last in jobless if not scheduler.has_template
        }
    }
    for scheduler, last in jobless:
        if not scheduler.has_template and is_adding and scheduler.due_ms > now_ms:
            continue  # older versions advance the time first and add the job in a second call
        if job := _find_job_by_due_time(
            checked, scheduler, unmatched.get(scheduler.due_ms, {}), matched_ids
        ):
            running.append((scheduler, job))
        elif kind := model.diagnose_scheduler(scheduler, last, now_ms):
            yield _build_scheduler_finding(
                kind, scheduler, _explain_dead_scheduler(scheduler, last, now_ms)
            )
    for scheduler, job in running:
        if (
            kind := model.diagnose_scheduler(scheduler, job, now_ms)
        ) and not checked.snapshot.is_paused:
            delay = format_duration((now_ms - scheduler.due_ms) / 1000)
            yield _build_scheduler_finding(kind, scheduler, f"its next job was due {delay} ago")
    for scheduler, kind in model.find_duplicates(running):
        # Backticks stop a key with a cron pattern from being wrapped, so it can be copied.
        name = make_printable(as_text(scheduler.id))
        key = "" if scheduler.has_template else f" with legacy key `{name}`"
        yield QueueFinding(kind, scheduler.id, label=f"{scheduler}{key}")
    yield from _find_stray_jobs(checked, matched_ids, now_ms)


def _read_schedulers(
    checked: CheckedQueue, *, is_sample: bool
) -> Iterator[tuple[Scheduler, ScheduledJob | None]]:
    visited: set[bytes] = set()
    runs = schedulers.SchedulerRunHistory(checked.conn, checked.queue, MAX_EVENT_PAGES)
    finder = NextJobFinder(checked.conn, checked.queue)
    for page in scan_members(checked.conn, checked.queue.key(b"repeat")):
        if is_sample and len(visited) >= MAX_SAMPLED_SCHEDULERS:
            checked.is_covered = False
            return
        members = [member for member in page if member not in visited]
        visited.update(members)
        for start in range(0, len(members), BATCH_SIZE):
            batch = members[start : start + BATCH_SIZE]
            for scheduler, job in schedulers.read_schedulers(
                checked.conn, checked.queue, batch, runs, finder
            ):
                if (
                    job
                    and job.is_finished
                    and job.id in _iter_jobs_due_at(checked, scheduler.due_ms)
                ):
                    yield scheduler, job.as_unfinished()  # deeper in a list than `read` looks
                else:
                    yield scheduler, job


def _iter_jobs_due_at(checked: CheckedQueue, due_ms: int) -> Iterator[bytes]:
    """Yield the IDs of unfinished scheduler jobs that are due at exactly `due_ms`."""
    return checked.index.iter_scheduled_jobs(checked.queue, due_ms, due_ms)


def _parse_run(job: bytes, values: Sequence[Reply]) -> identity.ScheduledRun | None:
    """Return a job's run, given its `rjk` and `opts` fields."""
    pairs = zip(("rjk", "opts"), values, strict=True)
    fields = {name: to_text(value) for name, value in pairs if isinstance(value, bytes)}
    return identity.find_scheduled_run(to_text(job), fields)


def _group_unmatched_jobs(
    checked: CheckedQueue, due_ms: int, matched_ids: set[bytes]
) -> dict[bytes, list[bytes]]:
    """Group the other jobs due at a time by their scheduler, which is empty if not recorded."""
    groups: dict[bytes, list[bytes]] = {}
    unmatched = (job for job in _iter_jobs_due_at(checked, due_ms) if job not in matched_ids)
    while ids := [*islice(unmatched, BATCH_SIZE)]:
        reads = [("HMGET", checked.queue.key(job), "rjk", "opts") for job in ids]
        for job, values in zip(ids, execute_pipeline(checked.conn, reads), strict=True):
            if isinstance(values, tuple) and (run := _parse_run(job, values)):
                groups.setdefault(to_bytes(run.scheduler) if values[0] else b"", []).append(job)
    return groups


def _find_job_by_due_time(
    checked: CheckedQueue,
    scheduler: Scheduler,
    unmatched: dict[bytes, list[bytes]],
    matched_ids: set[bytes],
) -> ScheduledJob | None:
    """Find a legacy repeatable's next job by due time when its ID cannot be derived."""
    if scheduler.has_template:
        return None
    same_time = unmatched.get(scheduler.id) or unmatched.get(b"", [])
    ids = [*islice((job for job in same_time if job not in matched_ids), BATCH_SIZE)]
    for job in schedulers.read_jobs(checked.conn, checked.queue, ids):
        if not job.is_finished:
            matched_ids.add(job.id)
            return job
    return None


def _explain_dead_scheduler(scheduler: Scheduler, last: ScheduledJob | None, now_ms: int) -> str:
    span = format_duration(abs(now_ms - scheduler.due_ms) / 1000)
    due = f"due in {span}" if scheduler.due_ms > now_ms else f"that was due {span} ago"
    if last:
        return f"the job {due} finished without scheduling the next run"
    if scheduler.has_run:
        return f"the job {due} ran and was removed"
    never = "never ran and " if scheduler.has_run is False else ""
    return f"the job {due} {never}does not exist"


def _build_scheduler_finding(
    kind: ProblemKind, scheduler: Scheduler, evidence: str
) -> QueueFinding:
    return QueueFinding(
        kind=kind,
        name=scheduler.id,
        stamp=b"%d" % scheduler.due_ms,
        evidence=evidence,
        label=str(scheduler),
    )


def _find_stray_jobs(
    checked: CheckedQueue, matched_ids: set[bytes], now_ms: int
) -> Iterator[QueueFinding]:
    """Yield findings for future scheduled jobs that do not match any scheduler's next run."""
    conn = checked.conn
    key = checked.queue.key
    future = (
        job
        for job in checked.index.iter_scheduled_jobs(checked.queue, now_ms)
        if job not in matched_ids
    )
    while ids := [*islice(future, BATCH_SIZE)]:
        batches = (
            [
                ("ZSCORE", key("delayed"), job),
                ("HMGET", key(job), "timestamp", "processedOn", "rjk", "opts"),
                ("ZCOUNT", key("repeat"), model.extract_due_time(job), model.extract_due_time(job)),
            ]
            for job in ids
        )
        for job, (score, fields, same_time) in zip(
            ids, execute_batches(conn, batches), strict=True
        ):
            if not (score and isinstance(fields, tuple) and fields[0]) or fields[1]:
                continue
            if not _parse_run(job, fields[2:]):
                continue
            if fields[2]:
                (due,) = execute_pipeline(conn, [("ZSCORE", key("repeat"), fields[2])])
                is_stray = as_int(due) != model.extract_due_time(job)
            else:
                is_stray = same_time == 0
            if is_stray:
                span = format_duration((model.extract_due_time(job) - now_ms) / 1000)
                yield QueueFinding(
                    ProblemKind.SCHEDULER_STRAY, job, fields[0], f"it is due in {span}"
                )
