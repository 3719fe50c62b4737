"""`render` checks that the configured server can replace the one already rendered."""

import json
from pathlib import Path

import pytest

from tests.support.running import sturdis

SPEC = 'gitops: {repoURL: "ssh://git.local/app.git"}\nengine: {image: "IMAGE"}\n'
BASE = "apps/infrastructure/redis/base/statefulset.yaml"
NEVER = "base: redis 7.0.15 cannot read data written by redis 8.0.2"


@pytest.fixture
def downgrade_args(tmp_path: Path) -> tuple[str, ...]:
    """Give what is typed for a spec that went back, on a tree of before."""
    spec = tmp_path / "sturdis.yaml"
    out = tmp_path / "out"
    given = ("render", "--spec", str(spec), "-o", str(out))
    spec.write_text(SPEC.replace("IMAGE", "redis:8.0.2"))
    assert sturdis(*given).returncode == 0
    spec.write_text(SPEC.replace("IMAGE", "redis:7.0.15"))
    return given


def read_base(downgrade_args: tuple[str, ...]) -> str:
    return (Path(downgrade_args[-1]) / BASE).read_text()


@pytest.mark.slow
def test_tree_is_unchanged_until_the_upgrade_is_confirmed(downgrade_args):
    before = read_base(downgrade_args)
    result = sturdis(*downgrade_args)
    assert result.returncode == 2
    assert read_base(downgrade_args) == before
    assert "error[usage.not_agreed]" in result.stderr
    assert f"problem: {NEVER}" in result.stderr
    confirmed = sturdis(*downgrade_args, "--yes")
    assert confirmed.returncode == 0
    assert (confirmed.stdout + confirmed.stderr).count(NEVER) == 1
    assert "redis:7.0.15" in read_base(downgrade_args)


@pytest.mark.slow
def test_check_reports_the_upgrade_with_the_diff(downgrade_args):
    result = sturdis(*downgrade_args, "--check")
    assert result.returncode == 1
    assert f"warning: {NEVER}" in result.stderr
    assert "redis:7.0.15" in result.stdout
    report = json.loads(sturdis(*downgrade_args, "--check", "--json").stdout)
    assert NEVER in report["problems"]


@pytest.mark.slow
def test_irreversible_upgrade_is_written_with_a_note(downgrade_args):
    spec = Path(downgrade_args[2])
    confirmed = sturdis(*downgrade_args, "--yes")
    assert confirmed.returncode == 0
    assert (confirmed.stdout + confirmed.stderr).count(NEVER) == 1
    spec.write_text(SPEC.replace("IMAGE", "redis:8.0.2"))
    result = sturdis(*downgrade_args)
    assert result.returncode == 0
    assert "Note: base: this change cannot be rolled back: redis 7.0.15" in result.stdout
