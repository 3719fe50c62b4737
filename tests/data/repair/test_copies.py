"""The backup that precedes a repair."""

import pytest

from sturdis.data.repair import copies

pytestmark = pytest.mark.pure


def test_backup_includes_files_whose_names_start_with_its_own(tmp_path):
    (tmp_path / "dump.rdb").write_text("data")
    copies.create_backup(tmp_path, tmp_path / "dump", lambda _progress: None, lambda: None)
    assert (tmp_path / "dump" / "dump.rdb").read_text() == "data"


def test_backup_of_the_parent_directory_is_placed_next_to_it(tmp_path):
    parts = tmp_path / "data" / "appendonlydir"
    parts.mkdir(parents=True)
    assert copies.choose_backup_path(parts / "..").parent == tmp_path.resolve()
