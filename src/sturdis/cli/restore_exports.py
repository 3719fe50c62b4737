"""`sturdis restore --queue` from a store of periodic exports."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from sturdis import units
from sturdis.archive.store import Store
from sturdis.bullmq.queues import Queue
from sturdis.cli import restore_queue
from sturdis.cli.output import Output
from sturdis.cli.progress import shown_meanwhile
from sturdis.cli.restore_queue import Choices, Origin
from sturdis.doctor.advice import in_database
from sturdis.exports import choice, recover
from sturdis.exports.records import Record
from sturdis.exports.recover import Outcome
from sturdis.jobs import scripts
from sturdis.local import clock, signals
from sturdis.reach.reached import Reached
from sturdis.restore import times
from sturdis.restore.lost_jobs import Policy
from sturdis.restore.plan import Wanted
from sturdis.restore.run import temporary_folder

_LINES = {
    "present": ("skips", "that the server has", ""),
    "ran": ("skips", "that ran since", ""),
    "restored_before": (
        "skips",
        "that were restored before, and may have run since",
        "--again restores them anyway",
    ),
    "expired": ("skips", "that had finished, and that the queue has dropped since", ""),
    "removed": ("skips", "that the application removed", "--include-removed restores them too"),
    "reused": (
        "skips",
        "whose ids or deduplication ids were used again",
        "--new-ids restores them",
    ),
    "interrupted": (
        "running",
        "when last seen, and may have finished",
        "they return as failed; --rerun-active runs them again instead",
    ),
}
"""For each fate in the plan: its label, its description, and what the user can do."""


@dataclass(frozen=True)
class Request:
    """What is to be restored."""

    store: Store
    queues: Sequence[Queue]
    wanted: Wanted
    policy: Policy
    pause: bool | None
    """None: only queues with jobs that may have run."""
    again: bool = False


def run(output: Output, request: Request, server: Reached, choices: Choices) -> None:
    """Take the jobs from an export that the server lacks, show the plan, and restore them."""
    store, names = request.store, request.queues
    with signals.unwinding(), temporary_folder("undo") as folder:
        path = folder / "lost.jsonl"
        with (
            server.link() as link,
            scripts.allowed(link, f"{server.name} refuses to show its queues"),
        ):
            options = recover.Options(request.policy, request.pause, choices.release, request.again)
            with shown_meanwhile("searching the exports"):
                record = choice.choose(store, link, names, request.wanted, options)
            choice.require_queues(store, record, names)
            chosen = choice.matching(record, link, names)
            with shown_meanwhile(f"reading the export ({units.human_bytes(record.size)})"):
                found = recover.recover(store, record, chosen, link, path, options=options)
        origin = Origin(
            [*_heading(record)],
            _values(record, found),
            notes=[line for one in found for line in _notes(one)],
            prepare=partial(recover.pause, outcomes=found),
            again=any(one.has_repeats for one in found),
            closing=[
                f"paused   {one.queue}; to let workers go on: "
                + in_database(server.commands, one.queue.db, "queues resume", one.queue.base)
                for one in found
                if one.pause_as
            ],
        )
        restore_queue.restore_file(output, server, path, origin, choices)


def _heading(record: Record) -> Iterator[str]:
    age = units.lasting((clock.now_ms() - record.time_ms) / 1000)
    yield f"export   {times.shown(record.time_ms)}, {age} ago; --to TIME chooses another"
    yield "         jobs that were added after it are not in it, and do not return"


def _notes(found: Outcome) -> Iterator[str]:
    for fate, (label, description, advice) in _LINES.items():
        if number := found.jobs[fate]:
            ids = [*map(units.printable, found.examples[fate])]
            named = f" ({', '.join(ids)}{', …' * (number > len(ids))})" if advice else ""
            yield f"{label:8} {_jobs(number)} of {found.queue.short}{named} {description}"
            yield from [f"         {advice}"] if advice else []
    if found.removed_schedulers:
        names = units.listed([*map(units.printable, found.removed_schedulers)], recover.EXAMPLES)
        yield f"skips    removed schedulers ({names}); --include-removed restores them too"
    if number := found.jobs["unknown"]:
        why = "were deleted with it" if found.was_deleted else "do not reach back to the export"
        yield f"unknown  whether {_jobs(number)} of {found.queue.short} ran since: its events {why}"
        if not found.pause_as:
            yield "         those that did will run again"
    if found.pause_as:
        yield f"pauses   {found.queue} for all its jobs, until you resume it; --no-pause does not"


def _jobs(number: int) -> str:
    return f"{number:,} job{'s' * (number != 1)}"


def _values(record: Record, found: Sequence[Outcome]) -> dict[str, object]:
    return {
        "export_ms": record.time_ms,
        "since_export": [
            {
                "prefix": one.queue.prefix,
                "queue": one.queue.name,
                "db": one.queue.db or 0,
                "jobs": dict(one.jobs),
                "removed_schedulers": one.removed_schedulers,
                "has_all_events": one.has_all_events,
                "paused": bool(one.pause_as),
            }
            for one in found
        ],
    }
