"""Runs the restore scripts for many batches and queues in few round trips.

Each function raises `TargetError` if the server rejects a script.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice, zip_longest
from typing import NamedTuple

from sturdis.access.bullmq import scripts
from sturdis.access.bullmq.restore.destination import (
    SCRIPT_TIMEOUT_SECONDS,
    Action,
    DestinationQueue,
    RestoreEntry,
    estimate_job_bytes,
)
from sturdis.access.redis import keyspace
from sturdis.model.replies import Command, Reply, decode_strings

MAX_SHORT_SCRIPTS = 100
"""How many scripts without jobs are sent at once."""


class ScriptCall(NamedTuple):
    """The arguments of a script for one queue."""

    to: DestinationQueue
    arguments: Command


class Batch(NamedTuple):
    """The jobs of one script call."""

    to: DestinationQueue
    entries: list[RestoreEntry]


def run_scripts(name: scripts.ScriptName, calls: Iterable[ScriptCall]) -> Iterator[Reply]:
    """Run a short script for each queue, and yield the replies in order."""
    for _link, group in groupby(calls, lambda call: call.to.link):
        while pending := [*islice(group, MAX_SHORT_SCRIPTS)]:
            replies = _send(name, pending) if pending[1:] else ()
            for (to, arguments), reply in zip_longest(pending, replies):
                has_run = reply is not None and not scripts.is_unsupported(reply)
                yield to.require_success(reply) if has_run else to.run(name, *arguments)


def run_batches(
    action: Action, groups: Iterable[tuple[DestinationQueue, Iterable[RestoreEntry]]], size: int
) -> Iterator[tuple[Batch, Sequence[str]]]:
    """Run jobs.lua for the jobs of each queue, in order. Yield each batch with its verdicts."""
    for pipeline in _iter_pipelines(groups, size):
        # These jobs may have marks from an earlier restore, which cannot order a pipeline.
        has_marks = action != "check" and any(
            to.again or any(entry.stamp for entry in entries) for to, entries in pipeline
        )
        is_single = has_marks or not pipeline[1:]
        replies = () if is_single else _send("restore", [*_build_calls(action, pipeline)])
        for batch, reply in zip_longest(pipeline, replies):
            if reply is None or scripts.is_unsupported(reply):
                yield batch, batch.to.run_batch(action, batch.entries)
            else:
                yield batch, decode_strings(batch.to.require_success(reply))[1:]


def _iter_pipelines(
    groups: Iterable[tuple[DestinationQueue, Iterable[RestoreEntry]]], size: int
) -> Iterator[list[Batch]]:
    """Collect batches that take the server about one round trip, and fit into its memory."""
    pipeline: list[Batch] = []
    jobs = used_bytes = 0
    for to, entries in groups:
        if pipeline and pipeline[-1].to.link != to.link:
            yield pipeline
            pipeline, jobs, used_bytes = [], 0, 0
        max_jobs, max_bytes = size * to.pipeline_depth, to.batch_bytes
        batch: list[RestoreEntry] = []
        for entry in entries:
            if not (pipeline and 0 < len(batch) < size):
                batch = []
                pipeline.append(Batch(to, batch))
            batch.append(entry)
            jobs += 1
            used_bytes += estimate_job_bytes(entry.line)
            # A queue's jobs stay in one batch if they fit, since its workers must see them all.
            if (jobs >= max_jobs and len(batch) == size) or used_bytes >= max_bytes:
                yield pipeline
                pipeline, jobs, used_bytes = [], 0, 0
        if jobs >= max_jobs:
            yield pipeline
            pipeline, jobs, used_bytes = [], 0, 0
    if pipeline:
        yield pipeline


def _build_calls(action: Action, pipeline: Sequence[Batch]) -> Iterator[ScriptCall]:
    """Build the calls so that no runnable job overtakes a rejected batch of its queue."""
    for to, batches in groupby(pipeline, lambda batch: batch.to):
        required_mark = b""
        for _to, entries in batches:
            yield ScriptCall(to, to.build_arguments(action, entries, required_mark))
            if action in ("head", "search"):
                marks = (entry.mark for entry in reversed(entries))
                required_mark = next(filter(None, marks), required_mark)


def _send(name: scripts.ScriptName, calls: Sequence[ScriptCall]) -> Sequence[Reply]:
    conn, db = calls[0].to.link
    commands = [
        scripts.build_command(conn, name, to.queue, to.release, *arguments)
        for to, arguments in calls
    ]
    with keyspace.using_database(conn, db), conn.override_timeout(SCRIPT_TIMEOUT_SECONDS):
        return conn.call_all(commands)
