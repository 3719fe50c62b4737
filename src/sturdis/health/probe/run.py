"""`probe`: watch queues until a worker picks up a job or the timeout expires."""

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from sturdis import errors
from sturdis.access.bullmq import queues, search
from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import connect_resolved, locate, open_server
from sturdis.access.redis.client import RedisConnection, RefusedError, execute_pipeline, info
from sturdis.access.redis.masters import Masters
from sturdis.errors import AccessError, ClusterError, TargetError
from sturdis.health.probe import evaluation
from sturdis.health.probe.evaluation import ProbeSample, ProbeStatus, QueueProbeResult
from sturdis.health.verify import server_state
from sturdis.model.bullmq import queues as bullmq
from sturdis.model.bullmq import suggest
from sturdis.model.bullmq.coverage import SearchCoverage
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.facts import Unavailable
from sturdis.model.replies import Command, as_array, as_int, decode_strings
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest

WATCH_SECONDS = 30.0
"""How long jobs must wait before a queue counts as stuck.

After an outage, healthy BullMQ workers back off for up to 20 s before they reconnect.
"""

POLL_SECONDS = 0.5
"""Polling interval in seconds."""

OVERDUE_MS = 5_000
"""How long a delayed job must be overdue to count as waiting."""

MAX_ACTIVE_JOBS_CHECKED = 200
"""Maximum number of active jobs whose locks are checked."""

NO_TARGET_ERROR_CODES = ("cluster.none", "cluster.unknown_context", "cluster.kubeconfig")
"""Error codes for a missing target. These are raised instead of being reported as unknown."""


class ProbeReport(Struct, frozen=True):
    """The probe results for all queues."""

    target: str
    queues: tuple[QueueProbeResult, ...]
    coverage: SearchCoverage = SearchCoverage()
    """Coverage of the key search, which only runs to suggest a name for a missing queue."""
    replica_of: str = ""
    """The master's HOST:PORT, if the target is a replica."""

    def exit_status(self, *, strict: bool) -> int:
        """Return 1 if a queue is stuck, 3 if `strict` and a state is unknown, otherwise 0."""
        states = {verdict.state for verdict in self.queues}
        if ProbeStatus.STUCK in states:
            return errors.CHECK_FAILED
        return errors.UNDETERMINED if strict and ProbeStatus.UNKNOWN in states else errors.OK


def probe(
    names: Sequence[str],
    target: TargetRequest | ClusterRequest | str | None = None,
    *,
    seconds: float = WATCH_SECONDS,
    spec: Spec | None = None,
) -> ProbeReport:
    """Check whether workers are processing the given queues. This is read-only.

    Args:
        names: Queue names, with or without a prefix (`bull:mails` or `mails`).
        target: An address or a Kubernetes deployment. Defaults to the local server.
        seconds: How long jobs must wait before the queue is considered stuck.
        spec: The Kubernetes deployment's configuration. Defaults to `load_spec()`.

    Raises:
        UsageError: A name or the address is invalid, or a TLS file cannot be used.
        TargetError: `target.none` or `target.ambiguous`.
        ClusterError: One of `NO_TARGET_ERROR_CODES`.
    """
    requested_queues = tuple(map(bullmq.parse_queue_name, names))
    resolved = target if isinstance(target, ClusterRequest) else locate(target, reads_only=True)
    try:
        if not isinstance(resolved, ClusterRequest):
            return _probe(
                connect_resolved(resolved), str(resolved.address), requested_queues, seconds
            )
        with open_server(resolved, spec, reads_only=True) as server:
            return _probe(server, server.name, requested_queues, seconds)
    except (AccessError, ClusterError, TargetError) as error:
        if error.code in NO_TARGET_ERROR_CODES:
            raise
        why = f"{error.what}: {error.why}"
    except RefusedError as error:
        why = str(error)
    if isinstance(resolved, ClusterRequest):
        name = f"context {resolved.context}" if resolved.context else "the current context"
    else:
        name = str(resolved.address)
    unknown = (QueueProbeResult(queue.base, ProbeStatus.UNKNOWN, why) for queue in requested_queues)
    return ProbeReport(name, tuple(unknown), SearchCoverage(databases_searched=0, nodes_searched=0))


