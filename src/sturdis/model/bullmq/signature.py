"""Computes error signatures for grouping occurrences of the same error.

`User 17 not found` and `User 18 not found` share a signature, but HTTP 401 and HTTP 429 do not.
"""

import re
from functools import lru_cache
from hashlib import sha256

from sturdis.text.redaction import redact_urls

MASK = "*"

# Length limits in characters. The first is larger so that long IDs do not affect the signature.
MAX_HEADLINE_LENGTH = 1_000
MAX_SIGNATURE_LENGTH = 200

ID_LENGTH = 8

_STACK_FRAME_PATTERN = re.compile(r"at .*(?::\d+\)?|\))")
_PREAMBLE_SUFFIXES = (":", " invocation in")

_URL_PATTERN = re.compile(r"(?<=\w://)(?:[^\s/@]*@)?([^\s/?#:'\"`)]*)[^\s'\"`)]*")
_MONTH_PATTERN = "(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]{0,6}"
_VARIABLE_VALUE_PATTERN = re.compile(
    r"(?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+"  # an email address
    r"|(?<![\w:/.-])[\w.-]*(?:/[\w.@%+-]+)+\.[A-Za-z]\w{0,4}\b"  # a file
    r"|(?<![\w:])\[?(?:[0-9a-f]{0,4}:){2,7}[0-9a-f]{1,4}\b\]?"  # an IPv6 address
    r"|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"
    rf"|\b(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)[a-z]{{0,6}},? )?(?:\d\d? "
    rf"{_MONTH_PATTERN}|{_MONTH_PATTERN}) +\d+"
)
_WORD_PATTERN = re.compile(r"[A-Za-z0-9_-]+")
_UNIT_PATTERN = re.compile(
    r"\* ?(?:[mµn]?s|(?:milli)?sec(?:ond)?s?|min(?:ute)?s?|h|hours?|days?|[ap]m"
    r"|bytes?|[kmg]?i?b)\b",
    re.IGNORECASE,
)
_ADJACENT_MASKS_PATTERN = re.compile(r"\*(?:[ :.,/+=]{0,2}\*)+")

_ERROR_CODE_PATTERN = re.compile(
    r"P[1-6]\d{3}|E\d{5}|TS\d{4}|(?:ORA|NJS)-\d+|AADSTS\d+|(?:ERR|ER)_[A-Z0-9_]+"
    r"|(?i:s3|ec2|utf-?8|base64|sha-?256|md5|ipv[46]|oauth2|http2|x509)"
)
"""Matches Prisma, MongoDB, TypeScript, Oracle, Entra, Node.js and MySQL error codes, and technical
terms containing digits."""

_CODE_PREFIX_PATTERN = re.compile(
    r"(?:(?<!zip )(?<!postal )(?<!promo )(?<!coupon )(?<!product )(?<!verification )code"
    r"|status|exit(?:ed)?(?: with)?|errno|sqlstate|signal|\bhttp(?:/[\d.]+)?)[\s\"':=(\[]*$",
    re.IGNORECASE,
)
_MAX_CODE_LENGTH = 5
"""The length of an SQLSTATE. Longer tokens are treated as IDs, even after the word `code`."""

_STATUS_PREFIX_PATTERN = re.compile(
    r"(?:^|\b(?:returned|responded|response|replied|answered|received|got|with)|error|exception)"
    r"[\s:(\[]*$"
    r"|\bfailed:\s*$"
    r"|(?:\b(?:request|api|fetch|upstream|webhook|server)\b|http).*(?:failed|[:(\[>])\s*$",
    re.IGNORECASE,
)
_STATUS_PHRASE_PATTERN = re.compile(
    r"(?:40[0-9]|41[035]|42[29]|50[0-4])[ :(-]+(?:Bad (?:Request|Gateway)|Unauthorized|Forbidden"
    r"|Payment Required|Not (?:Found|Acceptable|Implemented)|Method Not|Request Timeout|Conflict"
    r"|Gone|Payload Too|Unsupported Media|Unprocessable|Too Many|Internal Server"
    r"|Service Unavailable|Gateway Time)"
)
_STATUS_CODE_PATTERN = re.compile(r"[45][0-5]\d")
"""Matches HTTP and SMTP 4xx and 5xx status codes."""

