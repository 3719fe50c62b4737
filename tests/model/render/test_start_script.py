"""Tests that the start script checks the AOF the same way as the Python code."""

import functools
import os
import uuid
from contextlib import closing
from pathlib import Path

import pytest

from sturdis.access.local import aof_guard, binaries
from sturdis.access.local.data_folder import DataFolder
from sturdis.errors import DataError
from sturdis.model.render import pod_scripts
from sturdis.model.render.pod_scripts import ScriptPaths
from tests.support import shells, start_corpus, started
from tests.support.running import SERVERS
from tests.support.shells import IMAGES, SHELLS, Shell
from tests.support.start_corpus import DIFFERENT, FOLDERS, INCREMENTS, Case
from tests.support.start_script import get_error_code, read_files, run, write

every_shell = pytest.mark.parametrize("shell_name", SHELLS, scope="module")
every_image = pytest.mark.parametrize(("server", "shell_name"), IMAGES, scope="module")
one_server = pytest.mark.parametrize("server", SERVERS[-1:], scope="module")

FORMATS = (b"REDIS0009", b"REDIS0010", b"REDIS0011", b"REDIS0012", b"REDIS0013", b"VALKEY080",
    b"VALKEY081", b"REDIS9999")  # fmt: skip


inspected = functools.cache(binaries.inspect)


@pytest.fixture(scope="module")
def shell(server, shell_name, tmp_path_factory):
    return shells.shell(shell_name, server, tmp_path_factory.mktemp("image"))


@pytest.fixture
def data(tmp_path):
    folder = tmp_path / "data"
    folder.mkdir()
    return folder


def run_python_guard(server: str, data: Path) -> str:
    """Return the Python AOF guard's error code, or "" if the server may start."""
    lock = os.open(os.devnull, os.O_RDONLY)
    with closing(DataFolder(data, lock)) as folder:
        try:
            aof_guard.check_and_repair(folder, inspected(server))
        except DataError as error:
            return error.code
    return ""


def check_case(case: Case, shell: Shell, data: Path) -> None:
    """Run the script on a folder, and once more where it changed something."""
    write(data, case.files)
    result = run(shell, data)
    expected = case.files if case.after is None else case.after
    assert get_error_code(result) == case.code
    assert read_files(data) == expected
    assert ("mended: " in result.stdout) == (expected != case.files)
    if expected != case.files:
        second_result = run(shell, data)
        assert get_error_code(second_result) == ""
        assert read_files(data) == expected
        assert "mended" not in second_result.stdout


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("case", [*INCREMENTS, *FOLDERS], ids=str)
def test_python_startup_check_matches_the_corpus(case, data):
    write(data, case.files)
    assert run_python_guard(str(binaries.find_embedded()), data) == case.code
    assert read_files(data) == (case.files if case.after is None else case.after)


@pytest.mark.slow
@pytest.mark.in_turns
@every_image
@pytest.mark.parametrize("case", INCREMENTS, ids=str)
def test_script_matches_python_on_files(case, shell, data):
    check_case(case, shell, data)


@pytest.mark.slow
@one_server
@every_shell
@pytest.mark.parametrize("case", FOLDERS, ids=str)
def test_script_matches_python_on_directories(case, shell, data):
    check_case(case, shell, data)


@pytest.mark.slow
@every_image
@pytest.mark.parametrize(("case", "code_in_core"), DIFFERENT, ids=str)
def test_known_differences_between_script_and_python(case, code_in_core, server, shell, data):
    write(data, case.files)
    assert run_python_guard(server, data) == code_in_core
    check_case(case, shell, data)


@pytest.mark.slow
@every_image
@pytest.mark.parametrize("head", FORMATS)
def test_script_matches_python_on_base_compatibility(head, server, shell, data):
    write(data, start_corpus.make_files() | {start_corpus.BASE: head + b"\xff" + bytes(8)})
    assert get_error_code(run(shell, data)) == run_python_guard(server, data)


@pytest.mark.slow
@every_image
@pytest.mark.parametrize("name", [start_corpus.BASE, start_corpus.REDIS_6_BASE])
def test_unknown_type_in_the_base_is_not_reported_as_damage(name, shell, data):
    base = start_corpus.WITH_TEXT[:-9] + b"\x28\x03new\x01\xff" + bytes(8)
    write(data, start_corpus.with_base(base, name))
    result = run(shell, data)
    assert get_error_code(result) == "data.newer_server"
    assert "written by a newer server" in result.stderr


@one_server
@every_shell
def test_newer_snapshot_warns_without_blocking_the_start(shell, data):
    write(data, start_corpus.make_files() | {"dump.rdb": start_corpus.RDB_FROM_2038})
    result = run(shell, data)
    assert get_error_code(result) == ""
    assert "dump.rdb is newer" in result.stdout


@pytest.mark.slow
@one_server
@pytest.mark.parametrize("shell_name", ["dash"], scope="module")
def test_base_full_of_uuids_does_not_slow_the_start(shell, data):
    """A UUID's length byte (36) is `$`, which the scan could mistake for a command."""
    names = (f"${uuid.UUID(int=number * 3**75 % 2**128)}" for number in range(120_000))
    write(
        data,
        start_corpus.make_files() | {start_corpus.BASE: b"REDIS0011" + "".join(names).encode()},
    )
    assert get_error_code(run(shell, data)) == ""


@one_server
@every_shell
def test_single_server_rejects_a_sentinel_members_volume(shell, data):
    files = start_corpus.make_files() | {"sentinel/sentinel.conf": b"port 26379\n"}
    write(data, files)
    result = run(shell, data)
    assert get_error_code(result) == "data.foreign"
    assert "topology: sentinel" in result.stderr
    assert read_files(data) == files


@pytest.mark.slow
@one_server
@every_shell
def test_command_names_are_scanned_once_per_pod(shell, data):
    script = data.with_name("start.sh")
    paths = ScriptPaths(str(data), "/missing/redis.conf", str(data.with_name("users.acl")))
    script.write_text(pod_scripts.render_start_script(started.WITH_PASSWORDS, paths))
    write(data, start_corpus.make_files())
    assert get_error_code(shell.run(script, environ=started.PASSWORDS)) == ""
    write(
        data, start_corpus.make_files(start_corpus.CONFIG)
    )  # by whoever may write into a running pod
    assert get_error_code(shell.run(script, environ=started.PASSWORDS)) == ""
    data.with_name("users.acl.known").unlink()
    assert get_error_code(shell.run(script, environ=started.PASSWORDS)) == "data.corrupt"


@one_server
@every_shell
@pytest.mark.parametrize("name", ["cut", "appendonlydir/appendonly.aof.2.incr.aof"])
def test_nothing_is_written_through_a_link(name, shell, data):
    write(data, start_corpus.make_files(start_corpus.WHOLE + start_corpus.SET[:-4]))
    outside = data.with_name("outside")
    outside.mkdir()
    (data / name).symlink_to(outside)
    assert get_error_code(run(shell, data)) == "data.foreign"
    assert not list(outside.iterdir())
