"""Browser tests that nothing on the report page overlaps or is cut off."""

import base64
import html
import json
import os
import re
from typing import Any

import pytest

from tests.support import browser
from tests.support.running import sturdis

pytestmark = [pytest.mark.tier("browser"), pytest.mark.tier("embedded")]

LOOK = """<script>
const root = document.documentElement, box = (one) => one.getBoundingClientRect();
const texts = [...document.querySelectorAll("svg text")];
const meet = (a, b) => a.left < b.right && b.left < a.right && a.top < b.bottom && b.top < a.bottom;
const frame = box(document.querySelector("svg"));
const within = (a, b) =>
  a.left >= b.left && a.right <= b.right && a.top >= b.top && a.bottom <= b.bottom;
const luminance = (colour) => colour.match(/[0-9.]+/g).slice(0, 3).map((one) => one / 255)
  .map((one) => one <= 0.03928 ? one / 12.92 : ((one + 0.055) / 1.055) ** 2.4)
  .reduce((sum, one, index) => sum + one * [0.2126, 0.7152, 0.0722][index], 0);
const paper = luminance(getComputedStyle(document.body).backgroundColor);
const contrast = (one, what) => {
  const [a, b] = [luminance(getComputedStyle(one)[what]), paper].sort((x, y) => y - x);
  return (a + 0.05) / (b + 0.05);
};
for (const word of ["pass", "fail", "unknown"]) {
  const shown = Object.assign(document.createElement("b"), {className: word, textContent: word});
  document.body.append(shown);
}
const report = {
  title: document.title, scripts: document.scripts.length, fetched: performance.getEntries()
    .filter((one) => one.entryType === "resource").length,
  seen: root.clientWidth, wide: root.scrollWidth, texts: texts.map((one) => one.textContent),
  smallest: Math.min(...texts.map((one) => box(one).height)),
  outside: texts.filter((one) => !within(box(one), frame)).map((one) => one.textContent),
  covered: texts.flatMap((one, number) => texts.slice(number + 1)
    .filter((other) => meet(box(one), box(other)))
    .map((other) => `${one.textContent} / ${other.textContent}`)),
  pale: [...document.querySelectorAll("h1, p, li, td, th, pre, code, b, .pass, .fail")]
    .filter((one) => contrast(one, "color") < 4.5)
    .map((one) => one.textContent)
    .concat(texts.filter((one) => contrast(one, "fill") < 4.5).map((one) => one.textContent)),
  dark: paper < 0.5,
};
const kept = document.createElement("pre");
kept.id = "report";
kept.textContent = btoa(unescape(encodeURIComponent(JSON.stringify(report))));
parent.document.body.append(kept);
</script>"""
"""A script that measures the layout and contrast of the rendered page."""

FRAME = """<!doctype html><meta charset="utf-8"><meta name="color-scheme" content="light dark">
<body><iframe width="{width}" height="2000" srcdoc="{page}"></iframe></body>"""
"""A viewport of an exact width. The full Chromium makes no window narrower than 500 pixels."""

# Widths in pixels: of a telephone, and of a laptop.
NARROW = 400
WIDE = 1280


@pytest.fixture(scope="module")
def page(tmp_path_factory):
    """Return the report of a drill with three faults, mostly with losses, and its verdict.

    On a busy machine all may be on the disk when the power is cut: the drill fails then, or is
    unknown where a reply came late.
    """
    folder = tmp_path_factory.mktemp("page")
    environ = os.environ | {"XDG_STATE_HOME": str(folder / "state")}
    short = ("--seed", "1", "--server", "embedded", "--target", "local")
    result = sturdis("drill", "run", "power-cut", *short, env=environ)
    assert result.returncode in {0, 1, 3}, result
    path = folder / "report.html"
    assert sturdis("drill", "report", "--html", str(path), env=environ).returncode == 0
    return path, result.stdout.partition(":")[0]


def measure_page(page, tmp_path, width: int, *, dark: bool) -> Any:
    """Render the page and return its layout measurements."""
    framed = html.escape(page.read_text().replace("</body>", f"{LOOK}</body>"))
    looked_at = tmp_path / "looked_at.html"
    looked_at.write_text(FRAME.format(width=width, page=framed))
    scheme = f"--blink-settings=preferredColorScheme={0 if dark else 1}"
    dom = browser.take_screenshot(looked_at.as_uri(), tmp_path / "picture.png", tmp_path, scheme)
    (encoded,) = re.findall(r'<pre id="report">([A-Za-z0-9+/=]+)</pre>', dom)
    return json.loads(base64.b64decode(encoded))


@pytest.mark.slow
@pytest.mark.parametrize(("width", "dark"), [(NARROW, False), (WIDE, True)])
def test_page_fits_any_screen(page, tmp_path, width, dark):
    path, verdict = page
    layout = measure_page(path, tmp_path, width, dark=dark)
    assert layout["title"] == f"power-cut: {verdict}"
    assert layout["dark"] is dark
    # the script that looks
    assert layout["scripts"] == 1
    assert layout["fetched"] == 0
    assert layout["wide"] <= layout["seen"] == width
    assert {"fault 1", "fault 3", "0s", "added/s", "settle"} <= set(layout["texts"])
    assert layout["smallest"] >= 8
    assert layout["outside"] == []
    assert layout["covered"] == []
    assert layout["pale"] == []
