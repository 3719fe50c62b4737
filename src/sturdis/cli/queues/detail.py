"""Format queue details for `sturdis queues show`."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec import to_builtins
from msgspec.structs import asdict

from sturdis.access.bullmq.failed import MAX_JOBS
from sturdis.access.bullmq.job_sizes import measure_jobs
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.cli.doctor.profiles import format_profile
from sturdis.cli.queues.attempts import format_attempts
from sturdis.cli.shared import screen
from sturdis.health.doctor.attempts import AttemptSummary, summarize_attempts
from sturdis.health.doctor.facts import QueueSample, QueueSamples
from sturdis.health.doctor.observe import history as observe_history
from sturdis.health.doctor.observe.outcomes import add_sizes_and_schedulers
from sturdis.health.doctor.profile import QueueProfile
from sturdis.health.doctor.rules.queues.vitals import iter_queue_facts
from sturdis.model.bullmq.failures import (
    FailureGroup,
    describe_omitted_groups,
    describe_unread_jobs,
)
from sturdis.model.bullmq.problems import format_queue_argument
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.running_command import suggest
from sturdis.queues.detail import MAX_JOBS_READ, MAX_ROWS_SHOWN, QueueDetail, SchedulerSummary
from sturdis.text.units import capitalize, format_duration, make_printable, pluralize, truncate


def read_health(
    conn: RedisConnection, detail: QueueDetail
) -> tuple[list[str], AttemptSummary | None, QueueProfile]:
    """Return a queue's facts, with the normal ones that `doctor` omits, attempts and profile."""
    sample = QueueSample(**asdict(detail.snapshot))
    facts = []
    history = None
    with suppress(RefusedError):
        history = observe_history.read_histories(conn, [sample]).get(sample.queue)
        sizes = measure_jobs(conn, [sample]).get(sample.queue)
        samples = QueueSamples(sample, sample, history=history, is_examined=False, sizes=sizes)
        samples = add_sizes_and_schedulers(conn, samples)
        facts = [fact for fact, _is_unusual in iter_queue_facts(samples)]
    profile = QueueSamples(sample, sample, history=history).profile
    return facts, summarize_attempts(history) if history else None, profile


def format_queue(
    found: QueueDetail,
    commands: Commands = DEFAULT_COMMANDS,
    facts: Sequence[str] = (),
    attempts: AttemptSummary | None = None,
    profile: QueueProfile | None = None,
) -> str:
    """Return a queue's details as text."""
    return screen.join_sections(
        _format_summary(found, facts),
        format_profile(profile) if profile else "",
        format_attempts(attempts),
        *_format_failures(found, commands),
        _format_slowest_jobs(found),
        _format_workers(found),
        _format_schedulers(found),
    )


def _format_summary(detail: QueueDetail, facts: Sequence[str]) -> str:
    snapshot = detail.snapshot
    states = ", ".join(f"{number:,} {state}" for state, number in snapshot.counts.items() if number)
    version = f" (BullMQ {snapshot.release})" if snapshot.release else ""
    empty = "no jobs outside of groups" if detail.has_groups else "no jobs"
    notes = []
    if snapshot.is_paused:
        paused_by = snapshot.paused_by
        notes.append(f"The queue was paused {paused_by}" if paused_by else "The queue is paused.")
    if detail.has_groups:
        check = f"`{suggest('queues check')}`"
        notes.append(f"The queue uses BullMQ Pro groups. Run {check} to count the jobs in them.")
    if snapshot.is_limited:
        notes.append("The queue is currently rate limited.")
    return screen.join_lines(
        screen.format_headline(f"{snapshot.queue}{version}: {states or empty}"),
        *map(screen.wrap_paragraph, notes),
        screen.format_bullets(map(capitalize, facts)),
    )


def _format_failures(detail: QueueDetail, commands: Commands) -> Iterator[str]:
    """Yield a section for each group of failed jobs, plus a summary of omitted jobs."""
    title = screen.format_headline("Failed jobs, grouped by error")
    for group in detail.failures[:MAX_ROWS_SHOWN]:
        retry = f"Latest job: {make_printable(group.newest)}. To retry this group, run:"
        yield screen.join_lines(
            title,
            screen.wrap_paragraph(str(group), screen.INDENT),
            screen.format_suggestion(
                retry, _build_retry_command(detail, group, commands), indent=screen.INDENT
            ),
        )
        title = ""
    notes = []
    if hidden_groups := detail.failures[MAX_ROWS_SHOWN:]:
        notes.append(
            f"{capitalize(describe_omitted_groups(hidden_groups))}. Use --json to list all."
        )
    if unread := _count_unread_failures(detail):
        notes.append(f"{describe_unread_jobs(unread)}.")
    yield screen.join_lines(*(screen.wrap_paragraph(note, screen.INDENT) for note in notes))


