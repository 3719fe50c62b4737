"""What `repair` does where a server refuses the result, and where files change meanwhile."""

import subprocess
import sys
from pathlib import Path

import pytest

from sturdis.access.local import binaries
from sturdis.data.repair import run, units
from sturdis.data.shared import scratch_server
from sturdis.errors import DataError
from tests import matrix
from tests.data.repair.mails import SELECT, complete
from tests.support import damaged
from tests.support.append_only import command
from tests.support.damaged import HEAD, INCREMENT, LOST, REST
from tests.support.running import SERVERS, error_code, sturdis
from tests.support.servers import start_server

EMBEDDED = matrix.ROWS[3].server
OF_A_MODULE = command(b"JSON.SET", b"doc", b"{}")


def write_module_folder(path: Path, server: str) -> Path:
    """Make a damaged folder that holds a command which `server` does not know."""
    return damaged.make_data_dir(
        path, server, HEAD + OF_A_MODULE + damaged.corrupt_bytes(LOST, 20) + REST
    )


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_unknown_command_is_kept_but_untested(server, tmp_path):
    data = write_module_folder(tmp_path / "data", server)
    before = damaged.read_files(tmp_path)
    result = sturdis("repair", str(data), "--yes", "--server", server)
    assert result.returncode == 11
    assert error_code(result) == "data.not_proven"
    assert "command 'JSON.SET'" in result.stderr.partition("Reason: ")[2]
    assert damaged.read_files(tmp_path) == before


def write_server_wrapper(path: Path, options: str = "", before: str = "") -> Path:
    """Make a server that is the embedded one with `options`; a shell does something `before`."""
    path.write_text(
        f'#!/bin/sh\n[ "$1" = --version ] && exec "{EMBEDDED}" --version\n{before}\n'
        f'exec "{EMBEDDED}" "$@" {options}\n'
    )
    path.chmod(0o700)
    return path


AFTER_ONE_MORE_WRITE = f"last=$(grep -ls {scratch_server.TEST_KEY} appendonlydir/*.incr.aof) && "


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize(
    ("options", "before", "why"),
    [
        ("", AFTER_ONE_MORE_WRITE + "{ echo no; exit 1; }", "no"),
        ("", AFTER_ONE_MORE_WRITE + ': > "$last"', "differs after a test write"),
        (
            "--rename-command LREM '' --rename-command TOUCH LREM",
            "",
            "a job is still in two states: bull:mails:",
        ),
    ],
)
def test_verification_fails_if_the_server_loads_different_data(tmp_path, options, before, why):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    server = write_server_wrapper(tmp_path / "server", options, before)
    all_before = damaged.read_files(tmp_path)
    with pytest.raises(DataError) as exc_info:
        damaged.repair(data, str(server))
    assert exc_info.value.code == "data.not_proven"
    assert why in exc_info.value.why
    assert damaged.read_files(tmp_path) == all_before


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_reports_a_job_in_two_states_that_it_cannot_correct(tmp_path):
    data = damaged.make_data_dir(tmp_path / "data", EMBEDDED, HEAD + complete(1))
    options = "--rename-command LREM '' --rename-command TOUCH LREM"
    server = str(write_server_wrapper(tmp_path / "server", options))
    result = sturdis("repair", str(data), "--yes", "--server", server)
    assert "a job is in two states: bull:mails:1" in result.stdout
    assert damaged.run_repair_json(data, "--server", server)["signs"]


@pytest.mark.tier("embedded")
def test_command_of_a_module_is_kept_by_a_server_that_has_it(tmp_path):
    data = write_module_folder(tmp_path / "data", EMBEDDED)
    knowing = write_server_wrapper(tmp_path / "server", "--rename-command GETSET JSON.SET")
    assert damaged.repair(data, str(knowing)).is_applied
    assert OF_A_MODULE in b"".join(damaged.read_files(data).values())
    with start_server(data, "--appendonly", "yes", server=str(knowing)) as life:
        assert life.call("GET", "doc") == b"{}"


@pytest.mark.parametrize("server", SERVERS)
def test_queries_server_for_supported_commands(server):
    with scratch_server.TemporaryWorkspace(binaries.inspect(server)) as scratch:
        commands = scratch.read_command_arities()
    assert commands[b"HSET"] == -4
    assert b"GET" not in commands
    assert not commands.keys() - units.KNOWN_COMMANDS.keys(), "the table lacks what the matrix has"


@pytest.mark.tier("embedded")
def test_directory_that_changes_between_plan_and_repair_is_not_modified(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)

    def confirm(_plan: object) -> bool:
        with (data / INCREMENT).open("ab") as file:
            file.write(b"*1")
        return True

    with pytest.raises(DataError) as exc_info:
        run.repair(data, agree=confirm, server=EMBEDDED)
    assert exc_info.value.code == "data.changed"
    require_only(data)


@pytest.mark.tier("embedded")
def test_directory_that_changes_while_it_is_copied_is_not_modified(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    seen: list[bytes] = []

    def tell(step: object) -> None:
        if getattr(step, "doing", "") == "copying" and not seen:
            with (data / INCREMENT).open("ab") as file:
                file.write(b"*1")
            seen.append((data / INCREMENT).read_bytes())

    with pytest.raises(DataError) as exc_info:
        run.repair(data, agree=lambda _plan: True, server=EMBEDDED, on_progress=tell)
    assert exc_info.value.code == "data.changed"
    require_only(data)
    assert (data / INCREMENT).read_bytes() == seen[0]


@pytest.mark.tier("embedded")
def test_drops_corrected_command_that_the_server_rejects(tmp_path):
    """Cut behind a field's name, an HSET looks like one whose number of arguments is wrong."""
    cut = command(b"HSET", b"user", b"name", b"Ada", b"city", b"Turin").removesuffix(
        b"$5\r\nTurin\r\n"
    )
    ends = [command(b"SET", name, b"1") for name in (b"first", b"last")]
    data = damaged.make_data_dir(tmp_path / "data", EMBEDDED, SELECT + ends[0] + cut + ends[1])
    repaired = damaged.repair(data, EMBEDDED)
    assert repaired.is_applied
    assert repaired.plan.refused == ()
    with start_server(data, "--appendonly", "yes", server=EMBEDDED) as life:
        assert life.call("EXISTS", "first", "user", "last") == 2


SPOILED = """
import os, sys
from pathlib import Path
from sturdis.data.repair import run

data = Path(sys.argv[1])

def spoil(_frame, event, called):
    if event == "c_return" and called is os.fsync:
        for copy in data.parent.glob("*.partial/" + sys.argv[3]):
            os.truncate(copy, 5)

sys.setprofile(spoil)
run.repair(data, agree=lambda _plan: True, server=sys.argv[2])
"""


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_backup_mismatch_aborts_the_repair(tmp_path):
    data = damaged.make_damaged_dir(tmp_path / "data", EMBEDDED)
    before = damaged.read_files(data)
    args = [sys.executable, "-c", SPOILED, str(data), EMBEDDED, INCREMENT]
    result = subprocess.run(args, capture_output=True, text=True, check=False)
    assert "does not match the original file" in result.stderr
    require_only(data)
    assert before.items() <= damaged.read_files(data).items()


def require_only(data: Path) -> None:
    """Make sure that no copy is left, and that no repair has begun."""
    assert [path.name for path in data.parent.iterdir()] == ["data"]
    assert not (data / "repair.json").exists()
