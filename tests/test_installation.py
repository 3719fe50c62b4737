"""How Sturdis was installed is seen from its folder."""

import json
import subprocess
import sys

import pytest

from sturdis import installation
from sturdis.errors import UsageError
from sturdis.queues import where

pytestmark = pytest.mark.pure

UVX = (
    "start Sturdis as uvx --python 3.14 --with cel-expr-python --from SOURCE sturdis, "
    "which needs uv"
)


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
    ask = "from sturdis.installation import *; print(command()); print(install_beside('cel'))"
    said = subprocess.check_output([prefix / "bin/python", "-c", ask], text=True)
    started, installing = said.replace("git+https://a.test/b@v1", "SOURCE").splitlines()
    assert started == command
    assert install in installing


@pytest.mark.parametrize(
    ("release", "mark", "advice"),
    [
        ((3, 14), "uv-receipt.toml", "uv tool install --with cel-expr-python SOURCE"),
        ((3, 14), "pipx_metadata.json", "pipx inject sturdis cel-expr-python"),
        ((3, 15), "uv-receipt.toml", "uv tool install --python 3.14 --with cel-expr-python SOURCE"),
        ((3, 15), "pipx_metadata.json", UVX),
        ((3, 15), "pyvenv.cfg", UVX),
    ],
)
def test_advice_for_cel_names_a_python_that_has_it(release, mark, advice, tmp_path, monkeypatch):
    (prefix := tmp_path / "sturdis").mkdir()
    (prefix / mark).touch()
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "cel_expr_python", None)
        patch.setattr(sys, "prefix", str(prefix))
        patch.setattr(sys, "version_info", (*release, 0))
        patch.setattr(installation, "origin", lambda: {"url": "SOURCE"})
        with pytest.raises(UsageError) as refusal:
            where.condition("attempts > 2")
    assert refusal.value.do.splitlines()[0] == advice
    assert ("needs Python 3.14 or older" in refusal.value.why) == (release == (3, 15))
