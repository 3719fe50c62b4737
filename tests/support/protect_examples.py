"""Reads the files in examples/protect, and the commands in their guide."""

import re

from tests.documents import ROOT

EXAMPLES = ROOT / "examples/protect"


def fill_in_settings(**values: str) -> str:
    """Return sturdis.env.example with the given values, each of which must have a line there."""
    text = (EXAMPLES / "sturdis.env.example").read_text()
    for name, value in values.items():
        text, count = re.subn(rf"(?m)^#?{name}=.*", f"{name}={value}", text)
        assert count == 1, name
    return text


def read_guide_lines(start: str) -> list[str]:
    """Return the guide's lines that begin with the given text."""
    lines = map(str.strip, (ROOT / "docs/protect.md").read_text().splitlines())
    return [line for line in lines if line.startswith(start)]
