"""Shared HTML helpers for the dashboard sections."""

from collections.abc import Callable, Iterable

from sturdis.health.watch.notices import fingerprint
from sturdis.text.pages import escape_text

UNKNOWN_HTML = '<span class="dim">unknown</span>'

QueueLink = Callable[[str], str]
"""Callback that renders a queue name as HTML."""


def format_number(value: float) -> str:
    """Format a count or a rate. A rate below 10 keeps two significant digits."""
    return f"{value:.2g}" if 0 < value < 10 else f"{value:,.0f}"  # noqa: PLR2004  two digits


def render_key_attribute(*identity: str) -> str:
    """Return the attribute that live.js uses to identify an element across updates."""
    return f'data-key="{fingerprint(repr(identity))[:12]}"'


def render_tag(rank: str, label: str) -> str:
    """Return a colored label. `rank` is a severity, or `well`."""
    return f'<span class="tag {rank}">{escape_text(label)}</span>'


def render_section(name: str, title: str, body: Iterable[str], controls: str = "") -> str:
    """Render a card with the ID `name`, or return an empty string if `body` is empty."""
    content = "".join(body)
    if not content:
        return ""
    heading = f'<div class="bar"><h2>{escape_text(title)}</h2>{controls}</div>' if title else ""
    return f'<section id="{name}" {render_key_attribute(name)}>{heading}{content}</section>'


def render_expandable(
    identity: str, kind: str, summary: str, body: Iterable[str], *, is_open: bool = False
) -> str:
    """Render an expandable row with CSS class `kind`.

    `identity` must be stable across checks.
    """
    state = ' open=""' if is_open else ""
    return (
        f'<details class="{kind}" {render_key_attribute("details", identity)}{state}>'
        f"<summary>{summary}</summary>{''.join(body)}</details>"
    )
