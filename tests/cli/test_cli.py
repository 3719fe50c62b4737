import importlib.metadata
import json
import os
import pty
import subprocess

import pytest

from tests.support.running import STURDIS, error_code, run_local_server, sturdis
from tests.support.servers import start_server, wait_until
from tests.support.terminals import read_until_closed

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture(scope="module")
def up():
    with run_local_server("--ephemeral", "--server", "embedded") as up:
        yield up


def cli(up, *args: str, options: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
    return sturdis("cli", "--target", up.url, *options, *args)


def test_piped_output_contains_only_reply(up):
    assert cli(up, "set", "k", "v").stdout == "OK\n"
    assert cli(up, "get", "k").stdout == "v\n"
    assert cli(up, "rpush", "l", "a", "b").stdout == "2\n"
    assert cli(up, "lrange", "l", "0", "-1").stdout == "a\nb\n"
    assert cli(up, "get", "none").stdout == "\n"


@pytest.mark.slow
def test_terminal_output_matches_redis_cli(up):
    leader, follower = pty.openpty()
    command = [*STURDIS, "cli", "--target", up.url, "config", "get", "appendonly"]
    with subprocess.Popen(command, stdout=follower) as process:
        os.close(follower)
        output = read_until_closed(leader)
    assert process.returncode == 0
    assert output == b'1) "appendonly"\r\n2) "yes"\r\n'
    os.close(leader)


def test_prints_reply_as_json(up):
    cli(up, "rpush", "j", "a", "b")
    assert json.loads(cli(up, "lrange", "j", "0", "-1", options=("--json",)).stdout) == ["a", "b"]
    result = cli(up, "nonsense", options=("--json",))
    assert result.returncode == 1
    assert "unknown command" in json.loads(result.stdout)["error"]


def test_error_reply_is_printed_and_exits_1(up):
    cli(up, "set", "s", "x")
    result = cli(up, "lpush", "s", "y")
    assert result.returncode == 1
    assert result.stdout.split()[0] == "WRONGTYPE"
    assert cli(up, "nonsense").stdout.startswith("ERR unknown command")


def test_option_like_arguments_are_passed_to_redis(up):
    assert cli(up, "--", "echo", "--json").stdout == "--json\n"
    assert cli(up, "echo", "--json").stdout == "--json\n"
    assert cli(up, "echo", "--", "-n").stdout == "-n\n"
    assert cli(up, "echo", "-x").stdout == "-x\n"


@pytest.mark.slow
def test_bytes_pass_unchanged_both_ways(up):
    command = [*map(os.fsencode, STURDIS), b"cli", b"--target", up.url.encode()]
    subprocess.run([*command, b"set", b"raw", b"\xff\xfe"], check=True, stdout=subprocess.DEVNULL)
    result = subprocess.run([*command, b"get", b"raw"], check=True, stdout=subprocess.PIPE)
    assert result.stdout == b"\xff\xfe\n"


@pytest.mark.slow
def test_waits_for_a_blocking_command(up):
    with subprocess.Popen(
        [*STURDIS, "cli", "--target", up.url, "blpop", "later", "0"],
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        wait_until(lambda: "cmd=blpop" in cli(up, "client", "list").stdout, "the wait")
        cli(up, "rpush", "later", "x")
        assert process.communicate()[0] == "later\nx\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    "command",
    ["subscribe x", "MONITOR", "hello 3", "client reply off", "CLIENT Reply skip", "client reply"],
)
def test_rejects_commands_without_exactly_one_reply(up, command):
    for args in (command.split(), [command]):  # the client sends one word with a space as two
        result = cli(up, *args)
        assert result.returncode == 2
        assert error_code(result) == "usage"


def test_client_reply_on_is_allowed(up):
    assert cli(up, "client", "reply", "on").stdout == "OK\n"


def test_shutdown_counts_as_success(tmp_path):
    with start_server(tmp_path) as server:
        result = sturdis("cli", "--target", f"redis://127.0.0.1:{server.port}", "shutdown")
        assert result.returncode == 0
        assert result.stdout == ""
        assert result.stderr == ""
        assert server.process.wait() == 0


def test_database_is_chosen_by_the_address(up):
    assert sturdis("cli", "--target", f"{up.url}/5", "set", "five", "5").returncode == 0
    assert cli(up, "exists", "five").stdout == "0\n"
    result = sturdis("cli", "--target", f"{up.url}/999", "ping")
    assert result.returncode == 13
    assert "Traceback" not in result.stderr


@pytest.mark.slow
def test_closed_pipe_is_not_an_error(up):
    line = f"set -o pipefail; {' '.join(STURDIS)} cli --target {up.url} command | head -1"
    result = subprocess.run(["bash", "-c", line], capture_output=True, text=True, check=False)
    assert result.returncode == 0
    assert result.stderr == ""


@pytest.mark.tier("dev-full")
def test_reports_full_disk_on_stdout(up):
    line = f"{' '.join(STURDIS)} cli --target {up.url} ping > /dev/full"
    result = subprocess.run(["sh", "-c", line], capture_output=True, text=True, check=False)
    assert result.returncode == 15
    assert error_code(result) == "output.lost"


@pytest.mark.slow
@pytest.mark.parametrize("words", [("--help",), ("--version",), ("verify", "--help")])
@pytest.mark.tier("dev-full")
def test_reports_full_disk_when_printing_help(words):
    line = f"{' '.join(STURDIS)} {' '.join(words)} > /dev/full"
    result = subprocess.run(["sh", "-c", line], capture_output=True, text=True, check=False)
    assert result.returncode == 15
    assert error_code(result) == "output.lost"


@pytest.mark.tier("dev-full")
def test_full_disk_on_stderr_keeps_the_exit_status():
    line = f"{' '.join(STURDIS)} 2> /dev/full"
    result = subprocess.run(["sh", "-c", line], capture_output=True, check=False)
    assert result.returncode == 2
    assert result.stdout == b""


INTERRUPTED_WHILE_LOADING = """
import os, signal, sys

class Interrupting:
    def find_spec(name, *_rest):
        if name == "click":
            os.kill(os.getpid(), signal.SIGINT)

sys.meta_path.insert(0, Interrupting)
sys.argv = ["sturdis", "--help"]
from sturdis.__main__ import main
main()
"""


def test_interrupt_during_startup_is_quiet():
    command = [STURDIS[0], "-c", INTERRUPTED_WHILE_LOADING]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 130
    assert result.stdout == ""
    assert result.stderr == "Interrupted.\n"


def test_installed_command_and_python_m_share_an_entry_point():
    (command,) = importlib.metadata.entry_points(group="console_scripts", name="sturdis")
    assert command.value == "sturdis.__main__:main"


@pytest.mark.parametrize("words", [("verify", ""), ("cli", "--target", "", "ping")])
def test_empty_address_does_not_fall_back_to_local_server(up, words):
    result = sturdis(*words)
    assert result.returncode == 2
    assert error_code(result) == "usage.address"


@pytest.mark.slow
def test_ambiguous_local_server_suggests_command_with_address():
    ephemeral = ("--ephemeral", "--server", "embedded")
    with run_local_server(*ephemeral), run_local_server(*ephemeral):
        result = sturdis("cli", "ping")
        assert error_code(result) == "target.ambiguous"
        command = result.stderr.rpartition("\n    sturdis ")[2]
        assert sturdis(*command.split(), "ping").stdout == "PONG\n"
