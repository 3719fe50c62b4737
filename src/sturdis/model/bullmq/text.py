"""Turns the bytes of a queue's keys into text, and makes that safe to print."""


def to_text(value: bytes) -> str:
    """Return bytes as text. Those that are not UTF-8 become lone surrogates, as in file names."""
    return value.decode("utf-8", "surrogateescape")


def to_bytes(text: str) -> bytes:
    """Return the bytes that `to_text` was given."""
    return text.encode("utf-8", "surrogateescape")


def escaped(text: str) -> str:
    """Return a text as one line, whole, with unprintable characters escaped."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
