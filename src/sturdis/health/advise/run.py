"""`advise`: measure a server's workload, estimate its headroom, and suggest how to scale."""

import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from msgspec import Struct

from sturdis.access.connect.connected_server import ConnectedServer
from sturdis.access.connect.server import open_server
from sturdis.access.redis.client import RedisConnection, RefusedError
from sturdis.errors import TargetError
from sturdis.health.advise import benchmark as benchmarks
from sturdis.health.advise import cluster, observe, resource_headroom, scaling, tuning
from sturdis.health.advise.observe import WorkloadSamples
from sturdis.health.advise.resource_headroom import DEFAULT_DOWNTIME_SECONDS, Benchmark, Headroom
from sturdis.health.advise.scaling import ScalingVerdict
from sturdis.health.advise.tuning import TuningTip
from sturdis.health.advise.workload import Workload, compute_workload, find_unserved_queues
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.model.address import Address
from sturdis.model.bullmq.coverage import SearchCoverage, merge_node_coverage
from sturdis.model.facts import ServerFacts
from sturdis.model.running_command import suggest
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest

DEFAULT_SAMPLE_SECONDS = 10.0
"""Default sampling duration in seconds."""


class CapacityReport(Struct, frozen=True):
    """The measured workload, and the advice derived from it."""

    target: str
    load: Workload
    rooms: Sequence[Headroom]
    """The headroom of each resource, lowest first."""
    tips: Sequence[TuningTip]
    verdict: ScalingVerdict
    complete: bool
    """Whether all queues were found."""
    benchmark: Benchmark | None = None
    coverage: SearchCoverage = SearchCoverage()


def advise(
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    seconds: float = DEFAULT_SAMPLE_SECONDS,
    downtime: float = DEFAULT_DOWNTIME_SECONDS,
    measure: bool = False,
    server: str | None = None,
) -> CapacityReport:
    """Estimate a server's headroom and recommend how to scale.

    The server is not modified. In a Redis Cluster, all masters are measured concurrently.

    Args:
        target: Same as in `verify`.
        spec: The Kubernetes deployment's config. Defaults to `load_spec()`.
        seconds: Sampling duration.
        downtime: Maximum acceptable restart time, in seconds.
        measure: Also run a job benchmark on a temporary local server.
        server: The benchmark's server binary (see `up --server`). Defaults to an
            installed one.

    Raises:
        SturdisError: `target.not_allowed` if the user lacks permission to read the
            workload, `server.…` if `measure` is set, or any error from
            `api.call`.
    """
    with open_server(target, spec, reads_only=True) as connected_server:
        observations, failures = _observe_masters(connected_server, seconds)
        facts = {
            master: _collect_facts(master, connected_server, has_spec=spec is not None)
            for master in observations
        }
        benchmark = None
        if measure:
            first = next(iter(observations))
            with RedisConnection(first) as conn:
                benchmark = benchmarks.run(conn, observations[first].data_bytes, server)
    loads = []
    headroom_by_master = {}
    tips = {}
    for master, observation in observations.items():
        workload = compute_workload(observation.first, observation.last)
        loads.append(workload)
        headroom_by_master[_format_address(master)] = resource_headroom.estimate_headroom(
            facts[master], workload, downtime, benchmark
        )
        unserved = find_unserved_queues(observation.first, observation.last)
        tips[_format_address(master)] = tuning.collect_tips(
            spec or Spec(), facts[master], workload, unserved
        )
    if connected_server.kind == "cluster":
        load = cluster.combine_workloads(loads)
        headroom = cluster.find_lowest_headroom(headroom_by_master)
        merged_tips = cluster.merge_tips(tips)
    else:
        (load,) = loads
        (headroom,) = headroom_by_master.values()
        (merged_tips,) = tips.values()
    coverage = _combine_coverage(connected_server, observations, failures)
    complete = coverage.is_complete
    is_replica = any(node.last.info.get("role") == "slave" for node in observations.values())
    verdict = scaling.evaluate_capacity(headroom, load, is_replica=is_replica, coverage=coverage)
    return CapacityReport(
        target=connected_server.name,
        load=load,
        rooms=headroom,
        tips=merged_tips,
        verdict=verdict,
        complete=complete,
        benchmark=benchmark,
        coverage=coverage,
    )


def _combine_coverage(
    server: ConnectedServer,
    observations: Mapping[Address, WorkloadSamples],
    failures: Sequence[str],
) -> SearchCoverage:
    unlisted = sum("://" not in part for part in server.unreached)
    return merge_node_coverage(
        [node.coverage for node in observations.values()], failures, unlisted=unlisted
    )


def _collect_facts(master: Address, server: ConnectedServer, *, has_spec: bool) -> ServerFacts:
    return RedisTarget(master, server.commands, read_only=True, has_spec=has_spec).observe()


def _format_address(master: Address) -> str:
    return f"{master.host}:{master.port}"


def _observe_masters(
    server: ConnectedServer, seconds: float
) -> tuple[dict[Address, WorkloadSamples], list[str]]:
    """Measure all masters concurrently, and return the samples and any failure messages.

    Raises:
        TargetError: No master responded, or `target.not_allowed`.
    """
    stop_event = threading.Event()
    observations = {}
    errors = {}
    with ThreadPoolExecutor(max(1, len(server.masters))) as pool:
        pause = partial(stop_event.wait, seconds)
        futures = {master: pool.submit(observe.observe, master, pause) for master in server.masters}
        try:
            for master, future in futures.items():
                try:
                    observations[master] = future.result()
                except (RefusedError, TargetError) as error:
                    errors[master] = error
        finally:
            stop_event.set()  # Wake the threads early on Ctrl-C.
    failures = [f"cannot reach {part} ({why})" for part, why in server.unreached.items()]
    if not observations:
        raise _measurement_error(server.name, next(iter(errors.values()), None), failures)
    reasons = {master: getattr(error, "why", str(error)) for master, error in errors.items()}
    return observations, failures + [
        f"master {_format_address(master)}: {why}" for master, why in reasons.items()
    ]


def _measurement_error(
    name: str, error: RefusedError | TargetError | None, failures: Sequence[str]
) -> TargetError:
    if isinstance(error, TargetError):
        return error
    if error is None or "CLUSTERDOWN" in error.server_text:
        why = "; ".join(failures) or str(error)
        advice = f"run `{suggest('doctor')}` to find the missing master"
        return TargetError(
            "target.cluster", f"cannot measure any master of {name}", why=why, do=advice
        )
    return TargetError(
        "target.not_allowed",
        f"this user is not allowed to measure the load on {name}",
        why=str(error),
        do="grant this user permission to run INFO and SCAN, and to read the queues' keys",
    )
