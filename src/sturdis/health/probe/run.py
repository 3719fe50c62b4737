"""`probe`: watch queues until a worker picks up a job or the timeout expires."""

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

from msgspec import Struct

from sturdis import errors
from sturdis.access.bullmq import queues, search
from sturdis.access.connect.server import Reached, enter, locate, reach
from sturdis.access.redis.client import Link, RefusedError, ask, info
from sturdis.access.redis.masters import Masters
from sturdis.errors import AccessError, ClusterError, TargetError
from sturdis.health.probe import evaluation
from sturdis.health.probe.evaluation import Sample, State, Verdict
from sturdis.model.bullmq import queues as bullmq
from sturdis.model.bullmq import suggest
from sturdis.model.bullmq.coverage import Coverage
from sturdis.model.bullmq.queues import Queue, QueueSnapshot
from sturdis.model.facts import Unseen
from sturdis.model.replies import count, texts
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest

WATCH_SECONDS = 30.0
"""How long jobs must wait before a queue counts as stuck.

After an outage, healthy BullMQ workers back off for up to 20 s before they reconnect.
"""

PAUSE_SECONDS = 0.5
"""Pause between two samples."""

LATE_MS = 5_000
"""How long a delayed job must be overdue to count as waiting."""

ACTIVE = 200
"""Maximum number of active jobs whose locks are checked."""

NO_TARGET = ("cluster.none", "cluster.unknown_context", "cluster.kubeconfig")
"""Errors that mean that no target was selected. They are raised, not reported as unknown."""


class Probed(Struct, frozen=True):
    """The probe results for all queues."""

    target: str
    queues: tuple[Verdict, ...]
    coverage: Coverage = Coverage()
    """Coverage of the key search, which only runs to suggest a name for a missing queue."""
    replica_of: str = ""
    """The master's HOST:PORT, if the target is a replica."""

    def exit_status(self, *, strict: bool) -> int:
        """Return 1 if a queue is stuck, 3 if `strict` and a state is unknown, otherwise 0."""
        states = {verdict.state for verdict in self.queues}
        if State.STUCK in states:
            return errors.CHECK_FAILED
        return errors.UNDETERMINED if strict and State.UNKNOWN in states else errors.OK


def probe(
    names: Sequence[str],
    target: TargetRequest | ClusterRequest | str | None = None,
    *,
    seconds: float = WATCH_SECONDS,
    spec: Spec | None = None,
) -> Probed:
    """Check whether workers are processing the given queues. This is read-only.

    Args:
        names: Queues, as `mails` or with their prefix as `bull:mails`.
        target: As for `verify`.
        seconds: How long jobs must wait untaken.
        spec: The spec of a deployment in Kubernetes; None: `load_spec()`.

    Raises:
        UsageError: A name or the address is invalid, or a TLS file cannot be used.
        TargetError: `target.none` or `target.ambiguous`.
        ClusterError: One of `NO_TARGET`.
    """
    requested_queues = tuple(map(bullmq.named, names))
    resolved = target if isinstance(target, ClusterRequest) else locate(target, reads_only=True)
    try:
        if not isinstance(resolved, ClusterRequest):
            return _probe(enter(resolved), str(resolved.address), requested_queues, seconds)
        with reach(resolved, spec, reads_only=True) as server:
            return _probe(server, server.name, requested_queues, seconds)
    except (AccessError, ClusterError, TargetError) as error:
        if error.code in NO_TARGET:
            raise
        why = f"{error.what}: {error.why}"
    except RefusedError as error:
        why = str(error)
    if isinstance(resolved, ClusterRequest):
        name = f"context {resolved.context}" if resolved.context else "the current context"
    else:
        name = str(resolved.address)
    unknown = (Verdict(queue.base, State.UNKNOWN, why) for queue in requested_queues)
    return Probed(name, tuple(unknown), Coverage(databases_searched=0, nodes_searched=0))


