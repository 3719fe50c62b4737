"""Formats past jobs, replay plans and the limits of a search, as text and for JSON."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING

from sturdis.access.bullmq.reader import RawJob
from sturdis.cli.queues import job as job_screen
from sturdis.cli.queues.job_plans import (
    MAX_REASONS_SHOWN,
    format_skipped_table,
    format_unevaluated_jobs,
)
from sturdis.cli.shared import screen
from sturdis.cli.shared.terminal import colorize
from sturdis.data.history.jobs import (
    UNREADABLE_CAUSES,
    Coverage,
    Gap,
    GapCause,
    PastJob,
    Step,
    StepKind,
)
from sturdis.data.history.query import HistoryQuery
from sturdis.model.bullmq.queues import FINISHED_STATES
from sturdis.model.bullmq.signature import extract_headline
from sturdis.model.bullmq.text import escape_unprintable, to_text
from sturdis.queues.lookup import JobDetail
from sturdis.queues.reason_filter import MAX_VALUE_LENGTH, PREVIEW_LENGTH
from sturdis.text.iso_times import format_utc
from sturdis.text.redaction import redact_stored_value
from sturdis.text.units import capitalize, format_list, pluralize, truncate

if TYPE_CHECKING:
    from sturdis.data.history.replay import ReplayPlan
    from sturdis.data.history.replay_rules import SkipReason

MAX_GAPS_SHOWN = 10

_STEP_TEXTS: Mapping[StepKind, str] = {
    "added": "added",
    "started": "{attempt} started",
    "error": "{attempt} failed: {detail}",
    "failed": "{attempt} failed, and was the last: {detail}",
    "completed": "{attempt} completed: {detail}",
    "stalled": "stalled",
    "retried": "retried",
    "updated": "its data was changed",
    "restored": "restored{renaming}",
    "returned": "back in Redis{renaming}",
    "replayed": "added again as {detail}",
    "removed": "removed",
    "deleted": "deleted{cause}",
    "lost": "lost{cause}",
    "missing": "gone, at a moment that the backup did not observe",
}

_CAUSE_TEXTS = {
    b"flushall": " in a FLUSHALL",
    b"flushdb": " in a FLUSHDB",
    b"flush": " in a flush",
    b"restart": " in a restart",
    b"rollback": " in a restart from an older snapshot",
    b"replace": " by a restore of the whole server",
    b"drain": " in a drain",
    b"obliterate": " in an obliterate",
    b"eviction": " to eviction",
    b"del": " by a DEL or an eviction",
}

_GAP_TEXTS: Mapping[GapCause, str] = {
    "interrupted": "the backup was not recording",
    "unrecorded": "there are only exports, and no change log",
    "damaged": "the backup is damaged",
    "encrypted": "none of the given keys can decrypt the backup",
}

_SKIP_TEXTS: "Mapping[SkipReason, str]" = {
    "replayed": "already queued again (see --again)",
    "interrupted": "an interrupted run may have queued it (see --again)",
    "copy": "a copy from an earlier run",
    "copy lost": "queued again, but that copy was lost (see `restore`)",
    "unfinished": "not completed or failed",
    "unobserved": "left Redis unobserved, so it may have been retried (see --again)",
    "lost": "lost (see `restore`)",
    "unread": "ended before its data was read",
    "flow": "part of a flow",
    "scheduled": "created by a scheduler",
    "database": "in another database",
    "ambiguous": "several jobs have had this ID (pass ID@TIMESTAMP)",
    "id": "another job has taken its ID (see --new-ids)",
    "deduplication": "its deduplication ID is in use (see --new-ids)",
    "changed": "changed in Redis since the backup saw it",
}


def _format_time(time_ms: float) -> str:
    return format_utc(time_ms / 1000)


def _to_line(value: bytes, max_length: int) -> str:
    return truncate(escape_unprintable(to_text(value)), max_length)


def _get_detail(step: Step) -> bytes:
    return redact_stored_value(step.detail) if step.kind in ("error", "failed") else step.detail


def format_row(job: PastJob, *, with_queue: bool, with_header: bool) -> str:
    """Format a match. The columns have fixed widths, since later rows are not known yet."""
    get = job.fields.get
    error = extract_headline(to_text(get(b"failedReason", b""))) if job.state == "failed" else ""
    outcome = truncate(escape_unprintable(error), PREVIEW_LENGTH)
    if job.state == "completed":
        outcome = _to_line(get(b"returnvalue", b""), PREVIEW_LENGTH)
    queue = job.queue.short_name if with_queue or job.db else None
    rows = [
        ("TIME (UTC)", queue and "QUEUE", "STATE", "ID", "NAME", "RESULT OR ERROR")
    ] * with_header
    name, job_id = _to_line(get(b"name", b""), 12), escape_unprintable(to_text(job.id))
    rows.append((_format_time(job.time_ms), queue, job.state, job_id, name, outcome))
    widths = (19, 12, 10, 8, 12, 0)
    lines = [
        "  ".join(
            cell.ljust(width) for cell, width in zip(row, widths, strict=True) if cell is not None
        ).rstrip()
        for row in rows
    ]
    return "\n".join((*(colorize(line, "bold") for line in lines[:-1]), lines[-1]))


def format_matches(count: int, query: HistoryQuery, coverage: Coverage) -> str:
    """Format the summary that follows the matches."""
    matches = pluralize(count, "match", "matches") if count else "No matches"
    where = f" of {query.queue.short_name}" if query.queue else ""
    headline = screen.format_headline(f"{matches} in the backup{where}")
    return screen.join_sections(headline, format_notes(query, coverage))


def format_life(job: PastJob) -> str:
    """Format a job's data and steps. Its own text is never at the start of a line."""
    fields = {"Name": b"name", "Data": b"data", "Options": b"opts"}
    rows = [
        f"{label:<{job_screen.LABEL_WIDTH}}{_to_line(job.first_fields[name], MAX_VALUE_LENGTH)}"
        for label, name in fields.items()
        if name in job.first_fields
    ]
    name = escape_unprintable(to_text(job.reference if job.first_fields else job.id))
    return screen.join_sections(
        screen.format_headline(f"Job {name} in {job.queue}: {job.state}"),
        screen.join_lines(*rows) or "The job ended before the backup could read its data.",
        screen.join_lines(
            *(f"{_format_time(s.time_ms)} UTC  {_describe_step(s)}" for s in job.steps)
        ),
    )


