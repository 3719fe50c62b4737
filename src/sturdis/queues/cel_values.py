"""Convert job fields to values that the Python CEL binding can handle without loss.

The binding cuts a string at NUL, and fails on a lone surrogate (half an emoji) or an integer beyond
64 bits. Such integers become doubles. Such characters are replaced by placeholder characters
("stand-ins"), both in the job and in the expression, so equality, substrings and lengths stay
exact.
"""

import re
from collections.abc import Mapping

from sturdis.access.bullmq.reader import Job
from sturdis.queues.data_filter import UnevaluableError, loads

TEXTS = ("id", "name", "state", "failedReason")
NUMBERS = ("attempts", "timestamp", "processedOn", "finishedOn", "delay", "priority")
VALUES = ("data", "opts", "returnvalue", "progress")
"""The variables of an expression: strings, integers (times are Unix times in ms), and JSON."""

ATTEMPTS = (b"atm", b"attemptsMade")
"""The attempt counter is `atm` since BullMQ 5, and `attemptsMade` in older versions and Bull."""

_SURROGATES = range(0xD800, 0xE000)

DISTINCT: Mapping[int, int] = {0: 0x10F7FF} | {code: code + 0x102000 for code in _SURROGATES}
"""Maps NUL and each surrogate to a unique placeholder in the last private-use plane."""

NEAREST: Mapping[int, int] = {0: 1} | dict.fromkeys(_SURROGATES, 0xD7FF)
"""Alternative placeholders that preserve sort order. All surrogates map to the same character."""

_UNSUPPORTED = re.compile("[\0\ud800-\udfff]")
STAND_IN = re.compile("[\U0010f7ff-\U0010ffff]")

DEEPEST = 200
"""Maximum nesting of a value that is passed to CEL, which converts it recursively."""


def value_of(job: Job, state: str, name: str) -> object:
    """Return the value of the CEL variable `name` for a job.

    Raises:
        UnevaluableError: The field holds something that CEL has no value for.
    """
    get = job.fields.get
    match name:
        case "id":
            return job.id.decode(errors="surrogateescape")
        case "state":
            return state
        case "attempts":
            return _whole_number(name, next(filter(None, map(get, ATTEMPTS)), b""))
    raw_value = get(name.encode(), b"")
    if name in NUMBERS:
        return _whole_number(name, raw_value)
    if name in TEXTS:
        return raw_value.decode(errors="surrogateescape")
    return loads(name, raw_value or b"null", _integer, float)


def _integer(digits: str) -> int | float:
    is_short = len(digits) <= len(str(2**64))
    return int(digits) if is_short and -(2**63) <= int(digits) < 2**64 else float(digits)


def _whole_number(name: str, raw_value: bytes) -> int:
    value = loads(name, raw_value or b"0", _integer, float)
    if isinstance(value, int | float) and abs(value) < 2**63 and value == int(value):
        return int(value)
    raise UnevaluableError(f"{name} is not an integer")


class Substitution:
    """Replaces unsupported characters with placeholders.

    Tracks whether anything was replaced, and whether the input already contained a placeholder.
    """

    def __init__(self, stand_ins: Mapping[int, int]) -> None:
        self._placeholders = stand_ins
        self.has_replaced = False
        self.has_met_stand_in = False

    def replace_in_value(self, value: object, depth: int = 0) -> object:
        """Recursively replace unsupported characters in a value's strings and keys.

        Raises:
            UnevaluableError: It is nested too deeply.
        """
        if isinstance(value, str):
            return self.replace_in_text(value)
        if depth > DEEPEST:
            raise UnevaluableError(f"a value is nested more than {DEEPEST} levels deep")
        if isinstance(value, dict):
            return {
                self.replace_in_text(key): self.replace_in_value(item, depth + 1)
                for key, item in value.items()
            }
        if isinstance(value, list):
            return [self.replace_in_value(item, depth + 1) for item in value]
        return value

    def replace_in_text(self, text: str) -> str:
        """Replace unsupported characters in a string with placeholders."""
        if not text.isascii() and STAND_IN.search(text):
            self.has_met_stand_in = True
        if not _UNSUPPORTED.search(text):
            return text
        self.has_replaced = True
        return text.translate(self._placeholders)

    def replace_in_expression(self, expression: str) -> str:
        """Replace unsupported characters in an expression, including escapes in string literals."""

        def replace_escape(match: re.Match[str]) -> str:
            if match["high"]:  # a surrogate pair, which is how JSON encodes emoji
                return bytes.fromhex(match["high"] + match["low"]).decode("utf-16-be")
            if digits := match["four"] or match["eight"] or match["nul"]:
                return self.replace_in_text(chr(int(digits, 16)))
            return match[0]

        def replace_literal(match: re.Match[str]) -> str:
            return match[0] if match["raw"] else _ESCAPE.sub(replace_escape, match[0])

        return _LITERAL.sub(replace_literal, self.replace_in_text(expression))


_LITERAL = re.compile(
    r"""(?P<raw>(?<!\w)[rR](?P<q>"{3}|'{3}|["']).*?(?P=q))|(?P<p>"{3}|'{3}|["'])(?:[^\\]|\\.)*?(?P=p)""",
    re.DOTALL,
)
_ESCAPE = re.compile(
    r"\\u(?P<high>d[89ab][0-9a-f]{2})\\u(?P<low>d[c-f][0-9a-f]{2})"
    r"|\\U(?P<eight>0000(?:0000|d[89a-f][0-9a-f]{2})|0010f[0-9a-f]{3})"
    r"|\\u(?P<four>0000|d[89a-f][0-9a-f]{2})|\\[x0](?P<nul>00)|\\.",
    re.DOTALL | re.IGNORECASE,
)
