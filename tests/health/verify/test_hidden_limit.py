"""The memory limit of a server whose INFO has no `maxmemory`."""

import json
import os

import pytest

from sturdis.health.doctor.observe.routine import DoctorSession
from sturdis.health.doctor.run import doctor
from sturdis.health.watch.history import get_memory_reading
from sturdis.health.watch.rounds import CheckRound
from sturdis.model.spec import Memory, Spec
from tests.support.export_sites import seed_jobs
from tests.support.providers import rejecting_proxy
from tests.support.running import error_code, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

INFO = {"maxmemory": None, "used_memory": str(97 << 20)}


@pytest.fixture
def proxy(tmp_path):
    os.environ["STURDIS_PROVIDER"] = "redis-cloud"
    with (
        start_server(tmp_path / "redis", "--maxmemory", "400mb") as server,
        rejecting_proxy(server.port, "config", info=INFO) as proxy,
    ):
        seed_jobs(server, "mails", 1)
        yield proxy


def test_verify_prefers_config_get_then_the_variable_then_the_config_file(proxy, tmp_path):
    config = tmp_path / "sturdis.yaml"

    def assert_check(verdict, *texts):
        result = sturdis("verify", proxy.url, "--spec", str(config), "--json")
        assert "checks" in result.stdout, result.stdout + result.stderr
        check = {check["id"]: check for check in json.loads(result.stdout)["checks"]}["memory.used"]
        assert check["verdict"] == verdict
        assert all(text in str(check) for text in texts), check

    config.write_text("memory: {limit: 1Gi}")
    assert_check("unknown", "STURDIS_MAXMEMORY")
    config.write_text("memory: {limit: 1Gi, maxmemory: 110Mi}")
    assert_check("warn", "of 110", "from memory.maxmemory")
    for size in ("100mb", "100Mi", "100.0 MB"):
        os.environ["STURDIS_MAXMEMORY"] = size
        assert_check("fail", "of 100", "from STURDIS_MAXMEMORY")
    proxy.only_settings = ("maxmemory",)
    assert_check("pass", "of 400", "from CONFIG GET")
    proxy.only_settings, proxy.info["maxmemory"] = (), str(500 << 20)
    assert_check("pass", "of 500")


@pytest.mark.slow
def test_doctor_and_the_dashboard_use_the_limit(proxy):
    session = DoctorSession()
    with session.collect_samples() as masters:
        diagnoses = doctor(proxy.url, Spec(memory=Memory(maxmemory="100Mi")), routine=session)
    assert "so new jobs can be rejected" in str(diagnoses)
    assert "from memory.maxmemory" in str(diagnoses)
    assert get_memory_reading(CheckRound(0, 0, diagnoses, masters)).limit == 100 << 20


@pytest.mark.slow
def test_watch_alerts_on_the_limit(proxy):
    os.environ["STURDIS_MAXMEMORY"] = "100mb"
    checks = (sturdis("watch", proxy.url, "--once", "--json") for _ in range(2))
    assert "(97%)" in "".join(check.stdout for check in checks)


@pytest.mark.parametrize(
    ("command", "size"), [("verify", "lots"), ("doctor", "250"), ("watch --once", "-1mb")]
)
def test_invalid_limit_is_a_usage_error(proxy, command, size):
    result = sturdis(*command.split(), proxy.url, env=os.environ | {"STURDIS_MAXMEMORY": size})
    assert error_code(result) == "usage"
    assert "STURDIS_MAXMEMORY" in result.stderr