def _probe(
    server: ConnectedServer, name: str, requested_queues: Sequence[Queue], seconds: float
) -> ProbeReport:
    with server.link() as conn, Masters(conn) as masters:
        verdicts = _poll_queues(masters, requested_queues, seconds)
        coverage = search.update_coverage(SearchCoverage(), masters)
        if missing := [queue for queue, verdict in verdicts.items() if verdict.exists is False]:
            with suppress(RefusedError):  # skip the suggestion if the user cannot list keys
                result = search.quick_search(conn)
                coverage, existing = result.coverage, [snapshot.queue for snapshot in result.queues]
                for queue in missing:
                    verdicts[queue] = evaluation.report_missing_queue(
                        queue, suggest.find_closest_queue(queue, existing)
                    )
        for queue in set(requested_queues) - verdicts.keys():
            verdicts[queue] = QueueProbeResult(
                queue.base, ProbeStatus.UNKNOWN, masters.get_failure_reason(queue)
            )
    replica_of = server.replica_of if server.is_replica else ""
    return ProbeReport(
        name, tuple(verdicts[queue] for queue in requested_queues), coverage, replica_of
    )


def _poll_queues(
    masters: Masters, requested_queues: Sequence[Queue], seconds: float
) -> dict[Queue, QueueProbeResult]:
    """Sample the queues until each has a verdict, or its master has failed."""
    initial_rejections = {
        name: _count_rejected_writes(conn) for name, conn in masters.conns.items()
    }
    started_at = time.monotonic()
    pause = threading.Event()
    first = last = _sample_all(masters, requested_queues, {})
    verdicts = {
        queue: evaluation.report_missing_queue(queue)
        for queue, sample in first.items()
        if not sample.exists
    }
    while True:
        elapsed = time.monotonic() - started_at
        for queue, sample in last.items():
            if queue not in verdicts and (
                why := evaluation.find_healthy_reason(first[queue], sample)
            ):
                verdicts[queue] = QueueProbeResult(queue.base, ProbeStatus.TAKEN, why, exists=True)
        undecided = [queue for queue in last if queue not in verdicts]
        if not undecided or elapsed >= seconds:
            break
        pause.wait(min(POLL_SECONDS, seconds - elapsed))
        last = _sample_all(masters, undecided, last)
    for name, conn, node_queues in masters.iter_queue_owners(undecided):
        with masters.use_master(name):
            current = _count_rejected_writes(conn)
            is_stale = _has_lost_master(conn)
            local_key = node_queues[0].key("sturdis:paused")
            are_writes_paused = server_state.are_writes_paused(conn, local_key)
            new_rejections = {
                why: times
                for why, times in current.items()
                if times > initial_rejections[name].get(why, 0)
            }
            for queue in node_queues:
                verdicts[queue] = evaluation.evaluate_stuck_queue(
                    name=queue.base,
                    last=last[queue],
                    refused=new_rejections,
                    seconds=elapsed,
                    is_stale=is_stale,
                    are_writes_paused=are_writes_paused,
                )
    return verdicts


def _sample_all(
    masters: Masters, requested_queues: Sequence[Queue], previous: Mapping[Queue, ProbeSample]
) -> dict[Queue, ProbeSample]:
    samples: dict[Queue, ProbeSample] = {}
    for name, conn, node_queues in masters.iter_queue_owners(requested_queues):
        with masters.use_master(name):
            for queue, sample in _sample_queues(masters, conn, node_queues):
                samples[queue] = _add_progress(masters, conn, sample, previous.get(queue, sample))
    return samples


