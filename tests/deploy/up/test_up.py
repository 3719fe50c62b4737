import json
import os
import signal
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.running import SERVERS, STURDIS, run_local_server, sturdis
from tests.support.servers import wait_until

HEARD = [
    number
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
    if signal.getsignal(number) is not signal.SIG_IGN  # as under nohup, where `up` ignores it too
]


@pytest.mark.parametrize("server", SERVERS)
def test_data_survives_a_restart(server, tmp_path, home):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server) as up:
        assert up.cli("set", "k", "v") == "OK"
        assert up.stop() == 0
    with run_local_server("--data", str(data)) as restarted:
        assert restarted.cli("get", "k") == "v"
        assert restarted.ready["server"] == up.ready["server"]
        assert restarted.ready["chosen"] == "last used with this data directory"


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize("number", HEARD)
def test_signal_stops_the_server_gracefully(server, number, tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server) as up:
        up.cli("set", "k", "v")
        assert up.stop(number) == 0
    log = (data / "server.log").read_text()
    assert "bye bye" in log


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_server_uses_every_configured_setting(server, tmp_path):
    data = tmp_path / 'a folder with spaces, "quotes" and ü'
    with run_local_server("--data", str(data), "--server", server) as up:
        lines = (data / "redis.conf").read_text().splitlines()
        settings = [line.split(" ", 1) for line in lines if line and not line.startswith("#")]
        written = dict(settings) | {"dir": str(data), "save": ""}  # the two that are quoted
        assert written.pop("rename-command") == 'MODULE ""'  # which cannot be asked for
        seen = {name: up.cli("config", "get", name).split("\n", 1)[1] for name in written}
        assert seen == written
        assert len(seen) == 15


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_warns_when_data_leaves_no_room_for_jobs(tmp_path):
    data = tmp_path / "data"
    spec = tmp_path / "sturdis.yaml"
    spec.write_text("name: jobs\nmemory: {maxmemory: 8Mi}\n")
    with run_local_server("--data", str(data), "--server", "embedded") as up:
        up.cli("eval", "for i = 1, 9 do redis.call('set', i, string.rep('x', 2^20)) end", "0")
    with run_local_server("--data", str(data), "--spec", str(spec)) as small:
        assert "rejects new jobs" in small.ready["note"]
        assert "Increase memory.maxmemory in sturdis.yaml" in small.ready["note"]
        with pytest.raises(AssertionError, match="OOM"):
            small.cli("set", "k", "v")
        assert small.cli("dbsize") == "9"


@pytest.mark.tier("embedded")
def test_new_data_directory_is_private(tmp_path):
    data = tmp_path / "deep" / "data"
    with run_local_server("--data", str(data), "--server", "embedded"):
        assert stat.S_IMODE(data.stat().st_mode) == 0o700
        assert stat.S_IMODE((data / "sturdis.lock").stat().st_mode) == 0o600


@pytest.mark.tier("embedded")
def test_default_data_directory_is_per_user(home):
    with run_local_server("--server", "embedded") as up:
        assert Path(up.ready["data"]).is_relative_to(home)
        assert Path(up.ready["data"]).name == "redis"


@pytest.mark.tier("embedded")
def test_ephemeral_directory_is_gone_afterwards():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        data = Path(up.ready["data"])
        assert data.is_dir()
    assert not data.exists()


@pytest.mark.tier("embedded")
def test_child_command_gets_address_and_sets_exit_code():
    script = "import os, sys; print(os.environ['REDIS_URL']); sys.exit(7)"
    result = sturdis(
        "up", "--ephemeral", "--server", "embedded", "--", sys.executable, "-c", script
    )
    assert result.returncode == 7
    assert result.stdout.startswith("redis://127.0.0.1:")
    assert result.stdout.count("\n") == 1, "stdout belongs to the command"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_child_command_finds_its_own_server():
    with run_local_server("--ephemeral", "--server", "embedded") as other:
        other.cli("set", "whose", "other")
        script = f"{' '.join(STURDIS)} cli get whose; {' '.join(STURDIS)} cli set whose mine"
        result = sturdis("up", "--ephemeral", "--server", "embedded", "--", "sh", "-c", script)
        assert result.stdout == "\nOK\n"
        assert other.cli("get", "whose") == "other"


