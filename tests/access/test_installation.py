"""Detecting the installation method from the install directory."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.running import write_executable

pytestmark = pytest.mark.pure

SCRIPTS = Path(sys.executable).parent


def make_environ(folder=SCRIPTS, **variables):
    """Return a user's environment, with only this folder and the system's on PATH."""
    return {"HOME": os.environ["HOME"], "PATH": f"{folder}:/usr/bin:/bin", **variables}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "mark", "command", "install"),
    [
        ("uv/archive-v0/a1", "", "uvx --from SOURCE sturdis", "uvx --with cel --from SOURCE"),
        (".cache/pipx/a1", "", "pipx run --spec SOURCE sturdis", "uvx --with cel --from SOURCE"),
        ("tools/sturdis", "uv-receipt.toml", "sturdis", "uv tool install --with cel SOURCE"),
        ("pipx/venvs/sturdis", "pipx_metadata.json", "sturdis", "pipx inject sturdis cel"),
        ("venv", "", "sturdis", "uv pip install --python"),
    ],
)
def test_each_installer_is_recognized_by_its_directory(place, mark, command, install, tmp_path):
    # Folders that stand in for the installers' own; .ci/newcomer runs the real uvx.
    prefix = tmp_path / place
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", prefix], check=True)
    (prefix / (mark or "nothing")).touch()
    (backup_env,) = prefix.glob("lib/*/site-packages")
    (record := backup_env / "sturdis-1.dist-info").mkdir()
    (record / "METADATA").write_text("Name: sturdis\n")
    origin = {"url": "https://a.test/b", "vcs_info": {"vcs": "git", "requested_revision": "v1"}}
    (record / "direct_url.json").write_text(json.dumps(origin))
    (backup_env / "paths.pth").write_text("\n".join(sys.path))
    script = (
        "from sturdis.access.installation import build_install_command, get_launch_command;"
        "print(get_launch_command()); print(build_install_command('cel'));"
        "print(build_install_command('cel', '3.14'))"
    )
    output = subprocess.check_output(
        [prefix / "bin/python", "-c", script], text=True, env=make_environ()
    )
    started, installing, changing = output.replace("git+https://a.test/b@v1", "SOURCE").splitlines()
    assert started == command
    assert install in installing
    assert " --python 3.14 --with cel " in changing  # only uv can fetch another Python


@pytest.mark.slow
@pytest.mark.parametrize("way", ["path", "relative", "module", "activated", "shadowed", "linked"])
def test_suggested_command_runs_in_a_new_terminal(way, tmp_path):
    started = {
        "relative": [f"./{SCRIPTS.name}/sturdis"],
        "module": [sys.executable, "-m", "sturdis"],
        "activated": ["sturdis"],
        "linked": ["sturdis"],
    }.get(way, [SCRIPTS / "sturdis"])
    environ = new_terminal = make_environ(tmp_path)
    if way == "activated":
        environ = make_environ(VIRTUAL_ENV=str(SCRIPTS.parent))
    elif way == "linked":
        (tmp_path / "sturdis").symlink_to(SCRIPTS / "sturdis")
    elif way == "shadowed":  # a stand-in for another version
        write_executable(tmp_path / "sturdis", "exit 99")
    result = subprocess.run(
        [*started, "docter"],
        env=environ,
        cwd=SCRIPTS.parent,
        capture_output=True,
        text=True,
        check=False,
    )
    suggested = result.stderr.splitlines()[-1].strip()
    assert suggested.startswith("sturdis ") is (way == "linked")
    output = subprocess.check_output(["sh", "-c", suggested], env=new_terminal, cwd=tmp_path)
    assert b"doctor [OPTIONS]" in output
