"""`doctor --promote`, with a stand-in for the API server."""

import pytest

from sturdis.errors import ClusterError
from sturdis.health.doctor import pod_members
from sturdis.model.spec import Spec
from tests.support.scripted_api import build_exec_response, scripted_cluster

SPEC = Spec(topology="sentinel")

WAITING = build_exec_response(b"waiting\nwhole 1 1 0 1 0 abc\n")


def promote(folder, response):
    """Promote one of the pods that wait for a master. `response` is the outcome of marking it."""

    def respond(url):
        return response if "command=promote" in url else WAITING

    with scripted_cluster(folder, respond) as cluster:
        pod_members.promote(cluster, SPEC, "redis-1")


def test_promotion_fails_only_if_its_script_did_not_finish(tmp_path):
    promote(tmp_path, WAITING)
    with pytest.raises(ClusterError) as exc_info:
        promote(tmp_path, build_exec_response(err=b"sh: No space left on device\n", exit_code=2))
    assert exc_info.value.what == "cannot mark redis-1 as the next master"
    assert exc_info.value.why == "sh: No space left on device"
