"""`render` checks that the configured server can replace the one already rendered."""

import json
from pathlib import Path

import pytest

from tests.support.running import sturdis

SPEC = 'gitops: {repoURL: "ssh://git.local/app.git"}\nengine: {image: "IMAGE"}\n'
BASE = "apps/infrastructure/redis/base/statefulset.yaml"
NEVER = "base: redis 7.0.15 cannot read data written by redis 8.0.2"


@pytest.fixture
def words(tmp_path: Path) -> tuple[str, ...]:
    """Give what is typed for a spec that went back, on a tree of before."""
    spec, out = tmp_path / "sturdis.yaml", tmp_path / "out"
    given = ("render", "--spec", str(spec), "-o", str(out))
    spec.write_text(SPEC.replace("IMAGE", "redis:8.0.2"))
    assert sturdis(*given).returncode == 0
    spec.write_text(SPEC.replace("IMAGE", "redis:7.0.15"))
    return given


def base_of(words: tuple[str, ...]) -> str:
    return (Path(words[-1]) / BASE).read_text()


@pytest.mark.slow
def test_tree_is_unchanged_until_the_upgrade_is_confirmed(words):
    before = base_of(words)
    done = sturdis(*words)
    assert (done.returncode, base_of(words)) == (2, before)
    assert "error[usage.not_agreed]" in done.stderr
    assert f"problem: {NEVER}" in done.stderr
    assert sturdis(*words, "--yes").returncode == 0
    assert "redis:7.0.15" in base_of(words)


@pytest.mark.slow
def test_check_reports_the_upgrade_with_the_diff(words):
    done = sturdis(*words, "--check")
    assert done.returncode == 1
    assert f"warning: {NEVER}" in done.stderr
    assert "redis:7.0.15" in done.stdout
    told = json.loads(sturdis(*words, "--check", "--json").stdout)
    assert NEVER in told["problems"]


@pytest.mark.slow
def test_irreversible_upgrade_is_written_with_a_note(words):
    spec = Path(words[2])
    assert sturdis(*words, "--yes").returncode == 0
    spec.write_text(SPEC.replace("IMAGE", "redis:8.0.2"))
    done = sturdis(*words)
    assert done.returncode == 0
    assert "Note: base: this change cannot be rolled back: redis 7.0.15" in done.stdout