def _describe_step(step: Step) -> str:
    detail = _to_line(_get_detail(step), MAX_VALUE_LENGTH)
    text = _STEP_TEXTS[step.kind].format(
        attempt=f"attempt {step.attempt}" if step.attempt else "an attempt",
        detail=detail or "(nothing)",
        renaming=detail and f" as {detail}",
        cause=_CAUSE_TEXTS.get(step.detail, ""),
    )
    return f"{text} (see loss {step.loss})" if step.loss else text


def _get_period(query: HistoryQuery, coverage: Coverage) -> tuple[int, int]:
    return max(query.since_ms, coverage.since_ms), int(min(query.until_ms, coverage.until_ms))


def _list_gaps(query: HistoryQuery, coverage: Coverage) -> list[Gap]:
    """Return the gaps that can affect the result, with adjacent ones merged."""
    gaps: list[Gap] = []
    until_ms = coverage.until_ms if query.is_thorough else query.until_ms
    for gap in sorted(coverage.gaps):
        if gaps and gaps[-1].cause == gap.cause and gap.since_ms <= gaps[-1].until_ms:
            gaps[-1] = Gap(gaps[-1].since_ms, max(gaps[-1].until_ms, gap.until_ms), gap.cause)
        elif gap.cause in UNREADABLE_CAUSES or (
            gap.until_ms >= query.since_ms and gap.since_ms <= until_ms
        ):
            gaps.append(gap)
    return gaps


def describe_period(query: HistoryQuery, coverage: Coverage) -> str:
    """Return which part of the requested period the backup has."""
    since_ms, until_ms = _get_period(query, coverage)
    if coverage.is_stopped:
        return "the search stopped at the limit. To see all matches, increase --limit"
    if not coverage.until_ms:
        return "the backup has nothing yet"
    if since_ms > until_ms:
        first, last = map(_format_time, (coverage.since_ms, coverage.until_ms))
        return f"the backup has nothing from that period: it goes from {first} to {last} UTC"
    start = _format_time(since_ms) + " (its start)" * (since_ms == coverage.since_ms)
    end = f"{_format_time(until_ms)} UTC" + " (its last write)" * (until_ms == coverage.until_ms)
    return f"the search covers the backup from {start} to {end}"


def iter_coverage_notes(query: HistoryQuery, coverage: Coverage) -> Iterator[str]:
    """Yield the searched period, and what may be missing from it."""
    yield describe_period(query, coverage)
    gaps = _list_gaps(query, coverage)
    for gap in gaps[-MAX_GAPS_SHOWN:]:
        period = f"{_format_time(gap.since_ms)} to {_format_time(gap.until_ms)} UTC"
        yield f"jobs from {period} may be missing: {_GAP_TEXTS[gap.cause]}"
    if earlier := gaps[:-MAX_GAPS_SHOWN]:
        yield f"use --json to see {pluralize(len(earlier), 'earlier gap')}"
    if coverage.unread_jobs:
        jobs = pluralize(coverage.unread_jobs, "job")
        yield (
            f"{jobs} ended before the backup could read the data. "
            "Such a job cannot be found by its data or name, or added again"
        )


def format_notes(query: HistoryQuery, coverage: Coverage, unmatched: Collection[bytes] = ()) -> str:
    """Format everything that limits a result."""
    notes = [*iter_coverage_notes(query, coverage)]
    if names := sorted(escape_unprintable(to_text(job)) for job in unmatched):
        notes.insert(0, f"no matching job has the ID {format_list(names, MAX_REASONS_SHOWN)}")
    return screen.join_sections(
        format_unevaluated_jobs(query.unevaluated),
        screen.join_lines(*(screen.wrap_paragraph(f"{capitalize(note)}.") for note in notes)),
    )


