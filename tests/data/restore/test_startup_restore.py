"""`up --archive` restores the backup if only the append-only files are gone."""

import shutil

import pytest

from tests.support.running import run_local_server

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.slow]


def delete_files(folder):
    for path in folder.iterdir():
        path.unlink()


@pytest.mark.parametrize("delete", [delete_files, shutil.rmtree])
def test_up_restores_the_backup_if_the_append_only_files_are_gone(delete, tmp_path):
    data = tmp_path / "data"
    arguments = ("--data", str(data), "--archive", str(tmp_path / "archive"))
    with run_local_server(*arguments) as up:
        up.next_event("archive-following")
        up.cli("set", "greeting", "hello")
    delete(data / "appendonlydir")
    with run_local_server(*arguments) as up:
        assert up.cli("get", "greeting") == "hello"
