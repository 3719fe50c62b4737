import pytest

from sturdis.model.facts import Unavailable
from sturdis.model.render import objects
from tests.support.in_cluster import DEPLOYMENT, LIVE, LIVE_POD, copy_and_modify, put

pytestmark = pytest.mark.pure


def test_detects_startup_aof_check_from_start_script():
    config = LIVE[DEPLOYMENT.config]
    other = copy_and_modify(config, put("data", "start.sh", value="exec redis-server\n"))
    bare = copy_and_modify(
        LIVE_POD, put("spec", "containers", 0, "command", value=["redis-server"])
    )
    assert objects.has_startup_aof_check(DEPLOYMENT, LIVE_POD, config)
    assert not objects.has_startup_aof_check(DEPLOYMENT, bare, config)
    assert not objects.has_startup_aof_check(DEPLOYMENT, LIVE_POD, other)
    assert not objects.has_startup_aof_check(DEPLOYMENT, LIVE_POD, Unavailable("may not"))
