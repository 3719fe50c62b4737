"""How `sturdis queues show` prints a queue."""

from collections.abc import Iterator

from msgspec import to_builtins

from sturdis.invocation import sturdis
from sturdis.queues.detail import LATEST, SHOWN, Detail, Scheduler
from sturdis.units import lasting, printable, shortened


def text(found: Detail) -> str:
    """Return a queue for people."""
    return "\n".join(_lines(found))


def _lines(found: Detail) -> Iterator[str]:
    one = found.snapshot
    states = ", ".join(f"{number:,} {state}" for state, number in one.counts.items() if number)
    paused = f"; paused {one.paused_by}".rstrip() if one.is_paused else ""
    release = f", BullMQ {one.release}" if one.release else ""
    empty = "nothing outside groups" if found.has_groups else "no jobs"
    yield f"{one.queue}{release}: {states or empty}{paused}"
    if found.has_groups:
        yield f"it has groups of BullMQ Pro; `{sturdis()} queues check` counts the jobs in them"
    if one.is_limited:
        yield "a rate limit holds it back"
    if found.failures:
        yield f"\nreasons of the latest {sum(one.jobs for one in found.failures):,} failures"
    for group in found.failures[:SHOWN]:
        yield f"{group.jobs:>7,}  {printable(group.reason) or '(none given)'}"
        yield f"         the last {lasting(group.seconds)} ago: job {printable(group.newest)}"
    if found.slowest:
        yield f"\nslowest of the latest {LATEST:,} completed jobs"
    for job in found.slowest:
        took = f"{job.seconds:.1f} s" if job.seconds >= 1 else f"{1000 * job.seconds:.0f} ms"
        yield f"{took:>9}  {shortened(printable(job.name), 30)}  job {printable(job.id)}"
    yield from _of_workers(found)
    if found.scheduled:
        yield f"\n{found.scheduled} schedulers; next"
    for scheduler in found.schedulers:
        yield f"  {_when(scheduler)}  {scheduler.label}"


def _when(scheduler: Scheduler) -> str:
    span = lasting(abs(scheduler.seconds))
    if scheduler.status == "ended":
        return "has ended"
    if scheduler.status == "stopped":
        return "has no next job, perhaps as planned"
    if scheduler.status == "dead":
        return "has no next job"
    return f"in {span}" if scheduler.seconds >= 0 else f"due {span} ago"


def _of_workers(found: Detail) -> Iterator[str]:
    if found.workers is None:
        yield "\nworkers: unknown, since this user may not list connections"
        return
    yield f"\nworkers: {len(found.workers) or 'none connected'}"
    for worker in found.workers[:SHOWN]:
        about = (printable(worker.address), printable(worker.own_name), printable(worker.library))
        yield f"  {'  '.join(filter(None, about))}, connected for {lasting(worker.age)}"


def values(found: Detail) -> dict[str, object]:
    """Return a queue for JSON."""
    one = found.snapshot
    workers = found.workers
    return {
        "prefix": one.queue.prefix,
        "queue": one.queue.name,
        "release": one.release,
        "paused": one.is_paused,
        "pause": one.paused_by,
        "has_groups": found.has_groups,
        "limited": one.is_limited,
        "jobs": dict(one.counts),
        "failures": [to_builtins(group) for group in found.failures],
        "slowest": [to_builtins(job) for job in found.slowest],
        "workers": None if workers is None else [worker._asdict() for worker in workers],
        "schedulers": [to_builtins(scheduler) for scheduler in found.schedulers],
    }
