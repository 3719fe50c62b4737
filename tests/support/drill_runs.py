"""Runs `sturdis drill`, and finds the stored runs."""

import subprocess
from pathlib import Path

from sturdis.drill import store
from tests.support.running import sturdis

QUICK = """\
name: quick
hypothesis: the server can be killed
fault: {kind: kill}
undo: it is started again
needs: [kill, restart]
load: null
expect: {figures: {kills: {at_least: 1}}}
rounds: 1
"""

EARLIER = Path(__file__).parents[1] / "drill/earlier"


def drill(*arguments: str, **options) -> subprocess.CompletedProcess[str]:
    return sturdis("drill", *arguments, **options)


def write_scenario(folder: Path, text: str) -> str:
    path = folder / "mine.yaml"
    path.write_text(text)
    return str(path)


def list_runs() -> list[Path]:
    return sorted(store.get_runs_dir().glob("*Z-*"))
