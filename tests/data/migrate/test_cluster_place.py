import pytest

from sturdis.model.facts import Unseen
from sturdis.model.render import objects
from tests.support.in_cluster import LIVE, PLACE, POD_SEEN, changed, put

pytestmark = pytest.mark.pure


def test_detects_the_guard_by_the_start_script():
    config = LIVE[PLACE.config]
    other = changed(config, put("data", "start.sh", value="exec redis-server\n"))
    bare = changed(POD_SEEN, put("spec", "containers", 0, "command", value=["redis-server"]))
    assert objects.is_guarded(PLACE, POD_SEEN, config)
    assert not objects.is_guarded(PLACE, bare, config)
    assert not objects.is_guarded(PLACE, POD_SEEN, other)
    assert not objects.is_guarded(PLACE, POD_SEEN, Unseen("may not"))
