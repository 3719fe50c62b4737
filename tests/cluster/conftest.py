"""Fixtures for the cluster, nodes and temporary namespaces; see docs/cluster-tier.md."""

import os
import uuid
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import pytest

from tests.cluster import clusters
from tests.cluster.clusters import Cluster
from tests.cluster.machine.places import GATEWAY
from tests.cluster.node_faults import Machine
from tests.support import buckets
from tests.support.buckets import S3Server

HERE = Path(__file__).parent
TEST_SECONDS = 600


def pytest_sessionstart() -> None:
    # If cluster tests were requested explicitly, fail instead of skipping them all.
    if os.environ.get(clusters.OPT_IN_ENV_VAR) == "1" and (reason := clusters.get_skip_reason()):
        pytest.exit(f"no cluster to test on: {reason}", returncode=2)


def pytest_report_header() -> str:
    test_cluster = clusters.find()
    where = (
        test_cluster
        if isinstance(test_cluster, str)
        else f"context {test_cluster.context} of {test_cluster.kubeconfig}"
    )
    return f"cluster: {where}"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(HERE):
            item.add_marker(pytest.mark.tier("cluster"))
            # Each has a namespace of its own; files that share a deployment name a group.
            if item.get_closest_marker("xdist_group") is None:
                item.add_marker(pytest.mark.xdist_group(item.nodeid))
            if item.get_closest_marker("timeout") is None:
                item.add_marker(pytest.mark.timeout(TEST_SECONDS))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    with clusters.acquire_cluster_lock(alone=item.get_closest_marker("alone") is not None):
        return (yield)


@pytest.fixture(scope="session")
def cluster(common_home: None) -> Cluster:
    """Return the cluster: our own, or the one that KUBECONFIG names."""
    test_cluster = clusters.find()
    assert isinstance(test_cluster, Cluster), test_cluster
    # Subprocesses need this, and both home fixtures preserve it.
    os.environ["KUBECONFIG"] = str(test_cluster.kubeconfig)
    return test_cluster


@pytest.fixture
def report_metrics(report_metrics: Callable[[Iterable[str]], None]) -> Callable[[str], None]:
    """Return a function that adds a line to the test summary."""
    return lambda line: report_metrics([line])


@pytest.fixture
def namespace(cluster: Cluster) -> Iterator[str]:
    """Yield a temporary namespace with a random name."""
    with cluster.namespace(f"sturdis-{uuid.uuid4().hex[:8]}") as name:
        yield name


@pytest.fixture
def machine(cluster: Cluster) -> Iterator[Machine]:
    """Yield a node fault injector, and restore the nodes after the test."""
    if not cluster.node_faults:
        pytest.skip(f"{cluster.context} does not run on this machine")
    machine = Machine()
    yield machine
    for node in list(machine.disturbed):
        machine.bring_back(node.name)


@pytest.fixture(scope="module")
def bucket(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    """Yield an S3 server that pods reach."""
    if not cluster.node_faults:
        pytest.skip(f"pods of {cluster.context} cannot reach this machine")
    with buckets.s3_server(tmp_path_factory.mktemp("s3"), GATEWAY) as server:
        yield server
