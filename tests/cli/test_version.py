"""`--version` tells builds apart."""

import json
import os
import subprocess
import sys

import pytest

from sturdis import __version__

pytestmark = pytest.mark.pure

FROM_GIT = {"url": "file:///clone", "vcs_info": {"vcs": "git", "commit_id": "0123abc" + "d" * 33}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("origin", "suffix"),
    [(json.dumps(FROM_GIT), " (commit 0123abc)"), ('{"dir_info": {}}', ""), ("[", "")],
)
def test_commit_is_added_to_a_build_from_git(origin, suffix, tmp_path):
    installed = tmp_path / f"sturdis-{__version__}.dist-info"
    installed.mkdir()
    (installed / "METADATA").write_text(f"Name: sturdis\nVersion: {__version__}\n")
    (installed / "direct_url.json").write_text(origin)
    command = [sys.executable, "-m", "sturdis", "--version"]
    printed = subprocess.check_output(command, env=os.environ | {"PYTHONPATH": str(tmp_path)})
    assert printed.decode() == f"sturdis {__version__}{suffix}\n"
