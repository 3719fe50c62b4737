"""The screens of `archive` and `restore` match their snapshots; see test_screens.py."""

import os
import re
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests import tiers
from tests.support import SUPPORT
from tests.support.backup_sites import Stream
from tests.support.running import STURDIS
from tests.support.snapshots import normalized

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
    shown = {}
    with ExitStack() as stack:
        site = Stream(tmp_path, stack)
        stack.enter_context(site.backed_up())
        script = [tiers.program("node"), SUPPORT / "screens.mjs", str(site.server.port)]
        subprocess.run(script, check=True)
        # One job is active when the server is flushed.
        site.server.call("LMOVE", "bull:reports:wait", "bull:reports:active", "RIGHT", "LEFT")
        site.catch_up()
        site.server.call("FLUSHALL")
        site.plant("newer", 1)
        for name, line in SCREENS.items():
            site.catch_up()
            result = subprocess.run(
                [*STURDIS, *line.replace("URL", site.url).split()], cwd=tmp_path, text=True,
                stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
                check=False,
            )  # fmt: skip
            text = re.sub(r"\b[0-9a-f]{8}\b(:\d+)?", "ID", normalized(result.stdout, tmp_path))
            shown[SNAPSHOTS / f"{name}.txt"] = f"$ sturdis {line}\n{text}"
    for path, text in shown.items():
        if os.environ.get("UPDATE_SCREENS"):
            path.write_text(text)
        assert text == path.read_text(), path.name
