"""Format queue details for `sturdis queues show`."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec import to_builtins
from msgspec.structs import asdict

from sturdis.access.bullmq.failed import MAX_JOBS
from sturdis.access.redis.client import Link, RefusedError
from sturdis.cli.shared import screen
from sturdis.health.doctor.facts import QueueSample, QueueSamples
from sturdis.health.doctor.observe import history as observe_history
from sturdis.health.doctor.observe.outcomes import with_vitals
from sturdis.health.doctor.rules.vitals import of_queue
from sturdis.model.bullmq.failures import FailureGroup, left_out, not_read
from sturdis.model.bullmq.problems import queue_argument
from sturdis.model.commands import PLAIN, Commands
from sturdis.queues.detail import LATEST, SHOWN, Detail, Scheduler
from sturdis.text.invocation import sturdis
from sturdis.text.units import capitalized, counted, lasting, printable, shortened


def vitals(link: Link, detail: Detail) -> list[str]:
    """Return all health facts for a queue, including the normal ones that `doctor` omits."""
    sample = QueueSample(**asdict(detail.snapshot))
    with suppress(RefusedError):
        history = observe_history.read(link, [sample]).get(sample.queue)
        samples = QueueSamples(sample, sample, history=history, is_examined=False)
        return [fact for fact, _is_unusual in of_queue(with_vitals(link, samples))]
    return []


def text(found: Detail, commands: Commands = PLAIN, facts: Sequence[str] = ()) -> str:
    """Return a queue's details as text."""
    return screen.sections(
        _summary(found, facts),
        *_failures(found, commands),
        _slowest(found),
        _workers(found),
        _schedulers(found),
    )


def _summary(detail: Detail, facts: Sequence[str]) -> str:
    snapshot = detail.snapshot
    states = ", ".join(f"{number:,} {state}" for state, number in snapshot.counts.items() if number)
    version = f" (BullMQ {snapshot.release})" if snapshot.release else ""
    empty = "no jobs outside of groups" if detail.has_groups else "no jobs"
    notes = []
    if snapshot.is_paused:
        paused_by = snapshot.paused_by
        notes.append(f"The queue was paused {paused_by}" if paused_by else "The queue is paused.")
    if detail.has_groups:
        check = f"`{sturdis()} queues check`"
        notes.append(f"The queue uses BullMQ Pro groups. Run {check} to count the jobs in them.")
    if snapshot.is_limited:
        notes.append("The queue is currently rate limited.")
    return screen.lines(
        screen.headline(f"{snapshot.queue}{version}: {states or empty}"),
        *map(screen.paragraph, notes),
        screen.bullets(map(capitalized, facts)),
    )


def _failures(detail: Detail, commands: Commands) -> Iterator[str]:
    """Yield a section for each group of failed jobs, and one for the jobs that are left out."""
    title = screen.headline("Failed jobs, grouped by error")
    for group in detail.failures[:SHOWN]:
        retry = f"Latest job: {printable(group.newest)}. To retry this group, run:"
        yield screen.lines(
            title,
            screen.paragraph(str(group), screen.INDENT),
            screen.suggestion(retry, _retry(detail, group, commands), indent=screen.INDENT),
        )
        title = ""
    notes = []
    if hidden_groups := detail.failures[SHOWN:]:
        notes.append(f"{capitalized(left_out(hidden_groups))}. Use --json to list all.")
    if unread := _unread(detail):
        notes.append(f"{not_read(unread)}.")
    yield screen.lines(*(screen.paragraph(note, screen.INDENT) for note in notes))


def _slowest(detail: Detail) -> str:
    rows = [
        (
            f"{job.seconds:.1f}s" if job.seconds >= 1 else f"{1000 * job.seconds:.0f}ms",
            printable(shortened(job.name, 30)),
            printable(job.id),
        )
        for job in detail.slowest
    ]
    if not rows:
        return ""
    sampled = min(LATEST, max(len(rows), detail.snapshot.counts.get("completed", 0)))
    return screen.lines(
        screen.headline(f"Slowest jobs (of the last {sampled:,} completed)"),
        screen.table(("duration", "name", "id"), rows, right={"duration"}, indent=screen.INDENT),
    )


def _schedulers(detail: Detail) -> str:
    if not detail.scheduled:
        return ""
    rows = ((scheduler.label, _when(scheduler)) for scheduler in detail.schedulers)
    return screen.lines(
        screen.headline(counted(detail.scheduled, "scheduler") + _first_of(detail.scheduled)),
        screen.table(("scheduler", "next run"), rows, indent=screen.INDENT),
    )


def _first_of(total: int) -> str:
    return f" (showing the first {SHOWN})" if total > SHOWN else ""


def _retry(detail: Detail, group: FailureGroup, commands: Commands) -> str:
    queue = detail.snapshot.queue
    return commands.sturdis("queues retry", queue_argument(queue), "--signature", group.signature)


def _unread(detail: Detail) -> int:
    return max(0, detail.snapshot.counts.get("failed", 0) - MAX_JOBS)


def _when(scheduler: Scheduler) -> str:
    span = lasting(abs(scheduler.seconds))
    if scheduler.status == "ended":
        return "none (ended)"
    if scheduler.status == "stopped":
        return "none (may have reached its limit)"
    if scheduler.status == "dead":
        return "none (the next job is missing)"
    return f"in {span}" if scheduler.seconds >= 0 else f"due {span} ago"


def _workers(detail: Detail) -> str:
    if detail.workers is None:
        return screen.paragraph(
            "Cannot list workers: this user is not allowed to list connections."
        )
    if not detail.workers:
        return screen.headline("No workers connected")
    rows = (
        (
            *(printable(cell) or "-" for cell in (worker.address, worker.own_name, worker.library)),
            lasting(worker.age),
        )
        for worker in detail.workers[:SHOWN]
    )
    total, headers = len(detail.workers), ("address", "name", "library", "connected for")
    return screen.lines(
        screen.headline(f"{counted(total, 'worker')} connected{_first_of(total)}"),
        screen.table(headers, rows, right={"connected for"}, indent=screen.INDENT),
    )


def values(found: Detail, commands: Commands = PLAIN) -> dict[str, object]:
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
            to_builtins(group) | {"retry": _retry(found, group, commands)}
            for group in found.failures
        ],
        "failures_unread": _unread(found),
        "slowest": [to_builtins(job) for job in found.slowest],
        "workers": None if workers is None else [worker._asdict() for worker in workers],
        "schedulers": [to_builtins(scheduler) for scheduler in found.schedulers],
    }
