"""The log of a crashed container is read even while the container restarts."""

import pytest

from sturdis.access.kubernetes.pod import read_termination_logs


class LogsStandIn:
    """A stand-in for a cluster, since a real one has no log only for a few milliseconds."""

    def __init__(self, *replies):
        self.replies = list(replies)

    def read_log(self, _ref, _container, **_options):
        return self.replies.pop(0)


def build_pod(**status):
    status = {"name": "redis", "lastState": {"terminated": {"exitCode": 1}}, **status}
    return {
        "metadata": {"name": "redis-0", "namespace": "redis"},
        "status": {"containerStatuses": [status]},
    }


@pytest.mark.parametrize("empty_reads", [0, 1, 2])
def test_reads_again_if_the_log_of_an_unready_container_is_empty(empty_reads):
    cluster = LogsStandIn(*[""] * empty_reads, "Bad file format")
    assert read_termination_logs(cluster, build_pod()) == {"redis": "Bad file format"}


def test_accepts_the_empty_log_of_a_ready_container():
    cluster = LogsStandIn("", "the log of the current run")
    assert read_termination_logs(cluster, build_pod(ready=True)) == {"redis": ""}
