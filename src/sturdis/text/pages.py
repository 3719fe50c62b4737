"""Styles and charts for HTML pages, which are self-contained and valid XML."""

from collections.abc import Iterable, Iterator, Sequence
from html import escape
from itertools import groupby

from sturdis.text.units import escape_controls

STYLE = """
:root { color-scheme: light dark; --ink: #1c2330; --paper: #ffffff; --dim: #5b6577;
  --line: #d6dbe4; --one: #1668c4; --two: #17713f; --bad: #c62f2f; --doubt: #8f5a00;
  --tint: #f4f6f9; }
@media (prefers-color-scheme: dark) { :root { --ink: #e6e9ef; --paper: #14181f; --dim: #98a2b3;
  --line: #333b49; --one: #6cb0ff; --two: #5fd08f; --bad: #ff7d7d; --doubt: #ffc15c;
  --tint: #1c222c; } }
body { color: var(--ink); background: var(--paper); font: 15px/1.5 system-ui, sans-serif;
  max-width: 70rem; margin: 2rem auto; padding: 0 1rem; }
h1 { font-size: 1.5rem; } h2 { font-size: 1.1rem; margin-top: 2rem; }
.pass { color: var(--two); } .fail { color: var(--bad); } .unknown { color: var(--doubt); }
table { border-collapse: collapse; } td, th { border-bottom: 1px solid var(--line);
  padding: .2rem .8rem .2rem 0; text-align: left; vertical-align: top; }
.facts { overflow-wrap: anywhere; } .facts th { white-space: nowrap; }
td.n, th.n { text-align: right; font-variant-numeric: tabular-nums; }
code, pre { font: 13px/1.5 ui-monospace, monospace; } pre { white-space: pre-wrap; }
svg { width: 100%; } svg text { fill: var(--dim); font: 11px system-ui, sans-serif; }
.scroll { overflow-x: auto; } .scroll svg { min-width: 48rem; height: auto; }
.dim { color: var(--dim); } .axis { stroke: var(--line); stroke-width: 1; }
"""

ChartStep = tuple[float, float, float | None]
"""A chart segment as (left x, right x, y), where y is None if the value is unknown."""


def render_page(title: str, style: str, body: Iterable[str], head: str = "") -> str:
    """Render a complete HTML page. `body` and `head` are raw HTML."""
    return "\n".join(
        [
            "<!DOCTYPE html>",
            '<html lang="en"><head><meta charset="utf-8"/>',
            f'<meta name="viewport" content="width=device-width, initial-scale=1"/>{head}',
            f"<title>{escape_text(title)}</title><style>{style}</style></head><body>",
            *body,
            "</body></html>\n",
        ]
    )


def escape_text(value: str) -> str:
    """Escape text for HTML and XML, including control characters."""
    sanitized = escape_controls(value).replace("\ufffe", "\ufffd").replace("\uffff", "\ufffd")
    return escape(sanitized.encode(errors="backslashreplace").decode())


def key_value_table(rows: Iterable[tuple[str, str]]) -> str:
    """Render name-value pairs as an HTML table."""
    cells = (
        f"<tr><th>{escape_text(name)}</th><td>{escape_text(value)}</td></tr>"
        for name, value in rows
    )
    return "\n".join(('<table class="facts">', *cells, "</table>"))


def axis_coordinate(share: float, start: float, end: float) -> float:
    """Return the coordinate at the fraction `share` of an axis, clamped to its ends."""
    return round(start + (end - start) * min(max(share, 0), 1), 2)


def svg_step_line(
    kind: str, steps: Sequence[ChartStep], floor: float | None = None
) -> Iterator[str]:
    """Yield SVG elements of CSS class `kind` for a stepped line that breaks at unknown values.

    With `floor`, a y coordinate, also yield the area between the line and that baseline.
    """
    for is_known, group in groupby(steps, key=lambda step: step[2] is not None):
        if not is_known:
            continue
        run = list(group)
        points = " ".join(f"{left:g},{y:g} {right:g},{y:g}" for left, right, y in run)
        if floor is not None:
            corners = f"{run[-1][1]:g},{floor:g} {run[0][0]:g},{floor:g}"
            yield f'<polygon class="{kind}" points="{points} {corners}"/>'
        yield f'<polyline class="{kind}" points="{points}"/>'


def svg_band(kind: str, left: float, right: float, top: float, height: float, *, title: str) -> str:
    """Return an SVG rectangle, at least one unit wide, with `title` as its tooltip."""
    return (
        f'<rect class="{kind}" x="{left}" y="{top}" width="{max(round(right - left, 2), 1)}" '
        f'height="{height}"><title>{escape_text(title)}</title></rect>'
    )