def _add_progress(
    masters: Masters, conn: RedisConnection, sample: ProbeSample, previous: ProbeSample
) -> ProbeSample:
    """Add the evidence of jobs that are too short to be seen while they are active."""
    if evaluation.find_healthy_reason(previous, sample):
        return sample
    queue = sample.snapshot.queue
    next_jobs = sample.snapshot.next_jobs
    jobs = [*{*next_jobs, *previous.start_times}]
    reads: list[Command] = [("EXISTS", queue.key("stalled-check"))]
    reads += (("ZRANGE", queue.key(part), -1, -1, "WITHSCORES") for part in bullmq.FINISHED_STATES)
    reads += (
        ("HGET", queue.key(job), name) for job in jobs for name in ("timestamp", "processedOn")
    )
    has_stalled_check, completed, failed, *fields = execute_pipeline(conn, reads)
    starts = dict(zip(jobs, map(as_int, fields[1::2]), strict=True))
    deleted = {job for job, added in zip(jobs, fields[::2], strict=True) if added is None}
    has_started = any(starts[job] > start for job, start in previous.start_times.items())
    if not has_started and deleted.difference(next_jobs):
        # removeOnComplete leaves no trace. Without a worker, the job was cancelled.
        has_started = bool(has_stalled_check) or _has_worker(masters, queue) is not False
    return replace(
        sample,
        last_finished=tuple(sum(map(as_int, as_array(last)[1:])) for last in (completed, failed)),
        start_times={job: starts[job] for job in next_jobs},
        has_started_job=has_started,
    )


def _sample_queues(
    masters: Masters, conn: RedisConnection, requested_queues: Sequence[Queue]
) -> Iterator[tuple[Queue, ProbeSample]]:
    existing = {
        candidate.queue: candidate
        for candidate in queues.snapshot_queues(conn, requested_queues, late_ms=OVERDUE_MS)
    }
    for queue in requested_queues:
        if (snapshot := existing.get(queue)) is None:
            # An empty Bull 3 queue has no meta key, only an ID counter or a stalled-check key.
            traces = execute_pipeline(
                conn, [("EXISTS", queue.key(part)) for part in ("id", "stalled-check")]
            )
            exists = any(map(as_int, traces)) or _has_worker(masters, queue) is True
            yield queue, ProbeSample(QueueSnapshot(queue), exists=exists)
        elif not snapshot.counts.get("active"):
            yield queue, ProbeSample(snapshot)
        else:
            (active,) = execute_pipeline(
                conn, [("LRANGE", queue.key("active"), 0, MAX_ACTIVE_JOBS_CHECKED - 1)]
            )
            locks = execute_pipeline(
                conn, [("EXISTS", queue.key(f"{job}:lock")) for job in decode_strings(active)]
            )
            locked = sum(map(as_int, locks))
            is_busy = not locked and _has_worker(masters, queue) is not False
            yield queue, ProbeSample(snapshot, locked, is_busy)


def _has_worker(masters: Masters, queue: Queue) -> bool | None:
    """Return whether the queue has a connected worker, or None if that is unknown."""
    workers = search.list_workers(masters)
    if workers is None:
        return None
    return any(
        worker.name in queue.worker_names and worker.db == masters.entry.db for worker in workers
    )


def _has_lost_master(conn: RedisConnection) -> bool:
    fields = info(conn, "replication")
    return not isinstance(fields, Unavailable) and fields.get("master_link_status") == "down"


def _count_rejected_writes(conn: RedisConnection) -> Mapping[str, int]:
    """Return the number of rejected writes by error code."""
    fields = info(conn, "errorstats")
    if isinstance(fields, Unavailable):
        return {}
    counts = {
        name: fields.get(f"errorstat_{name}", "") for name in evaluation.WRITE_REJECTION_ERRORS
    }
    return {name: int(value.removeprefix("count=")) for name, value in counts.items() if value}
