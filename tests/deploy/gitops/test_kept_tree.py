"""The deployment that this repository keeps in apps/."""

import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests import tiers
from tests.documents import DEPLOYMENT_README, ROOT
from tests.support.running import sturdis

APPLICATION = "apps/infrastructure/redis.yaml"
README = DEPLOYMENT_README.relative_to(ROOT).as_posix()


def read_files(root):
    paths = (path for path in (root / "apps/infrastructure").rglob("*") if path.is_file())
    return {path.relative_to(root).as_posix(): path.read_text() for path in paths}


def rendered_files(root):
    return {path: text for path, text in read_files(root).items() if path != README}


def read_repo_url(root):
    return yaml.safe_load((root / APPLICATION).read_text())["spec"]["source"]["repoURL"]


def test_committed_manifests_match_rendered_output():
    deployment = runpy.run_path(str(ROOT / "scripts/reference.py"))["render_deployment"]
    assert rendered_files(ROOT) == deployment(read_repo_url(ROOT)), "run `make docs`"


def test_manifests_cite_only_the_runbooks_of_their_alerts():
    text = "".join(text for path, text in rendered_files(ROOT).items() if path.endswith(".yaml"))
    alerts = re.findall(r"- alert: (\w+)", text)
    cited = re.findall(r'[^\s"]+\.md\b[^\s"]*', text)
    assert cited == [f"apps/infrastructure/redis/RUNBOOK.md#{alert.lower()}" for alert in alerts]
    for alert in alerts:
        assert f"\n### {alert}\n" in (ROOT / "apps/infrastructure/redis/RUNBOOK.md").read_text()
        assert f"[{alert}]" in DEPLOYMENT_README.read_text()


def test_readme_lists_the_settings_that_are_rendered():
    settings = DEPLOYMENT_README.read_text().partition("## Settings")[2].partition("\n## ")[0]
    arguments = re.findall(r"(?m)^\| `(.*?)` \|", settings)
    assert len(arguments) == 5
    for argument in arguments:
        assert (
            f"- --{argument}" in read_files(ROOT)["apps/infrastructure/redis/base/statefulset.yaml"]
        )


def test_make_render_shows_origin_of_a_clone_and_changes_nothing_else(tmp_path):
    shutil.copytree(ROOT / "apps", tmp_path / "apps")
    shutil.copy(ROOT / "Makefile", tmp_path)
    address = "ssh://git.local/team/fork.git"
    for command in (
        ("git", "init", "--quiet"),
        ("git", "remote", "add", "origin", address),
        ("make", "render", f"RUN={Path(sys.executable).parent}", "--old-file=.venv/runtime.stamp"),
    ):
        subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, check=True)
    changed = {path for path, _text in read_files(tmp_path).items() ^ read_files(ROOT).items()}
    assert changed == {APPLICATION, "apps/infrastructure/redis/rendered.sha256"}
    assert read_repo_url(tmp_path) == address


@pytest.mark.slow
@pytest.mark.tier("kubectl")
def test_git_commands_of_the_readme_push_newly_rendered_files(tmp_path):
    clone, fork, checkout = (tmp_path / name for name in ("clone", "fork.git", "checkout"))
    shutil.copytree(ROOT / "apps", clone / "apps")

    def shell(script):
        subprocess.run(["sh", "-ec", script], cwd=clone, check=True)

    shell(f"""
        git init --quiet --bare --initial-branch=main {fork}
        git init --quiet --initial-branch=main
        git config user.name Team
        git config user.email team@example.org
        git remote add origin file://{fork}
        git add --all
        git commit --quiet --message=Fork
        git push --quiet --set-upstream origin main
    """)
    spec = clone / "apps/sturdis.yaml"
    spec.write_text(spec.read_text() + "proxy: {everyNode: true}\n")
    for args in ((), ("--check",)):
        rendered = sturdis("render", "--spec", "apps/sturdis.yaml", *args, cwd=clone)
        assert rendered.returncode == 0, rendered.stderr
        assert "README" not in rendered.stdout + rendered.stderr
    (git_commands,) = re.findall(r"(?m)^git .*", (ROOT / "README.md").read_text())
    shell(f"{git_commands}\ngit clone --quiet {fork} {checkout}")

    overlay = checkout / "apps/infrastructure/redis/overlays/prod"
    built = subprocess.check_output([tiers.kubectl(), "kustomize", overlay], text=True)
    assert "kind: DaemonSet" in built
    assert (checkout / README).read_text() == DEPLOYMENT_README.read_text()
