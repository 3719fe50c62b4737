"""Convert job fields to values that the Python CEL binding can handle without loss.

The binding cuts a string at NUL, and fails on a lone surrogate (half an emoji) or an integer beyond
64 bits. Such integers become doubles. Such characters are replaced by placeholder characters
("stand-ins"), both in the job and in the expression, so equality, substrings and lengths stay
exact.
"""

import re
from collections.abc import Mapping

from sturdis.access.bullmq.reader import RawJob
from sturdis.queues.data_filter import FilterEvaluationError, loads

STRING_VARIABLES = ("id", "name", "state", "failedReason")
INTEGER_VARIABLES = ("attempts", "timestamp", "processedOn", "finishedOn", "delay", "priority")
JSON_VARIABLES = ("data", "opts", "returnvalue", "progress")
"""Expression variables by type: string, integer and JSON. Times are Unix milliseconds."""

ATTEMPT_COUNT_FIELDS = (b"atm", b"attemptsMade")
"""The attempt counter is `atm` since BullMQ 5, and `attemptsMade` in older versions and Bull."""

_SURROGATES = range(0xD800, 0xE000)

UNIQUE_PLACEHOLDERS: Mapping[int, int] = {0: 0x10F7FF} | {
    code: code + 0x102000 for code in _SURROGATES
}
"""Maps NUL and each surrogate to a unique placeholder in the last private-use plane."""

ORDER_PRESERVING_PLACEHOLDERS: Mapping[int, int] = {0: 1} | dict.fromkeys(_SURROGATES, 0xD7FF)
"""Alternative placeholders that preserve sort order. All surrogates map to the same character."""

_UNSUPPORTED_CHAR_PATTERN = re.compile("[\0\ud800-\udfff]")
PLACEHOLDER_PATTERN = re.compile("[\U0010f7ff-\U0010ffff]")

MAX_NESTING_DEPTH = 200
"""Maximum nesting depth for values passed to CEL, which converts them recursively."""


def get_variable_value(job: RawJob, state: str, name: str) -> object:
    """Return the value of the CEL variable `name` for a job.

    Raises:
        FilterEvaluationError: The field value cannot be represented in CEL.
    """
    get = job.fields.get
    match name:
        case "id":
            return job.id.decode(errors="surrogateescape")
        case "state":
            return state
        case "attempts":
            return _parse_int_field(name, next(filter(None, map(get, ATTEMPT_COUNT_FIELDS)), b""))
    raw_value = get(name.encode(), b"")
    if name in INTEGER_VARIABLES:
        return _parse_int_field(name, raw_value)
    if name in STRING_VARIABLES:
        return raw_value.decode(errors="surrogateescape")
    return loads(name, raw_value or b"null", _parse_json_int, float)


def _parse_json_int(digits: str) -> int | float:
    is_short = len(digits) <= len(str(2**64))
    return int(digits) if is_short and -(2**63) <= int(digits) < 2**64 else float(digits)


def _parse_int_field(name: str, raw_value: bytes) -> int:
    value = loads(name, raw_value or b"0", _parse_json_int, float)
    if isinstance(value, int | float) and abs(value) < 2**63 and value == int(value):
        return int(value)
    raise FilterEvaluationError(f"{name} is not an integer")


class CharacterReplacer:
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
            FilterEvaluationError: The value is nested too deeply.
        """
        if isinstance(value, str):
            return self.replace_in_text(value)
        if depth > MAX_NESTING_DEPTH:
            raise FilterEvaluationError(
                f"a value is nested more than {MAX_NESTING_DEPTH} levels deep"
            )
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
        if not text.isascii() and PLACEHOLDER_PATTERN.search(text):
            self.has_met_stand_in = True
        if not _UNSUPPORTED_CHAR_PATTERN.search(text):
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
            return match[0] if match["raw"] else _ESCAPE_PATTERN.sub(replace_escape, match[0])

        return _STRING_LITERAL_PATTERN.sub(replace_literal, self.replace_in_text(expression))


_STRING_LITERAL_PATTERN = re.compile(
    r"""(?P<raw>(?<!\w)[rR](?P<q>"{3}|'{3}|["']).*?(?P=q))|(?P<p>"{3}|'{3}|["'])(?:[^\\]|\\.)*?(?P=p)""",
    re.DOTALL,
)
_ESCAPE_PATTERN = re.compile(
    r"\\u(?P<high>d[89ab][0-9a-f]{2})\\u(?P<low>d[c-f][0-9a-f]{2})"
    r"|\\U(?P<eight>0000(?:0000|d[89a-f][0-9a-f]{2})|0010f[0-9a-f]{3})"
    r"|\\u(?P<four>0000|d[89a-f][0-9a-f]{2})|\\[x0](?P<nul>00)|\\.",
    re.DOTALL | re.IGNORECASE,
)
