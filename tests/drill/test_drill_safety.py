"""A drill never reveals secrets, and undoes every step it can even if some fail."""

import pytest

from sturdis.drill import journal, store, undo
from sturdis.drill.undo import RemoveFolder, RunHookCommand
from tests.support.drill_runs import QUICK, drill, list_runs, write_scenario
from tests.support.running import error_code, run_local_server

SECRET = "geheim123"


@pytest.mark.tier("embedded")
def test_password_is_never_stored_or_printed(tmp_path):
    (tmp_path / "password").write_text(SECRET)
    options = ("--drills", "--password-file", str(tmp_path / "password"))
    with run_local_server("--ephemeral", "--server", "embedded", *options) as up:
        typed = up.url.replace("redis://", f"redis://default:{SECRET}@")
        quick = write_scenario(tmp_path, QUICK)
        result = drill("run", quick, typed, "--seed", "1")
    assert result.returncode == 0, result.stdout + result.stderr
    assert f"Server: {up.url.replace('//', '//default@')} (from the command line)" in result.stderr
    (folder,) = list_runs()
    page = tmp_path / "report.html"
    results = [
        result,
        drill("report"),
        drill("report", "--json"),
        drill("report", "--html", str(page)),
    ]
    assert f"--target {up.url.replace('//', '//default@')} " in results[1].stdout
    assert (
        SECRET
        not in "".join(process.stdout + process.stderr for process in results) + page.read_text()
    )
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert folder / store.RESULT_FILENAME in files
    for path in files:
        assert SECRET.encode() not in path.read_bytes(), path
        assert path.stat().st_mode & 0o077 == 0, path


def test_failed_undo_does_not_block_other_undos(tmp_path):
    paths = [tmp_path / name for name in "ab"]
    steps: list[undo.UndoStep] = [
        RemoveFolder(str(paths[0])),
        RunHookCommand(("false",)),
        RemoveFolder(str(paths[1])),
    ]
    lefts = [store.create_run_dir("left", seed) for seed in range(4)]
    for folder, step in zip(lefts, steps, strict=False):
        (folder / journal.JOURNAL_FILENAME).write_bytes(undo.encode(undo.StepRecorded(1, step)))
    (lefts[3] / journal.JOURNAL_FILENAME).write_bytes(b"garbage\n")
    for folder in paths:
        folder.mkdir()
    result = drill("undo")
    assert error_code(result) == "drill.not_undone"
    assert result.stdout.count("  - remove folder ") == len(paths)
    assert "line 1 of the undo journal" in result.stderr
    assert not any(folder.exists() for folder in paths)
    assert journal.find_abandoned_runs(store.get_runs_dir()) == (lefts[1], lefts[3])
