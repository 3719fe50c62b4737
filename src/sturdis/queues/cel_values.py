"""Turns the fields of a job into values that CEL's Python binding takes without changing them.

The binding cuts a string at NUL, and fails on a lone surrogate (half an emoji) or an integer beyond
64 bits anywhere in a value. Such integers become doubles. Such characters get stand-ins, in the job
and in the expression alike, so equality, substrings and lengths stay exact.
"""

import re
from collections.abc import Mapping

from sturdis.jobs.reader import Job
from sturdis.queues.data_filter import UnevaluableError, loads

TEXTS = ("id", "name", "state", "failedReason")
NUMBERS = ("attempts", "timestamp", "processedOn", "finishedOn", "delay", "priority")
VALUES = ("data", "opts", "returnvalue", "progress")
"""What an expression can name: texts, whole numbers (times are Unix times in ms), and JSON."""

ATTEMPTS = (b"atm", b"attemptsMade")
"""Fields that count a job's attempts: of BullMQ since 5, and of older ones and Bull."""

_SURROGATES = range(0xD800, 0xE000)

DISTINCT: Mapping[int, int] = {0: 0x10F7FF} | {one: one + 0x102000 for one in _SURROGATES}
"""A stand-in for each character, from the end of the last private-use plane."""

NEAREST: Mapping[int, int] = {0: 1} | dict.fromkeys(_SURROGATES, 0xD7FF)
"""Stand-ins that sort as the characters do, but are not distinct."""

_UNSUPPORTED = re.compile("[\0\ud800-\udfff]")
STAND_IN = re.compile("[\U0010f7ff-\U0010ffff]")

DEEPEST = 200
"""Levels of nesting that are passed to CEL, which converts them recursively."""


def value_of(job: Job, state: str, name: str) -> object:
    """Return what an expression means by a name.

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
    stored = get(name.encode(), b"")
    if name in NUMBERS:
        return _whole_number(name, stored)
    if name in TEXTS:
        return stored.decode(errors="surrogateescape")
    return loads(name, stored or b"null", _integer, float)


def _integer(written: str) -> int | float:
    is_short = len(written) <= len(str(2**64))
    return int(written) if is_short and -(2**63) <= int(written) < 2**64 else float(written)


def _whole_number(name: str, stored: bytes) -> int:
    value = loads(name, stored or b"0", _integer, float)
    if isinstance(value, int | float) and abs(value) < 2**63 and value == int(value):
        return int(value)
    raise UnevaluableError(f"{name} is not a whole number")


class Substitution:
    """Replaces characters by stand-ins, and notes what it has met."""

    def __init__(self, stand_ins: Mapping[int, int]) -> None:
        self._stand_ins = stand_ins
        self.has_replaced = False
        self.has_met_stand_in = False

    def in_value(self, value: object, depth: int = 0) -> object:
        """Return a value with stand-ins in its strings and keys.

        Raises:
            UnevaluableError: It is nested too deeply.
        """
        if isinstance(value, str):
            return self.in_text(value)
        if depth > DEEPEST:
            raise UnevaluableError(f"a value is nested more than {DEEPEST} levels deep")
        if isinstance(value, dict):
            return {self.in_text(key): self.in_value(one, depth + 1) for key, one in value.items()}
        if isinstance(value, list):
            return [self.in_value(one, depth + 1) for one in value]
        return value

    def in_text(self, text: str) -> str:
        """Return a string with stand-ins."""
        if not text.isascii() and STAND_IN.search(text):
            self.has_met_stand_in = True
        if not _UNSUPPORTED.search(text):
            return text
        self.has_replaced = True
        return text.translate(self._stand_ins)

    def in_expression(self, expression: str) -> str:
        """Return an expression with stand-ins, also for the escapes in its string literals."""

        def in_escape(found: re.Match[str]) -> str:
            if found["high"]:  # a pair, as JSON writes an emoji
                return bytes.fromhex(found["high"] + found["low"]).decode("utf-16-be")
            if digits := found["four"] or found["eight"] or found["nul"]:
                return self.in_text(chr(int(digits, 16)))
            return found[0]

        def in_literal(found: re.Match[str]) -> str:
            return found[0] if found["raw"] else _ESCAPE.sub(in_escape, found[0])

        return _LITERAL.sub(in_literal, self.in_text(expression))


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
