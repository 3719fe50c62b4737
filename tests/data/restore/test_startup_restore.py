"""`up --archive` does not start empty if only the append-only files are gone."""

import re
import shlex
import shutil
import subprocess

import pytest

from tests.support.running import error_code, run_local_server, sturdis

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


def delete_files(folder):
    for path in folder.iterdir():
        path.unlink()


@pytest.mark.parametrize("delete", [delete_files, shutil.rmtree])
def test_advice_restores_the_backup_if_the_append_only_files_are_gone(delete, tmp_path):
    data = tmp_path / "data"
    arguments = ("--data", str(data), "--archive", str(tmp_path / "archive"))
    with run_local_server(*arguments) as up:
        up.next_event("archive-following")
        up.cli("set", "greeting", "hello")
    delete(data / "appendonlydir")

    refused = sturdis("up", "--port", "0", "--metrics-port", "0", *arguments, "--", "true")
    assert error_code(refused) == "data.not_empty"
    (advice,) = re.findall(r"(?m)^ +(mv .*)", refused.stderr)
    subprocess.run(shlex.split(advice), check=True)

    with run_local_server(*arguments) as up:
        assert up.cli("get", "greeting") == "hello"