def _probe(server: Reached, name: str, requested_queues: Sequence[Queue], seconds: float) -> Probed:
    with server.link() as conn, Masters(conn) as masters:
        verdicts = _watch(masters, requested_queues, seconds)
        coverage = search.updated(Coverage(), masters)
        if missing := [queue for queue, verdict in verdicts.items() if verdict.exists is False]:
            with suppress(RefusedError):  # a user who may not list keys gets no suggestion
                result = search.search_briefly(conn)
                coverage, existing = result.coverage, [snapshot.queue for snapshot in result.queues]
                for queue in missing:
                    verdicts[queue] = evaluation.missing(queue, suggest.nearest(queue, existing))
        for queue in set(requested_queues) - verdicts.keys():
            verdicts[queue] = Verdict(queue.base, State.UNKNOWN, masters.get_failure_reason(queue))
    replica_of = server.replica_of if server.kind == "replica" else ""
    return Probed(name, tuple(verdicts[queue] for queue in requested_queues), coverage, replica_of)


def _watch(
    masters: Masters, requested_queues: Sequence[Queue], seconds: float
) -> dict[Queue, Verdict]:
    """Sample the queues until each has a verdict, or its master has failed."""
    initial_rejections = {name: _refusals(conn) for name, conn in masters.links.items()}
    started_at, pause = time.monotonic(), threading.Event()
    first = last = _sample_all(masters, requested_queues)
    verdicts = {
        queue: evaluation.missing(queue) for queue, sample in first.items() if not sample.exists
    }
    while True:
        elapsed = time.monotonic() - started_at
        for queue, sample in last.items():
            if queue not in verdicts and (why := evaluation.reason(first[queue], sample)):
                verdicts[queue] = Verdict(queue.base, State.TAKEN, why, exists=True)
        undecided = [queue for queue in last if queue not in verdicts]
        if not undecided or elapsed >= seconds:
            break
        pause.wait(min(PAUSE_SECONDS, seconds - elapsed))
        last = _sample_all(masters, undecided)
    for name, conn, node_queues in masters.iter_queue_owners(undecided):
        with masters.use_master(name):
            current, is_stale = _refusals(conn), _has_lost_master(conn)
            new_rejections = {
                why: times
                for why, times in current.items()
                if times > initial_rejections[name].get(why, 0)
            }
            for queue in node_queues:
                verdicts[queue] = evaluation.conclude(
                    queue.base, last[queue], new_rejections, elapsed, is_stale=is_stale
                )
    return verdicts


def _sample_all(masters: Masters, requested_queues: Sequence[Queue]) -> dict[Queue, Sample]:
    samples: dict[Queue, Sample] = {}
    for name, conn, node_queues in masters.iter_queue_owners(requested_queues):
        with masters.use_master(name):
            samples.update(_samples(masters, conn, node_queues))
    return samples


def _samples(
    masters: Masters, conn: Link, requested_queues: Sequence[Queue]
) -> Iterator[tuple[Queue, Sample]]:
    existing = {
        candidate.queue: candidate
        for candidate in queues.look(conn, requested_queues, late_ms=LATE_MS)
    }
    for queue in requested_queues:
        if (snapshot := existing.get(queue)) is None:
            # An empty Bull 3 queue has no meta key, only an ID counter or a stalled-check key.
            traces = ask(conn, [("EXISTS", queue.key(part)) for part in ("id", "stalled-check")])
            exists = any(map(count, traces)) or _has_worker(masters, queue) is True
            yield queue, Sample(QueueSnapshot(queue), exists=exists)
        elif not snapshot.counts.get("active"):
            yield queue, Sample(snapshot)
        else:
            (active,) = ask(conn, [("LRANGE", queue.key("active"), 0, ACTIVE - 1)])
            locks = ask(conn, [("EXISTS", queue.key(f"{job}:lock")) for job in texts(active)])
            locked = sum(map(count, locks))
            is_busy = not locked and _has_worker(masters, queue) is not False
            yield queue, Sample(snapshot, locked, is_busy)


def _has_worker(masters: Masters, queue: Queue) -> bool | None:
    """Return whether the queue has a connected worker, or None if that is unknown."""
    workers = search.workers(masters)
    if workers is None:
        return None
    return any(
        worker.name in queue.worker_names and worker.db == masters.entry.db for worker in workers
    )


def _has_lost_master(conn: Link) -> bool:
    fields = info(conn, "replication")
    return not isinstance(fields, Unseen) and fields.get("master_link_status") == "down"


def _refusals(conn: Link) -> Mapping[str, int]:
    """Return how often the server has refused writes, by error."""
    fields = info(conn, "errorstats")
    if isinstance(fields, Unseen):
        return {}
    counts = {name: fields.get(f"errorstat_{name}", "") for name in evaluation.REFUSALS}
    return {name: int(value.removeprefix("count=")) for name, value in counts.items() if value}
