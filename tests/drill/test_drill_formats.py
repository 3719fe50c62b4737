"""The files of a run have a format version; a newer one is refused, and left as it is."""

import json
import shutil
from pathlib import Path

import pytest

from sturdis.drill import journal, run, store, undo
from sturdis.drill.load.log import EVENT_LOG_SUFFIX
from sturdis.errors import FormatError
from tests.support.drill_runs import EARLIER, drill, list_runs
from tests.support.running import error_code

REPORTED = (store.RESULT_FILENAME, store.SCAN_FILENAME, f"*{EVENT_LOG_SUFFIX}")
NEWER = b'{"format": 2, "shape": "unknown"}\n'


def stored_run(name: str) -> Path:
    """Return a copy of a run without versions in the state folder."""
    return shutil.copytree(EARLIER / "run", store.get_runs_dir() / f"2020{name}Z-power-cut-1")


def read_json_objects(path: Path) -> list[dict]:
    text = path.read_text()
    return [*map(json.loads, text.splitlines() if path.suffix == ".jsonl" else [text])]


def read_files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_every_record_of_a_run_has_version_1():
    result = drill("run", "kill-9", "--rounds", "1", "--server", "embedded", "--seed", "1")
    assert result.returncode == 0, result.stdout + result.stderr
    (folder,) = list_runs()
    for pattern in (*REPORTED, journal.JOURNAL_FILENAME):
        records = [record for path in folder.glob(pattern) for record in read_json_objects(path)]
        assert {record.get("format") for record in records} == {1}, pattern
    assert run.report_drill().account


@pytest.mark.parametrize("pattern", REPORTED)
def test_newer_run_is_rejected_and_the_others_are_still_reported(pattern):
    older = stored_run("01")
    newer = stored_run("02")
    path = next(newer.glob(pattern))
    path.write_bytes(NEWER)
    with pytest.raises(FormatError) as exc_info:
        run.report_drill()
    assert str(path) in exc_info.value.what
    assert exc_info.value.do.endswith(f"sturdis drill report {older.name}")
    assert run.report_drill(older.name).account


def test_newer_run_is_never_pruned():
    newer = [stored_run(f"0{number}") for number in range(4)]
    for folder, pattern in zip(newer, REPORTED, strict=False):
        next(folder.glob(pattern)).write_bytes(NEWER)
    (newer[-1] / journal.JOURNAL_FILENAME).write_bytes(NEWER)
    readable = stored_run("10")
    before = [*map(read_files, newer)]
    for seed in range(store.MAX_STORED_RUNS):
        store.create_run_dir("kill-9", seed)
    assert not readable.exists()
    assert [*map(read_files, newer)] == before


def test_newer_journal_is_not_modified_and_the_others_are_undone(tmp_path):
    paths = [tmp_path / name for name in "abc"]
    folders = [store.create_run_dir("left", seed) for seed in range(3)]
    for folder, path, tail in zip(folders, paths, (NEWER + b'{"torn', NEWER, b""), strict=True):
        path.mkdir()
        noted = undo.encode(undo.StepRecorded(1, undo.RemoveFolder(str(path))))
        (folder / journal.JOURNAL_FILENAME).write_bytes(noted + tail)
    before = [*map(read_files, folders[:2])]

    result = drill("undo")
    assert error_code(result) == "format.newer"
    assert all(str(folder) in result.stderr for folder in folders[:2])
    assert [path.exists() for path in paths] == [True, True, False]
    assert error_code(drill("run", "kill-9")) == "format.newer"
    assert [*map(read_files, folders[:2])] == before
