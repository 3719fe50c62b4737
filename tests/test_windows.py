"""The commands for remote servers work without POSIX; the others say what they need.

With STURDIS_WINDOWS_PYTHON, such as `wine …/python/python.exe` of the npm package, the same tests
run on that Python instead of the stand-in.
"""

import asyncio
import json
import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from bullmq import Queue

from sturdis.cli.main import POSIX_ONLY_COMMANDS, SUBCOMMANDS
from sturdis.model.commands import powershell_command
from tests import tiers
from tests.support.running import sturdis
from tests.support.servers import start_server

STAND_IN = (sys.executable, "-P", str(Path(__file__).parent / "support/without_posix.py"))
PYTHON = shlex.split(os.environ.get("STURDIS_WINDOWS_PYTHON", ""))
COMMAND = (*PYTHON, "-m", "sturdis") if PYTHON else STAND_IN
QUEUE = "письма"


def run_on_windows(folder, *args, status=(0,)):
    result = subprocess.run(
        [*COMMAND, *args],
        cwd=folder,
        input="",
        capture_output=True,
        encoding="utf-8",
        env=os.environ | {"PYTHONIOENCODING": "cp1252", "KUBECONFIG": "missing"},
        check=False,
    )
    assert result.returncode in status, result.stdout + result.stderr
    return result.stdout


@pytest.fixture
def server(tmp_path):
    tiers.need("embedded")

    async def add(port):
        queue = Queue(QUEUE, {"connection": {"host": "127.0.0.1", "port": port}})
        for number in range(3):
            await queue.add("send", {"text": f"line\n{number}"})
        await queue.close()

    with start_server(tmp_path / "data", "--appendonly", "yes") as started:
        asyncio.run(add(started.port))
        yield started


def url(server):
    return f"redis://127.0.0.1:{server.port}"


@pytest.mark.slow
def test_verify_works_without_posix_modules(server, tmp_path):
    run_on_windows(tmp_path, "verify", url(server), "--junit", "report.xml", status=(0, 1))
    assert "<testcase" in (tmp_path / "report.xml").read_text()
    assert "workers.none" in run_on_windows(tmp_path, "doctor", url(server), "--json", status=(1,))
    assert str(server.port) in run_on_windows(tmp_path, "connect", url(server))
    assert QUEUE in run_on_windows(tmp_path, "probe", url(server), QUEUE, "--json", status=(0, 1))
    assert run_on_windows(tmp_path, "cli", url(server), "LLEN", f"bull:{QUEUE}:wait").strip() == "3"


@pytest.mark.slow
def test_restores_from_undo_file_and_export(server, tmp_path):
    def queues(task, *args):
        run_on_windows(tmp_path, "queues", task, "--target", url(server), *args)
        return server.call("LLEN", f"bull:{QUEUE}:wait")

    assert queues("remove", QUEUE, "2", "--yes") == 2
    (undo,) = tmp_path.glob("*.jsonl")
    assert queues("restore", undo.name, "--yes") == 3
    queues("export", "--output", "all.jsonl")
    assert not list(tmp_path.glob("*.partial"))
    server.call("FLUSHALL")
    assert queues("restore", "all.jsonl", "--no-pause", "--yes") == 3


@pytest.mark.slow
def test_only_one_watcher_can_lock_state(server, tmp_path):
    args = ("watch", url(server), "--every", "1s", "--state", "state", "--json")
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([*COMMAND, *args], cwd=tmp_path, **pipes) as first:
        try:
            assert any(b"workers.none" in line for line in first.stdout)
            report = json.loads(run_on_windows(tmp_path, *args, status=range(1, 64)))
        finally:
            first.terminate()
    assert report["error"]["code"] == "data.locked"


@pytest.mark.slow
def test_rendered_files_match_linux(tmp_path):
    (tmp_path / "sturdis.yaml").write_bytes(b"name: jobs\r\n")
    args = ("render", "--helm", "-o", "chart")
    run_on_windows(tmp_path, *args)
    assert sturdis(*args, "--check", cwd=tmp_path).returncode == 0


@pytest.mark.slow
def test_other_commands_load_or_report_missing_requirement(tmp_path):
    used = ("apply", "cli", "connect", "doctor", "probe", "queues", "render", "verify", "watch")
    for verb in SUBCOMMANDS.keys() - {*POSIX_ONLY_COMMANDS, *used}:
        assert "Usage:" in run_on_windows(tmp_path, verb, "--help")
    error = json.loads(run_on_windows(tmp_path, "up", "--json", status=(17,)))["error"]
    assert error["code"] == "machine.unsupported"
    assert "WSL" in error["do"]
    assert "cluster.none" in run_on_windows(tmp_path, "apply", "--json", status=range(1, 64))


@pytest.mark.pure
@pytest.mark.parametrize(
    ("word", "written"),
    [
        (r"C:\jobs\all.jsonl", r"C:\jobs\all.jsonl"),
        ("redis://app@host:6379/1", "redis://app@host:6379/1"),
        ("it's", "'it''s'"),
        ("it\u2019s", "'it\u2019\u2019s'"),
        ("$(reboot)", "'$(reboot)'"),
        ("{a},@b", "'{a},@b'"),
        ("--", "'--'"),
        ("1kb", "'1kb'"),
        ("$a\n", '"`$a$([char]0x000a)"'),
    ],
)
def test_word_is_quoted_for_powershell(word, written):
    assert powershell_command("sturdis", word) == f"sturdis {written}"
