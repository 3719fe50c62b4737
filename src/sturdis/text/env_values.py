"""The rules for reading a value from an environment variable.

A value gives the intended result, or a ValueError that names the cause. Errors never contain the
value, which may be a secret. Passwords are literal, and are not read through this module.
"""

import re

QUOTES = "\"'"

BOOLEANS = {
    **dict.fromkeys(("1", "true", "t", "yes", "y", "on"), True),
    **dict.fromkeys(("0", "false", "f", "no", "n", "off"), False),
}

_UNEXPANDED_REFERENCE = re.compile(r"\$\{\{.*?\}\}|\$\{\w+[^}]*\}|\$\(\w+\)|^\$[A-Z_]+\b")

_URL_SEPARATOR = re.compile(r"""[,;]*\s[\s,;]*|[,;]+(?=["']?(?:[A-Za-z][\w+.-]*://|@[/.~])|$)""")
"""A comma only separates items if a URL or file follows, because URLs can list recipients."""


def unwrap(value: str) -> str:
    """Remove the spaces and quotes that some env files and platforms keep around a value."""
    value = value.strip()
    is_quoted = len(value) > 1 and value[0] in QUOTES and value[-1] == value[0]
    # In `"a" "b"`, the quotes belong to the items.
    if is_quoted and value[0] not in value[1:-1]:
        return value[1:-1].strip()
    return value


def parse_text(value: str) -> str:
    """Return a single value, such as a path or a name."""
    text = unwrap(value)
    if _UNEXPANDED_REFERENCE.search(text):
        raise ValueError("it contains a reference to another variable that was not expanded")
    if text.startswith(tuple(QUOTES)) and text.count(text[0]) % 2:
        raise ValueError("a quote is not closed")
    return text


def parse_boolean(value: str) -> bool:
    """Return the state of a switch."""
    try:
        return BOOLEANS[parse_text(value).lower()]
    except KeyError:
        raise ValueError("it must be true or false") from None


def parse_urls(value: str) -> list[str]:
    """Split a list of URLs at spaces, line breaks, commas and semicolons."""
    return [parse_text(item) for item in _URL_SEPARATOR.split(parse_text(value)) if item]
