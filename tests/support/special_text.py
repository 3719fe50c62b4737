"""Generates names and passwords with the characters that parsers treat specially."""

import random

PIECES = (
    " ", "  ", '"', "'", "[old]", "[", "*", "?", "{a,b}", "\\", "\\n", "\\1", "#", "$HOME", "%s",
    "%[x]", "&", "é", "日本",
)  # fmt: skip

MARKER = "s3cret"
"""Part of every generated password, so that a leak is found however it is quoted."""


def generate_name(seed: object) -> str:
    """Return all the pieces in a random order."""
    return "".join(random.Random(str(seed)).sample(PIECES, len(PIECES)))  # noqa: S311


def generate_password(seed: object) -> str:
    return f"{generate_name(seed)}{MARKER}{generate_name((seed, 'end'))}"
