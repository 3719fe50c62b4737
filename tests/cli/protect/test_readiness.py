"""An application can wait for an automatic restore, but not forever."""

import subprocess
import sys
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import yaml

from sturdis.data.archive.stores.opening import open_store
from sturdis.protect.readiness import MAX_FAILING_SECONDS, MAX_WAIT_SECONDS, RestoreReadiness
from tests.cli.protect.environments import Environment
from tests.support.archives import SETTINGS
from tests.support.protect_examples import EXAMPLES


def is_healthy(instance):
    """Run the health check of the Compose example."""
    service = yaml.safe_load((EXAMPLES / "compose.yaml").read_text())["services"]["sturdis"]
    _form, _python, *arguments = service["healthcheck"]["test"]
    command = [sys.executable, *(word.replace("9180", str(instance.port)) for word in arguments)]
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.tier("proc")
@pytest.mark.parametrize("exports", [False, True])
def test_readiness_passes_only_after_restore(tmp_path, exports):
    store = open_store(str(tmp_path / "backup"))
    variables = {
        "STURDIS_BACKUP": str(store),
        "STURDIS_EXPORTS": str(exports),
        "STURDIS_MAX_UNOBSERVED": "5m",
    }
    with ExitStack() as stack:
        environment = Environment("production", stack, variables, SETTINGS)
        jobs = sorted(environment.add_jobs(10))
        instance = environment.deploy()
        environment.wait_for_backup(store)
        instance.wait_for(lambda: is_healthy(instance), "it is ready")

        environment.redis.kill()
        assert not is_healthy(instance)
        environment.start_redis()
        instance.wait_for(lambda: instance.get("/readyz")[0] == 200, "it is ready again")

        assert environment.list_jobs() == jobs


@pytest.mark.parametrize(
    ("failure", "limit"), [(None, MAX_WAIT_SECONDS), ("the bucket is down", MAX_FAILING_SECONDS)]
)
def test_readiness_deadline_resets_for_each_new_server(failure, limit):
    stand_in = SimpleNamespace(
        refusal=None, failure=failure, checked_run_id="old", now=0, run_id=""
    )
    readiness = RestoreReadiness(stand_in, lambda: stand_in.run_id, lambda: stand_in.now)
    for stand_in.run_id in ("first", "second"):
        assert not readiness.is_ready()
        stand_in.now += limit - 1
        assert not readiness.is_ready()
        stand_in.now += 1
        assert readiness.is_ready()
