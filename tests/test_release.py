"""The steps of the release workflow that need no account, run in a fresh clone."""

import os
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
WORKFLOW = ROOT / ".github/workflows/release.yml"


def step(name: str) -> str:
    """Return what a step of the job `build` runs."""
    steps = yaml.safe_load(WORKFLOW.read_text())["jobs"]["build"]["steps"]
    (run,) = (str(one["run"]) for one in steps if one.get("name", "").startswith(name))
    return run


@pytest.mark.slow
def test_release_build_is_reproducible(tmp_path):
    built: list[dict[str, bytes]] = []
    for name in ("one", "two"):
        clone = tmp_path / name
        subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
        (clone / ".venv").symlink_to(ROOT / ".venv")
        run = ["bash", "-e", "-c", step("Wheel and source archive")]
        subprocess.run(run, cwd=clone, check=True, env=os.environ | {"TZ": f"UTC-{len(built)}"})
        built.append({path.name: path.read_bytes() for path in (clone / "dist").iterdir()})
    assert sorted(Path(name).suffix for name in built[0]) == [".gz", ".json", ".whl"]
    assert built[0] == built[1]