_LOOKBEHIND_CHARS = 80
"""Number of characters to search before a number for a keyword that marks it as an error code."""

_ALPHABETIC_ID_PATTERN = re.compile(r"[a-f]{7,}|[a-z]{21,}")
_CAMEL_CASE_PART_PATTERN = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_PRONOUNCEABLE_PATTERN = re.compile(
    r"(?=..)[^aeiouy]{0,3}(?:[aeiouy]+[^aeiouy]{0,4})++", re.IGNORECASE
)
_MIN_RANDOM_LENGTH = 10
_MIN_RANDOM_SYLLABLES = 4


def extract_headline(message: str) -> str:
    """Extract the summary line from an error message.

    This is the first non-blank line. If that line only introduces the cause, as in Prisma errors,
    the last line is appended. Multi-line JSON, as in Zod errors, is joined into one line. Passwords
    in URLs are masked.
    """
    lines = [line for line in map(str.strip, message.splitlines()) if line] or [""]
    first = lines[0]
    rest = [line for line in lines[1:] if not _STACK_FRAME_PATTERN.fullmatch(line)]
    if first.endswith(("[", "{")):
        first = " ".join((first, *rest))
    elif rest and first.endswith(_PREAMBLE_SUFFIXES):
        first = f"{first.removesuffix(' in').removesuffix(':')}: {rest[-1]}"
    return redact_urls(first[: 2 * MAX_HEADLINE_LENGTH])[:MAX_HEADLINE_LENGTH]


def compute_signature(message: str) -> str:
    """Return an error's headline with IDs, numbers, times, paths and addresses masked as `*`.

    HTTP status codes, error codes and URL hosts are preserved.
    """
    return _mask_variable_parts(extract_headline(message))


def signature_id(message: str) -> str:
    """Return a short, shell-safe ID for an error's signature."""
    return sha256(compute_signature(message).encode(errors="replace")).hexdigest()[:ID_LENGTH]


@lru_cache(maxsize=256)
def _mask_variable_parts(line: str) -> str:
    line = _VARIABLE_VALUE_PATTERN.sub(MASK, _URL_PATTERN.sub(r"\1", " ".join(line.split())))
    line = _WORD_PATTERN.sub(lambda word: MASK if _is_variable_token(word) else word[0], line)
    return _ADJACENT_MASKS_PATTERN.sub(MASK, _UNIT_PATTERN.sub(MASK, line))[:MAX_SIGNATURE_LENGTH]


def _is_variable_token(match: re.Match[str]) -> bool:
    word = match[0]
    if any(map(str.isdigit, word)):
        return not _is_code(match)
    return bool(_ALPHABETIC_ID_PATTERN.fullmatch(word)) or _is_random(word)


def _is_code(match: re.Match[str]) -> bool:
    word = match[0]
    line = match.string
    if _ERROR_CODE_PATTERN.fullmatch(word):
        return True
    before = line[max(0, match.start() - _LOOKBEHIND_CHARS) : match.start()]
    after = line[match.end() :]
    if (
        len(word) > _MAX_CODE_LENGTH
        or re.match(r"[.,:]\d", after)
        or _UNIT_PATTERN.match(MASK + after)
    ):
        return False
    if _CODE_PREFIX_PATTERN.search(before):
        return True
    if _STATUS_PHRASE_PATTERN.match(line, match.start()):
        return True
    return bool(_STATUS_CODE_PATTERN.fullmatch(word) and _STATUS_PREFIX_PATTERN.search(before))


def _is_random(word: str) -> bool:
    """Return whether a mixed-case word looks random (like a nanoid) rather than camel case."""
    if len(word) < _MIN_RANDOM_LENGTH or word.islower() or word.isupper():
        return False
    syllables = _CAMEL_CASE_PART_PATTERN.findall(word)
    odd = sum(not _PRONOUNCEABLE_PATTERN.fullmatch(syllable) for syllable in syllables)
    return len(syllables) >= _MIN_RANDOM_SYLLABLES and odd > 1 and 4 * odd >= len(syllables)
