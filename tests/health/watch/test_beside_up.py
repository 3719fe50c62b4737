"""`up --watch`."""

import json
import os
import signal
import urllib.request

import pytest

from tests.support.running import error_code, run_local_server, sturdis
from tests.support.servers import wait_until
from tests.support.watching import build_waiting_queue, hook

pytestmark = pytest.mark.tier("embedded")


@pytest.mark.slow
def test_up_reports_stuck_queue_and_killed_server_and_serves_a_dashboard(tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text(json.dumps({"monitoring": {"watch": {"every": "1s"}}}))
    options = ("--ephemeral", "--watch", "--spec", str(spec))
    with hook() as team, run_local_server(*options, STURDIS_NOTIFY=team.url) as up:

        def was_notified(finding):
            return finding in [notice["id"] for notice in team.notices]

        page = up.next_event("watch")["url"]
        for command in build_waiting_queue("mails", 1):
            up.cli(*map(str, command))
        wait_until(lambda: was_notified("workers.none"), "the message about the queue")
        os.kill(up.server_pid, signal.SIGKILL)
        wait_until(lambda: was_notified("server.restarted"), "the message about the restart")
        with urllib.request.urlopen(page) as response:
            assert "mails" in response.read().decode()
        assert up.stop() == 0


@pytest.mark.slow
def test_with_sentinels_the_name_does_not_depend_on_the_master(tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("topology: sentinel")
    with run_local_server("--ephemeral", "--watch", "--spec", str(spec)) as up:
        with urllib.request.urlopen(up.next_event("watch")["url"]) as response:
            page = response.read().decode()
        assert "the server in " in page
        assert "/server-" not in page


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["REDISCLI_AUTH", "REDIS_MASTER_NAME"])
def test_with_sentinels_ignores_the_variables_of_another_server(variable, tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("topology: sentinel")
    options = ("--ephemeral", "--watch", "--spec", str(spec))
    with run_local_server(*options, **{variable: "other"}) as up:
        metrics_url = f"{up.next_event('watch')['url']}metrics"

        def read_metrics() -> str:
            with urllib.request.urlopen(metrics_url) as response:
                return str(response.read().decode())

        wait_until(lambda: "\nredis_up " in read_metrics(), "the first round")
        assert "\nredis_up 1" in read_metrics()


def test_invalid_url_is_rejected_before_a_server_starts(tmp_path):
    os.environ["STURDIS_NOTIFY"] = "no-url-s3cret"
    result = sturdis(
        "up", "--watch", "--data", str(tmp_path / "data"), "--port", "0", env=os.environ
    )
    assert error_code(result) == "usage"
    assert "s3cret" not in result.stdout + result.stderr
    assert not (tmp_path / "data").exists()