@pytest.mark.tier("embedded")
def test_killed_child_gives_the_shell_exit_status():
    result = sturdis("up", "--ephemeral", "--server", "embedded", "--", "sh", "-c", "kill -9 $$")
    assert result.returncode == 128 + 9


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_signal_is_forwarded_to_the_child(tmp_path):
    script = "trap 'echo stopped; exit 5' TERM; echo started; while :; do sleep 0.1; done"
    with subprocess.Popen(
        [*STURDIS, "up", "--ephemeral", "--server", "embedded", "--", "sh", "-c", script],
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "started\n"
        process.terminate()
        assert process.stdout.read() == "stopped\n"
        assert process.wait() == 5


@pytest.mark.tier("embedded")
def test_banner_shows_address_metrics_and_next_commands():
    command = [*STURDIS, "up", "--ephemeral", "--server", "embedded"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        output = ""
        while "sturdis verify" not in output:
            output += (line := process.stdout.readline())
            assert line, output
        process.send_signal(signal.SIGINT)
        assert process.wait() == 0
    assert "\nServer   valkey 9.1" in output
    assert "(specified with --server)" in output
    assert output.startswith("Redis is running at redis://127.0.0.1:")
    assert "PONG" in output
    assert "redis_up 1" in output
    assert "\n  sturdis connect\n" in output
    assert "\x1b[" not in output, "no colour where no terminal is"


@pytest.mark.tier("embedded")
def test_server_and_metrics_ports_are_configurable(home):
    with run_local_server("--ephemeral", "--server", "embedded") as first:
        free = first.ready["port"], first.ready["metrics"].split(":")[2].split("/")[0]
    named = ("--port", str(free[0]), "--metrics-port", free[1])
    with run_local_server("--ephemeral", "--server", "embedded", *named) as up:
        assert up.ready["port"] == free[0]
        assert up.ready["metrics"] == f"http://127.0.0.1:{free[1]}/metrics"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_ignores_hangup_under_nohup():
    command = ["nohup", *STURDIS, "up", "--json", "--ephemeral", "--server", "embedded"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True) as process:
        assert process.stdout is not None
        ready = json.loads(process.stdout.readline())
        process.send_signal(signal.SIGHUP)
        assert sturdis("cli", "--target", ready["url"], "ping").stdout == "PONG\n"
        process.terminate()
        assert process.wait() == 0


@pytest.mark.tier("embedded")
@pytest.mark.parametrize(("command_status", "exit_code"), [(0, 10), (7, 7)])
def test_reports_a_kill_after_the_command_has_succeeded(command_status, exit_code):
    # The stopped server cannot exit, so it is killed only after `up` has asked it to.
    program = f"""if True:
        import os, redis, signal, subprocess
        pid = redis.from_url(os.environ["REDIS_URL"]).info()["process_id"]
        os.kill(pid, signal.SIGSTOP)
        killer = f"until grep -q 'ShdPnd.*[1-9]' /proc/{{pid}}/status; do :; done; kill -9 {{pid}}"
        subprocess.Popen(["sh", "-c", killer], start_new_session=True)
        raise SystemExit({command_status})"""
    result = sturdis(
        "up", "--ephemeral", "--server", "embedded", "--", sys.executable, "-c", program
    )
    assert result.returncode == exit_code
    assert ("killed by signal 9" in result.stderr) == (command_status == 0)


@pytest.mark.tier("embedded")
def test_reports_forced_kill(tmp_path):
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        pid = int(next(x for x in up.cli("info", "server").splitlines() if "process_id" in x)[11:])
        os.kill(pid, signal.SIGSTOP)
        up.process.send_signal(signal.SIGINT)
        up.process.send_signal(signal.SIGTERM)
        assert up.process.wait() == 10
        error = json.loads(up.output.read())["error"]
    assert error["what"] == "the server was killed by signal 9 while shutting down"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_signal_before_startup_leaves_no_directory(tmp_path):
    slow = tmp_path / "slow-server"
    slow.write_text("#!/bin/sh\ntouch asked; exec sleep 30\n")
    slow.chmod(0o755)
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    with subprocess.Popen(
        [*STURDIS, "up", "--ephemeral", "--server", str(slow)],
        env={**os.environ, "TMPDIR": str(temporary)},
        cwd=tmp_path,
        stderr=subprocess.DEVNULL,
    ) as process:
        wait_until((tmp_path / "asked").exists, "the question for the version")
        process.terminate()
        assert process.wait() == 130
    assert list(temporary.iterdir()) == []


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.tier("dev-full")
def test_closed_output_does_not_stop_the_server():
    command = f"{' '.join(STURDIS)} up --ephemeral --server embedded -- sturdis cli ping"
    result = subprocess.run(
        ["bash", "-c", f"PATH={Path(sys.executable).parent}:$PATH; {command} 2>&- >/dev/full"],
        check=False,
    )
    assert result.returncode == 15, "the command's own failure to print is passed on"


@pytest.mark.tier("embedded")
def test_points_all_redis_variables_of_the_command_to_its_server(tmp_path):
    stale = {"REDIS_HOST": "other", "REDIS_PORT": "1", "REDIS_TLS_URL": "rediss://other"}
    (tmp_path / ".env.test").write_text(
        "CACHE_REDIS_URL=redis://other/2\nREDISCLOUD_URL=${UNSET}\nREDIS_REST_URL=https://other\n"
        "QUEUE_URL=rediss://other\nJOBS_REDIS_HOST=other\nJOBS_REDIS_PORT=1\n"
    )
    args = ("up", "--ephemeral", "--server", "embedded", "--", "env", "-0")
    result = sturdis(*args, env=os.environ | stale, cwd=tmp_path)
    pairs = (line.partition("=") for line in result.stdout.split("\0"))
    variables = {
        name: value for name, _equals, value in pairs if "REDIS" in name or name == "QUEUE_URL"
    }
    url = variables["REDIS_URL"]
    host, port = url.removeprefix("redis://").split(":")
    settings = {"HOST": host, "PORT": port, "USER": "", "USERNAME": "", "PASSWORD": "", "DB": "0"}
    assert variables == {
        **{
            f"{prefix}REDIS_{name}": settings[name]
            for name in settings
            for prefix in ("", "QUEUE_BULL_")
        },
        **dict.fromkeys(("REDIS_URL", "REDIS_TLS_URL", "REDISCLOUD_URL", "QUEUE_URL"), url),
        "JOBS_REDIS_HOST": host,
        "JOBS_REDIS_PORT": port,
        **dict.fromkeys(("REDIS_TLS", "REDIS_SENTINELS", "REDIS_MASTER_NAME"), ""),
        "CACHE_REDIS_URL": f"{url}/2",
        "QUEUE_BULL_REDIS_TLS": "false",
        "QUEUE_BULL_REDIS_CLUSTER_NODES": "",
    }
    assert "warning" not in result.stderr
