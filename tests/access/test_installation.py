"""How Sturdis was installed is seen from its folder."""

import json
import subprocess
import sys

import pytest

pytestmark = pytest.mark.pure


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
def test_each_installer_is_recognised_by_its_folder(place, mark, command, install, tmp_path):
    # Folders that stand in for the installers' own; .ci/newcomer runs the real uvx.
    prefix = tmp_path / place
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", prefix], check=True)
    (prefix / (mark or "nothing")).touch()
    (site,) = prefix.glob("lib/*/site-packages")
    (record := site / "sturdis-1.dist-info").mkdir()
    (record / "METADATA").write_text("Name: sturdis\n")
    origin = {"url": "https://a.test/b", "vcs_info": {"vcs": "git", "requested_revision": "v1"}}
    (record / "direct_url.json").write_text(json.dumps(origin))
    (site / "paths.pth").write_text("\n".join(sys.path))
    ask = (
        "from sturdis.access.installation import *; print(command()); print(install_beside('cel'))"
    )
    ask += "; print(install_beside('cel', '3.14'))"
    said = subprocess.check_output([prefix / "bin/python", "-c", ask], text=True)
    started, installing, changing = said.replace("git+https://a.test/b@v1", "SOURCE").splitlines()
    assert started == command
    assert install in installing
    assert " --python 3.14 --with cel " in changing  # only uv can fetch another Python