def _format_slowest_jobs(detail: QueueDetail) -> str:
    rows = [
        (
            f"{job.seconds:.1f}s" if job.seconds >= 1 else f"{1000 * job.seconds:.0f}ms",
            make_printable(truncate(job.name, 30)),
            make_printable(job.id),
        )
        for job in detail.slowest
    ]
    if not rows:
        return ""
    sampled = min(MAX_JOBS_READ, max(len(rows), detail.snapshot.counts.get("completed", 0)))
    return screen.join_lines(
        screen.format_headline(f"Slowest jobs (of the last {sampled:,} completed)"),
        screen.format_table(
            ("duration", "name", "id"), rows, right={"duration"}, indent=screen.INDENT
        ),
    )


def _format_schedulers(detail: QueueDetail) -> str:
    if not detail.scheduled:
        return ""
    rows = ((scheduler.label, _format_next_run(scheduler)) for scheduler in detail.schedulers)
    return screen.join_lines(
        screen.format_headline(
            pluralize(detail.scheduled, "scheduler") + _format_truncation_note(detail.scheduled)
        ),
        screen.format_table(("scheduler", "next run"), rows, indent=screen.INDENT),
    )


def _format_truncation_note(total: int) -> str:
    return f" (showing the first {MAX_ROWS_SHOWN})" if total > MAX_ROWS_SHOWN else ""


def _build_retry_command(detail: QueueDetail, group: FailureGroup, commands: Commands) -> str:
    queue = detail.snapshot.queue
    return commands.sturdis(
        "queues retry", format_queue_argument(queue), "--signature", group.signature
    )


def _count_unread_failures(detail: QueueDetail) -> int:
    return max(0, detail.snapshot.counts.get("failed", 0) - MAX_JOBS)


def _format_next_run(scheduler: SchedulerSummary) -> str:
    span = format_duration(abs(scheduler.seconds))
    if scheduler.status == "ended":
        return "none (ended)"
    if scheduler.status == "stopped":
        return "none (may have reached its limit)"
    if scheduler.status == "dead":
        return "none (the next job is missing)"
    return f"in {span}" if scheduler.seconds >= 0 else f"due {span} ago"


def _format_workers(detail: QueueDetail) -> str:
    if detail.workers is None:
        return screen.wrap_paragraph(
            "Cannot list workers: this user is not allowed to list connections."
        )
    if not detail.workers:
        return screen.format_headline("No workers connected")
    rows = (
        (
            *(
                make_printable(cell) or "-"
                for cell in (worker.address, worker.own_name, worker.library)
            ),
            format_duration(worker.age),
        )
        for worker in detail.workers[:MAX_ROWS_SHOWN]
    )
    total = len(detail.workers)
    headers = ("address", "name", "library", "connected for")
    return screen.join_lines(
        screen.format_headline(
            f"{pluralize(total, 'worker')} connected{_format_truncation_note(total)}"
        ),
        screen.format_table(headers, rows, right={"connected for"}, indent=screen.INDENT),
    )


def queue_to_dict(found: QueueDetail, commands: Commands = DEFAULT_COMMANDS) -> dict[str, object]:
    """Convert a queue's details to a JSON-serializable dict."""
    snapshot = found.snapshot
    workers = found.workers
    return {
        "prefix": snapshot.queue.prefix,
        "queue": snapshot.queue.name,
        "release": snapshot.release,
        "paused": snapshot.is_paused,
        "pause": snapshot.paused_by,
        "has_groups": found.has_groups,
        "limited": snapshot.is_limited,
        "jobs": dict(snapshot.counts),
        "failures": [
            to_builtins(group) | {"retry": _build_retry_command(found, group, commands)}
            for group in found.failures
        ],
        "failures_unread": _count_unread_failures(found),
        "slowest": [to_builtins(job) for job in found.slowest],
        "workers": None if workers is None else [worker._asdict() for worker in workers],
        "schedulers": [to_builtins(scheduler) for scheduler in found.schedulers],
    }
