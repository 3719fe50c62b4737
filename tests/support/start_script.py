"""Runs a pod's start script on a data folder."""

import re
import subprocess
from pathlib import Path

from sturdis.access.local.data_folder import LOCK_FILENAME
from sturdis.errors import FAMILIES
from sturdis.model.render import pod_scripts
from sturdis.model.render.pod_scripts import ScriptPaths
from sturdis.model.spec import Spec
from tests.support.shells import Shell
from tests.support.start_corpus import Files

SERVER_REFUSED_CONF = 1
"""The server's exit code for a missing config, which shows that the AOF check passed."""


def write(folder: Path, files: Files) -> None:
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def read_files(folder: Path) -> Files:
    paths = (path for path in folder.rglob("*") if path.is_file() and path.name != LOCK_FILENAME)
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def run(shell: Shell, data: Path) -> subprocess.CompletedProcess[str]:
    """Run the script with a missing config, so that the server exits as soon as it starts."""
    script = data.with_name("start.sh")
    script.write_text(
        pod_scripts.render_start_script(Spec(), ScriptPaths(str(data), "/missing/redis.conf"))
    )
    return shell.run(script)


def get_error_code(result: subprocess.CompletedProcess[str]) -> str:
    """Return the script's error code, or an empty string if the server started."""
    if result.returncode == SERVER_REFUSED_CONF:
        assert "error[" not in result.stderr
        assert "/missing/redis.conf" in result.stdout + result.stderr, result
        return ""
    match = re.fullmatch(r"error\[(.*)\]: .+\nwhy: .+\ndo:  .+\n", result.stderr)
    assert match, result
    assert result.returncode == FAMILIES[match[1].partition(".")[0]].exit_status
    return match[1]
