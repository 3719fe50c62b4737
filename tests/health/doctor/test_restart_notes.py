"""The note about a server that started empty always shows what to do."""

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.doctor.rules.redis import restarts
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.precautions import RESTORE_BEFORE_RESTART_HINT
from tests.support import healthy_facts
from tests.support.live_facts import HEALTHY_SAMPLE, WORKER, queue

pytestmark = pytest.mark.pure


@pytest.mark.parametrize("uptime", [10, 300, 3000])
@pytest.mark.parametrize("release", ["", "bullmq:5.79.0"])
def test_restart_advice_is_not_truncated(uptime, release):
    info = {
        **healthy_facts.INFO,
        "uptime_in_seconds": str(uptime),
        "aof_enabled": "0",
        "rdb_last_load_keys_loaded": "0",
    }
    activity = ServerActivity(
        seconds=2.0,
        before=info,
        after=info,
        disk_samples=[],
        clients=[replace(WORKER, age=uptime)],
        queues=queue(replace(HEALTHY_SAMPLE, counter=3, release=release)),
    )
    (note,) = restarts.iter_restart_notes(activity, DEFAULT_COMMANDS)
    assert note.kind == "started_empty"
    assert RESTORE_BEFORE_RESTART_HINT in note.explanation.observations
    assert ("adds your schedulers" in note.explanation.observations) == (not release)
