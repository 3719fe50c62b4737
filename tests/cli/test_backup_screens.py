"""The screens of `archive` and `restore` match their snapshots; see test_screens.py."""

import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests import tiers
from tests.support import SUPPORT, preloaded
from tests.support.backup_sites import StreamEnv
from tests.support.snapshots import normalize_output

pytestmark = [pytest.mark.tier("embedded"), pytest.mark.tier("node"), pytest.mark.slow]

SNAPSHOTS = Path(__file__).with_name("screens") / "backup"

SCREENS = {
    "archive-status": "archive status URL store",
    "restore-list": "restore store --into URL",
    "restore-loss": "restore store --into URL --loss all --yes",
    "restore-nothing": "restore store --into URL --loss all --yes",
    "restore-full": "restore store --to before:flushall --into back --server embedded",
}


def test_screens_match_their_snapshots(tmp_path):
    screens = {}
    with ExitStack() as stack:
        backup_env = StreamEnv(tmp_path, stack)
        stack.enter_context(backup_env.backed_up())
        script = [tiers.program("node"), SUPPORT / "screens.mjs", str(backup_env.server.port)]
        subprocess.run(script, check=True)
        # One job is active when the server is flushed.
        backup_env.server.call("LMOVE", "bull:reports:wait", "bull:reports:active", "RIGHT", "LEFT")
        backup_env.catch_up()
        backup_env.server.call("FLUSHALL")
        backup_env.plant("newer", 1)
        for name, line in SCREENS.items():
            backup_env.catch_up()
            result = subprocess.run(
                [preloaded.get_script(), *line.replace("URL", backup_env.url).split()],
                cwd=tmp_path,
                text=True,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                check=False,
            )
            text = re.sub(
                r"\b[0-9a-f]{8}\b(:\d+)?", "ID", normalize_output(result.stdout, tmp_path)
            )
            screens[SNAPSHOTS / f"{name}.txt"] = f"$ sturdis {line}\n{text}"
    for path, text in screens.items():
        if os.environ.get("UPDATE_SCREENS"):
            path.write_text(text)
        assert text == path.read_text(), path.name
