"""Headless Chromium."""

import subprocess
from pathlib import Path

from tests import tiers

HEADLESS = ("--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars", "--dump-dom")

OFFLINE = (
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--no-first-run", "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)  # fmt: skip
"""The full Chromium would otherwise call its maker's servers."""

TIMED_OUT = 124


def draw(url: str, picture: Path | str, folder: Path, *options: str) -> str:
    """Save a screenshot of a page, and return the page as the browser has it, with its console."""
    files = (f"--user-data-dir={folder / 'profile'}", f"--screenshot={picture}")
    command = [
        tiers.browser(),
        *HEADLESS,
        *OFFLINE,
        "--enable-logging=stderr",
        *files,
        *options,
        url,
    ]
    for _attempt in range(3):  # on a busy machine Chromium may stand still for good
        limited = ["timeout", "--kill-after=5", "60", *command]
        drawn = subprocess.run(limited, capture_output=True, text=True, check=False)
        if drawn.returncode != TIMED_OUT:
            break
    assert drawn.returncode == 0, drawn.stderr
    assert Path(picture).read_bytes().startswith(b"\x89PNG")
    console = (line for line in drawn.stderr.splitlines() if "CONSOLE" in line)
    return "\n".join((drawn.stdout, *console))
