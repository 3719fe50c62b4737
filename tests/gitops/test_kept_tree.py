"""The deployment that this repository keeps in apps/."""

import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import yaml

from tests.documents import ROOT

APPLICATION = "apps/infrastructure/redis.yaml"


def files(root):
    paths = (path for path in (root / "apps/infrastructure").rglob("*") if path.is_file())
    return {path.relative_to(root).as_posix(): path.read_text() for path in paths}


def origin(root):
    return yaml.safe_load((root / APPLICATION).read_text())["spec"]["source"]["repoURL"]


def test_it_is_what_its_spec_renders():
    deployment = runpy.run_path(str(ROOT / "scripts/reference.py"))["deployment"]
    assert files(ROOT) == deployment(origin(ROOT)), "run `make docs`"


def test_it_cites_no_file_that_a_copy_would_lack():
    assert not re.findall(r"\S+\.md\b", "".join(files(ROOT).values()))


def test_make_render_names_the_origin_of_a_clone_and_changes_nothing_else(tmp_path):
    shutil.copytree(ROOT / "apps", tmp_path / "apps")
    shutil.copy(ROOT / "Makefile", tmp_path)
    address = "ssh://git.local/team/fork.git"
    for command in (
        ("git", "init", "--quiet"),
        ("git", "remote", "add", "origin", address),
        ("make", "render", f"RUN={Path(sys.executable).parent}", "--old-file=.venv/runtime.stamp"),
    ):
        subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, check=True)
    changed = {path for path, _text in files(tmp_path).items() ^ files(ROOT).items()}
    assert changed == {APPLICATION, "apps/infrastructure/redis/rendered.sha256"}
    assert origin(tmp_path) == address