def _format_skipped(plan: "ReplayPlan", title: str) -> str:
    skipped = plan.selection.skipped
    uses = Counter(job.id for job in skipped)
    reasons = {
        job.reference if uses[job.id] > 1 or why == "ambiguous" else job.id: _SKIP_TEXTS[why]
        for job, why in skipped.items()
    }
    return format_skipped_table(title.format(pluralize(len(skipped), "job")), reasons)


def format_plan(plan: "ReplayPlan", query: HistoryQuery) -> str:
    """Format the jobs that will run again, and those that will not."""
    selection = plan.selection
    skipped = _format_skipped(plan, "{} will be skipped:")
    if not plan.count:
        cause = "" if skipped else ": no matching jobs found"
        hint = "Only failed jobs were searched. To search completed jobs, add --state completed."
        return screen.join_sections(
            screen.format_headline(f"Nothing to retry in {plan.queue}{cause}"),
            skipped or screen.wrap_paragraph(hint * ({*query.search.states} == {"failed"})),
        )
    jobs = [*(copy.job for copy in selection.copies), *selection.existing]
    groups = Counter((job.state, _to_line(job.fields.get(b"name", b""), 30)) for job in jobs)
    rows: list[tuple[str, ...]] = [
        (f"{count:,}", *group) for group, count in groups.most_common(MAX_REASONS_SHOWN)
    ]
    if others := len(jobs) - sum(count for _, count in groups.most_common(MAX_REASONS_SHOWN)):
        rows.append((f"{others:,}", "", "(other names)"))
    times = sorted(job.time_ms for job in jobs)
    notes = (
        f"They ended from {_format_time(times[0])} to {_format_time(times[-1])} UTC. "
        f"{len(selection.copies):,} will be added as new jobs, and "
        f"{len(selection.existing):,} will be retried in Redis. "
        "Their side effects will be repeated, which cannot be undone."
    )
    return screen.join_sections(
        screen.format_headline(f"{pluralize(plan.count, 'job')} in {plan.queue} will run again"),
        screen.format_table(("jobs", "state", "name"), rows, right={"jobs"}),
        screen.wrap_paragraph(notes),
        skipped,
    )


def format_result(plan: "ReplayPlan", count: int, planned_skips: int) -> str:
    """Format the outcome of a replay, with the skipped jobs if there are more than planned."""
    headline = f"Queued {pluralize(count, 'job')} again in {plan.queue}"
    return screen.join_lines(
        screen.format_headline(headline, "green" if count else "yellow"),
        _format_skipped(plan, "Skipped {}:") * (len(plan.selection.skipped) > planned_skips),
    )


def job_to_dict(job: PastJob) -> dict[str, object]:
    """Convert a job to the fields that `queues show` outputs, plus its steps."""
    fields = {name: value for name, value in job.fields.items() if value}
    steps = [
        {
            "time_ms": step.time_ms,
            "event": step.kind,
            "attempt": step.attempt or None,
            "detail": to_text(_get_detail(step)) or None,
            "loss": step.loss or None,
        }
        for step in job.steps
    ]
    values = job_screen.job_to_dict(JobDetail(job.queue, job.state, RawJob(job.id, fields)))
    ends = (step for step in job.steps if step.kind in FINISHED_STATES)
    unrecorded = ("logs", "children", "due")
    return {name: value for name, value in values.items() if name not in unrecorded} | {
        "db": job.db,
        "reference": to_text(job.reference) if job.first_fields else None,
        "attempts": job.attempts if all(step.attempt for step in ends) else None,
        "time_ms": job.time_ms,
        "steps": steps,
    }


def plan_to_dict(plan: "ReplayPlan") -> dict[str, object]:
    """Return the selected and the skipped jobs."""
    selection = plan.selection
    jobs = (*(copy.job for copy in selection.copies), *selection.existing)
    return {
        "selected_jobs": [to_text(job.reference) for job in jobs],
        "skipped": [
            {
                "id": to_text(job.id),
                "job": to_text(job.reference),
                "code": why,
                "why": _SKIP_TEXTS[why],
            }
            for job, why in selection.skipped.items()
        ],
    }


def coverage_to_dict(query: HistoryQuery, coverage: Coverage) -> dict[str, object]:
    """Return the searched period, and what may be missing from it."""
    since_ms, until_ms = _get_period(query, coverage)
    gaps = [
        {"since_ms": gap.since_ms, "until_ms": gap.until_ms, "cause": gap.cause}
        for gap in _list_gaps(query, coverage)
    ]
    return {
        "history": {"since_ms": since_ms, "until_ms": until_ms, "gaps": gaps},
        "is_limited": coverage.is_stopped,
        "jobs_without_data": coverage.unread_jobs,
        "unevaluated": len(query.unevaluated.reasons),
    }
