"""How `sturdis queues show` prints a queue."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from msgspec import to_builtins
from msgspec.structs import asdict

from sturdis.access.bullmq.failed import MAX_JOBS
from sturdis.access.redis.client import Link, RefusedError
from sturdis.health.doctor.facts import QueueSample, QueueSamples
from sturdis.health.doctor.judge.vitals import of_queue
from sturdis.health.doctor.observe import history as observe_history
from sturdis.health.doctor.observe.outcomes import with_vitals
from sturdis.model.bullmq.failures import FailureGroup, left_out, not_read
from sturdis.model.commands import PLAIN, Commands
from sturdis.queues.detail import LATEST, SHOWN, Detail, Scheduler
from sturdis.text.invocation import sturdis
from sturdis.text.units import lasting, printable, shortened


def vitals(link: Link, detail: Detail) -> list[str]:
    """Return the facts of a queue that `doctor` shows only if they are unusual."""
    sample = QueueSample(**asdict(detail.snapshot))
    with suppress(RefusedError):
        history = observe_history.read(link, [sample]).get(sample.queue)
        samples = QueueSamples(sample, sample, history=history, is_examined=False)
        return [fact for fact, _is_unusual in of_queue(with_vitals(link, samples))]
    return []


def text(found: Detail, commands: Commands = PLAIN, facts: Sequence[str] = ()) -> str:
    """Return a queue's details as text."""
    return "\n".join(_lines(found, commands, facts))


def _lines(detail: Detail, commands: Commands, facts: Sequence[str]) -> Iterator[str]:
    snapshot = detail.snapshot
    states = ", ".join(f"{number:,} {state}" for state, number in snapshot.counts.items() if number)
    paused = f"; paused {snapshot.paused_by}".rstrip() if snapshot.is_paused else ""
    release = f", BullMQ {snapshot.release}" if snapshot.release else ""
    empty = "nothing outside groups" if detail.has_groups else "no jobs"
    yield f"{snapshot.queue}{release}: {states or empty}{paused}"
    if detail.has_groups:
        yield f"it has groups of BullMQ Pro; `{sturdis()} queues check` counts the jobs in them"
    if snapshot.is_limited:
        yield "a rate limit holds it back"
    yield from facts
    yield from _failure_lines(detail, commands)
    if detail.slowest:
        yield f"\nslowest of the latest {LATEST:,} completed jobs"
    for job in detail.slowest:
        took = f"{job.seconds:.1f}s" if job.seconds >= 1 else f"{1000 * job.seconds:.0f}ms"
        yield f"{took:>9}  {printable(shortened(job.name, 30))}  job {printable(job.id)}"
    yield from _worker_lines(detail)
    if detail.scheduled:
        yield f"\n{detail.scheduled} schedulers; next"
    for scheduler in detail.schedulers:
        yield f"  {_when(scheduler)}  {scheduler.label}"


def _failure_lines(detail: Detail, commands: Commands) -> Iterator[str]:
    if detail.failures:
        yield "\nfailed jobs by error, and how to retry them"
    for group in detail.failures[:SHOWN]:
        yield f"  {group}"
        yield f"    the last is job {printable(group.newest)}"
        yield f"    {_retry(detail, group, commands)}"
    if others := detail.failures[SHOWN:]:
        yield f"  {left_out(others)}; --json has all"
    if unread := _unread(detail):
        yield f"  {not_read(unread)}"


def _retry(detail: Detail, group: FailureGroup, commands: Commands) -> str:
    queue = detail.snapshot.queue
    return commands.sturdis("queues retry", queue.base, "--signature", group.signature)


def _unread(detail: Detail) -> int:
    return max(0, detail.snapshot.counts.get("failed", 0) - MAX_JOBS)


def _when(scheduler: Scheduler) -> str:
    span = lasting(abs(scheduler.seconds))
    if scheduler.status == "ended":
        return "has ended"
    if scheduler.status == "stopped":
        return "has no next job, perhaps as planned"
    if scheduler.status == "dead":
        return "has no next job"
    return f"in {span}" if scheduler.seconds >= 0 else f"due {span} ago"


def _worker_lines(detail: Detail) -> Iterator[str]:
    if detail.workers is None:
        yield "\nworkers: unknown, since this user may not list connections"
        return
    yield f"\nworkers: {len(detail.workers) or 'none connected'}"
    for worker in detail.workers[:SHOWN]:
        about = (printable(worker.address), printable(worker.own_name), printable(worker.library))
        yield f"  {'  '.join(filter(None, about))}, connected for {lasting(worker.age)}"


def values(found: Detail, commands: Commands = PLAIN) -> dict[str, object]:
    """Return a queue for JSON."""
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
