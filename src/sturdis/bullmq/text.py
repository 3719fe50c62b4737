"""Makes text from a queue's keys safe to print."""


def escaped(text: str) -> str:
    """Return a text as one line, whole, with unprintable characters escaped."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
