"""What container `redis` does before its server starts: the guard of sturdis.aof, in a shell."""

import functools
import os
import uuid
from contextlib import closing
from pathlib import Path

import pytest

from sturdis.errors import DataError
from sturdis.local import aof_guard, binaries
from sturdis.local.data_folder import DataFolder
from sturdis.render import pod_scripts
from sturdis.render.pod_scripts import ScriptPaths
from tests.support import shells, start_corpus, started
from tests.support.running import SERVERS
from tests.support.shells import IMAGES, SHELLS, Shell
from tests.support.start_corpus import DIFFERENT, FOLDERS, INCREMENTS, Case
from tests.support.start_script import code, contents, run, write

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


def code_of_core(server: str, data: Path) -> str:
    """Give the code of the refusal of sturdis.aof; empty: the server may start."""
    lock = os.open(os.devnull, os.O_RDONLY)
    with closing(DataFolder(data, lock)) as folder:
        try:
            aof_guard.make_safe(folder, inspected(server))
        except DataError as error:
            return error.code
    return ""


def carried_out(case: Case, shell: Shell, data: Path) -> None:
    """Run the script on a folder, and once more where it changed something."""
    write(data, case.files)
    answer = run(shell, data)
    expected = case.files if case.after is None else case.after
    assert (code(answer), contents(data)) == (case.code, expected)
    assert ("mended: " in answer.stdout) == (expected != case.files)
    if expected != case.files:
        again = run(shell, data)
        assert (code(again), contents(data)) == ("", expected)
        assert "mended" not in again.stdout


@pytest.mark.tier("embedded")
@pytest.mark.parametrize("case", [*INCREMENTS, *FOLDERS], ids=str)
def test_core_does_what_the_corpus_says(case, data):
    write(data, case.files)
    assert code_of_core(str(binaries.find_embedded()), data) == case.code
    assert contents(data) == (case.files if case.after is None else case.after)


@pytest.mark.in_turns
@every_image
@pytest.mark.parametrize("case", INCREMENTS, ids=str)
def test_the_script_does_with_a_file_what_core_does(case, shell, data):
    carried_out(case, shell, data)


@one_server
@every_shell
@pytest.mark.parametrize("case", FOLDERS, ids=str)
def test_the_script_does_with_a_folder_what_core_does(case, shell, data):
    carried_out(case, shell, data)


@every_image
@pytest.mark.parametrize(("case", "code_in_core"), DIFFERENT, ids=str)
def test_where_the_script_differs_from_core(case, code_in_core, server, shell, data):
    write(data, case.files)
    assert code_of_core(server, data) == code_in_core
    carried_out(case, shell, data)


@every_image
@pytest.mark.parametrize("head", FORMATS)
def test_a_base_is_read_by_those_servers_that_core_names(head, server, shell, data):
    write(data, start_corpus.folder() | {start_corpus.BASE: head + b"\xff" + bytes(8)})
    assert code(run(shell, data)) == code_of_core(server, data)


@every_image
@pytest.mark.parametrize("name", [start_corpus.BASE, start_corpus.OF_REDIS_6])
def test_an_unknown_type_in_the_base_is_not_called_damage(name, shell, data):
    base = start_corpus.WITH_TEXT[:-9] + b"\x28\x03new\x01\xff" + bytes(8)
    write(data, start_corpus.with_base(base, name))
    answer = run(shell, data)
    assert code(answer) == "data.newer_server"
    assert "written by a newer server" in answer.stderr


@one_server
@every_shell
def test_a_newer_snapshot_is_told_of_and_keeps_no_pod_from_starting(shell, data):
    write(data, start_corpus.folder() | {"dump.rdb": start_corpus.OF_2038})
    answer = run(shell, data)
    assert code(answer) == ""
    assert "dump.rdb is newer" in answer.stdout


@one_server
@pytest.mark.parametrize("shell_name", ["dash"], scope="module")
def test_a_base_full_of_uuids_does_not_hold_a_start_up(shell, data):
    """Their length is a dollar sign to who looks for commands: that took minutes."""
    names = (f"${uuid.UUID(int=number * 3**75 % 2**128)}" for number in range(120_000))
    write(data, start_corpus.folder() | {start_corpus.BASE: b"REDIS0011" + "".join(names).encode()})
    assert code(run(shell, data)) == ""


@one_server
@every_shell
def test_the_volume_of_one_of_several_servers_is_no_single_ones(shell, data):
    files = start_corpus.folder() | {"sentinel/sentinel.conf": b"port 26379\n"}
    write(data, files)
    answer = run(shell, data)
    assert code(answer) == "data.foreign"
    assert "topology: sentinel" in answer.stderr
    assert contents(data) == files


@one_server
@every_shell
def test_names_are_searched_once_in_a_pod(shell, data):
    script = data.with_name("start.sh")
    paths = ScriptPaths(str(data), "/missing/redis.conf", str(data.with_name("users.acl")))
    script.write_text(pod_scripts.start_script(started.WITH_PASSWORDS, paths))
    write(data, start_corpus.folder())
    assert code(shell.run(script, environ=started.PASSWORDS)) == ""
    write(data, start_corpus.folder(start_corpus.CONFIG))  # by whoever may write into a running pod
    assert code(shell.run(script, environ=started.PASSWORDS)) == ""
    data.with_name("users.acl.known").unlink()
    assert code(shell.run(script, environ=started.PASSWORDS)) == "data.corrupt"


@one_server
@every_shell
@pytest.mark.parametrize("name", ["cut", "appendonlydir/appendonly.aof.2.incr.aof"])
def test_nothing_is_written_through_a_link(name, shell, data):
    write(data, start_corpus.folder(start_corpus.WHOLE + start_corpus.SET[:-4]))
    outside = data.with_name("outside")
    outside.mkdir()
    (data / name).symlink_to(outside)
    assert code(run(shell, data)) == "data.foreign"
    assert not list(outside.iterdir())
