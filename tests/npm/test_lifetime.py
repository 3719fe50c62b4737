"""Tests that Sturdis exits with its parent unless it runs in the background."""

import json
import os
import pty
import shlex
import shutil
import subprocess

import pytest

from tests.support.npm_project import NONE_LEFT, STURDIS

pytestmark = [pytest.mark.tier("node"), pytest.mark.tier("sandbox")]

UP = "sturdis up --data ~/data"
READY = "until grep -rqs 'Ready to accept' ~/data; do sleep 0.1; done"
STOPPED = f"{NONE_LEFT}; grep -rh 'bye bye' ~/data"
"""A server that was killed does not say goodbye."""

SERVES = f"sleep 1; {STURDIS} cli redis://127.0.0.1:6379 ping"
"""That nothing happens is no event: this waits for several of the launcher's polls."""


def npm_test(script):
    """Return a command that runs `npm test` in a project with this script."""
    package = shlex.quote(json.dumps({"scripts": {"test": script}}))
    return f"npm test --prefix $(mkdir -p ~/app; echo {package} > ~/app/package.json; echo ~/app)"


def run(project, script):
    return project.run(f"PATH=$PATH:/project/node_modules/.bin; {script}").stdout


@pytest.mark.parametrize(
    ("kill", "status"), [("-INT -$!", "0"), ("-TERM $!", "0"), ("-KILL $!", "137")]
)
def test_signal_leaves_no_server(project, kill, status):
    script = (
        f"set -m; {STURDIS} up --ephemeral > /tmp/log 2>&1 & "
        "until grep -qs PONG /tmp/log; do sleep 0.1; done; "
        f"kill {kill}; wait $!; echo status $?; {NONE_LEFT}"
    )
    output = project.run(script).stdout
    assert f"status {status}\n" in output
    assert output.endswith("none left\n")


def test_protect_backs_up_and_exits_on_sigterm(project):
    script = (
        f"{STURDIS} up --ephemeral --port 6379 > /tmp/log 2>&1 & server=$!; "
        "until grep -qs PONG /tmp/log; do sleep 0.1; done; set -m; "
        "REDIS_URL=redis://127.0.0.1:6379 STURDIS_BACKUP=/tmp/backup STURDIS_EXPORTS=true "
        f"{STURDIS} protect > /tmp/protect 2>&1 & "
        "until grep -qs 'restore test passed' /tmp/protect; do sleep 0.1; done; "
        f"kill -TERM -$!; wait $!; echo status $?; kill $server; wait; {NONE_LEFT}"
    )
    output = project.run(script).stdout
    assert "status 0\n" in output
    assert output.endswith("none left\n")


def test_ctrl_c_at_a_terminal_stops_the_server_once(project):
    ours, theirs = pty.openpty()
    script = f"trap : INT; {STURDIS} up --ephemeral; echo status $?; {NONE_LEFT}"
    # setsid makes the terminal that of a session inside the root, which so gets its Ctrl-C.
    command = project.command('busybox setsid -c bash -c "$INSIDE"', "--setenv", "INSIDE", script)
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs):
        os.close(theirs)
        with os.fdopen(ours, "r+b", buffering=0) as terminal:
            assert any(b"PONG" in line for line in terminal)
            terminal.write(b"\x03")
            assert b"status 0" in next(line for line in terminal if b"status " in line)
            assert b"none left" in terminal.readline()


@pytest.mark.parametrize(
    ("command", "kill"),
    [
        pytest.param(f"npx {UP}", "-TERM $!", id="npx"),
        pytest.param(f"npx {UP}", "-TERM -$!", id="group"),
        pytest.param(npm_test(f"{UP} -- sleep 600 && true"), "-KILL $!", id="npm-test"),
        pytest.param(npm_test(f"cd /project && npx {UP} 2>&1; true"), "-KILL $!", id="nested"),
    ],
)
def test_server_stops_cleanly_when_npm_is_killed(project, command, kill):
    output = run(project, f"set -m; {command} > ~/log 2>&1 & {READY}; kill {kill}; {STOPPED}")
    assert output.endswith("bye bye...\n"), output


def test_script_can_leave_the_server_in_the_background(project):
    command = npm_test(f"{UP} > ~/log 2>&1 & {READY}")
    assert run(project, f"{command}; {SERVES}").endswith("PONG\n")


def run_in_terminal(project, typed, then):
    """Type a line into a shell, close its terminal once the server is ready, and run a script."""
    ours, theirs = pty.openpty()
    script = f"busybox setsid -c bash --norc -i <&0 >&0 2>&0 & {READY}; echo ready; wait; {then}"
    command = project.command(script, "--ro-bind", shutil.which("nohup"), "/bin/nohup")
    with subprocess.Popen(command, stdin=theirs, stdout=subprocess.PIPE, text=True) as root:
        os.close(theirs)
        with os.fdopen(ours, "wb", buffering=0) as terminal:
            terminal.write(f"{typed}\n".encode())
            assert root.stdout.readline() == "ready\n"
        return root.stdout.read()


def test_closed_terminal_stops_the_server_cleanly(project):
    output = run_in_terminal(project, f"npx {UP}", STOPPED)
    assert output.endswith("bye bye...\n"), output


@pytest.mark.parametrize(
    "typed",
    [
        pytest.param(f"nohup npx {UP} > ~/log &", id="nohup"),
        pytest.param(f"npx {UP} >> ~/log 2>&1 &", id="job"),
        pytest.param(f"(npx {UP} >> ~/log 2>&1 &)", id="orphan"),
    ],
)
def test_background_server_outlives_the_terminal(project, typed):
    assert run_in_terminal(project, typed, SERVES).endswith("PONG\n")
