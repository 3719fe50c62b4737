"""Helpers for decoding queue data and escaping it for display."""


def to_text(value: bytes) -> str:
    """Decode UTF-8, preserving invalid bytes as surrogate escapes."""
    return value.decode("utf-8", "surrogateescape")


def to_bytes(text: str) -> bytes:
    """Encode text as UTF-8, reversing `to_text`."""
    return text.encode("utf-8", "surrogateescape")


def escape_unprintable(text: str) -> str:
    """Escape unprintable characters, including newlines, without truncating the text."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
