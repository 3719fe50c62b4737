"""Headless Chromium."""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tests import tiers

if TYPE_CHECKING:
    from collections.abc import Iterator

    from playwright.sync_api import Browser, ConsoleMessage, Page, ViewportSize

HEADLESS = ("--headless", "--no-sandbox", "--disable-gpu", "--hide-scrollbars", "--dump-dom")

OFFLINE = (
    "--disable-background-networking", "--disable-component-update", "--disable-sync",
    "--no-first-run", "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
)  # fmt: skip
"""Flags that stop the full Chromium build from contacting Google's servers."""

SCREENSHOT_SECONDS = 60

LAPTOP: ViewportSize = {"width": 1366, "height": 768}
PHONE: ViewportSize = {"width": 390, "height": 844}

TIMEOUT_MS = 60_000
"""How long to wait for an element or an event. A busy machine is not a failure."""


@dataclass
class Tab:
    """An open page, with a record of what it has done."""

    page: Page
    """Playwright's page, to click, type, evaluate and take screenshots."""
    requests: list[str] = field(default_factory=list)
    """The URL of every request, including those that failed."""
    errors: list[str] = field(default_factory=list)
    """Console errors, which include CSP violations, and uncaught exceptions."""


@contextmanager
def launch() -> Iterator[Browser]:
    """Start a Chromium that can reach only 127.0.0.1 and files.

    Playwright runs an event loop in this thread, so `asyncio.run` fails inside the block.
    """
    from playwright.sync_api import sync_playwright  # noqa: PLC0415  part of the browser tier

    with sync_playwright() as playwright:
        options = ["--disable-gpu", *OFFLINE]
        chromium = playwright.chromium.launch(executable_path=tiers.browser(), args=options)
        with closing(chromium):
            yield chromium


@contextmanager
def visit(
    chromium: Browser, url: str, viewport: ViewportSize = LAPTOP, **options: Any
) -> Iterator[Tab]:
    """Load a page in a new profile. `options` go to `new_context`, such as `color_scheme`."""
    with closing(chromium.new_context(viewport=viewport, **options)) as context:
        context.set_default_timeout(TIMEOUT_MS)
        tab = Tab(context.new_page())

        def record_error(message: ConsoleMessage) -> None:
            if message.type == "error":
                tab.errors.append(message.text)

        context.on("request", lambda request: tab.requests.append(request.url))
        tab.page.on("console", record_error)
        tab.page.on("pageerror", lambda error: tab.errors.append(str(error)))
        tab.page.goto(url)
        yield tab


def _run_with_timeout(command: list[str]) -> subprocess.CompletedProcess[str]:
    """Run Chromium. If it hangs, kill it and its children, and raise `TimeoutExpired`."""
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, process_group=0
    ) as process:
        try:
            stdout, stderr = process.communicate(timeout=SCREENSHOT_SECONDS)
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)
    return subprocess.CompletedProcess(command, process.returncode, stdout, stderr)


def take_screenshot(url: str, picture: Path | str, folder: Path, *options: str) -> str:
    """Save a screenshot of a page, and return its DOM and console output."""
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
    for _attempt in range(3):  # Chromium can hang on a busy machine
        with suppress(subprocess.TimeoutExpired):
            result = _run_with_timeout(command)
            break
    else:
        raise AssertionError(f"Chromium took no screenshot within {SCREENSHOT_SECONDS}s")
    assert result.returncode == 0, result.stderr
    assert Path(picture).read_bytes().startswith(b"\x89PNG")
    console = (line for line in result.stderr.splitlines() if "CONSOLE" in line)
    return "\n".join((result.stdout, *console))
