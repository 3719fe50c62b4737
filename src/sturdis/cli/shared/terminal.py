"""Terminal width detection and color styling that untrusted text cannot spoof."""

import os
import re
import shutil
import sys
from collections.abc import Iterator

from sturdis.text.units import escape_controls

# Minimum, default and maximum width of running text, in columns.
MIN_WIDTH = 40
DEFAULT_WIDTH = 80
MAX_WIDTH = 100

STYLES = {
    "bold": "1",
    "red": "1;31",
    "green": "1;32",
    "yellow": "1;33",
    "cyan": "1;36",
    "command": "36",
}
"""ANSI codes for each style. Basic colors adapt to dark and light terminal themes."""

# A job's error message can contain ANSI codes too. Ours end with a random number, which
# `encode` removes. It escapes all others.
_STYLE_NONCE = str(int.from_bytes(os.urandom(6)))
_STYLE_MARKER_PATTERN = re.compile(f"\x1b\\[([0-9;]+);{_STYLE_NONCE}m")
_RESET = "0"


def is_terminal(stream: object) -> bool:
    """Return whether `stream` is a terminal. Accepts None for a closed standard stream."""
    return bool(getattr(stream, "isatty", lambda: False)())


def has_color(stream: object) -> bool:
    """Return whether color output is enabled for `stream`."""
    is_disabled = os.environ.get("NO_COLOR") or os.environ.get("TERM") == "dumb"
    return is_terminal(stream) and not is_disabled


def get_text_width(stream: object) -> int:
    """Return the width at which to wrap text written to `stream`."""
    if not is_terminal(stream):
        return DEFAULT_WIDTH
    return min(max(shutil.get_terminal_size().columns, MIN_WIDTH), MAX_WIDTH)


def colorize(text: str, style: str, stream: object = None) -> str:
    """Mark up `text` with one of `STYLES` for printing through `Output`.

    If `stream` is omitted, the result works for both stdout and stderr, because `Output` strips
    styles on streams without color.
    """
    streams = (sys.stdout, sys.stderr) if stream is None else (stream,)
    if not text or style not in STYLES or not any(map(has_color, streams)):
        return text
    return f"\x1b[{STYLES[style]};{_STYLE_NONCE}m{text}\x1b[{_RESET};{_STYLE_NONCE}m"


def strip_styles(text: str) -> str:
    """Remove the style markers added by `colorize`."""
    return _STYLE_MARKER_PATTERN.sub("", text)


def iter_spans(text: str) -> Iterator[tuple[str, str]]:
    """Split styled text into (text, style name) pairs. Unstyled text has an empty name."""
    style_names = {codes: name for name, codes in STYLES.items()}
    first, *rest = _STYLE_MARKER_PATTERN.split(text)
    yield first, ""
    for codes, part in zip(rest[::2], rest[1::2], strict=True):
        yield part, style_names.get(codes, "")


def encode(text: str, stream: object) -> bytes:
    """Encode text for `stream`, escaping all control sequences except our own."""
    # Invalid UTF-8 fragments can form a control character when concatenated.
    text = text.encode(errors="surrogateescape").decode(errors="surrogateescape")
    is_colored = has_color(stream)
    parts = []
    for part, style in iter_spans(text):
        if style and is_colored:
            parts.append(f"\x1b[{STYLES[style]}m{escape_controls(part)}\x1b[{_RESET}m")
        else:
            parts.append(escape_controls(part))
    return "".join(parts).encode(errors="surrogateescape")
