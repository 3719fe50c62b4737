"""The signature of an error: what its occurrences have in common.

`User 17 not found` and `User 18 not found` are one error. HTTP 401 and HTTP 429 are two.
"""

import re
from functools import lru_cache
from hashlib import sha256

MASK = "*"

MAX_HEADLINE, MAX_SIGNATURE = 1_000, 200
"""Limits in characters. The first is larger, so that long ids do not change a signature."""

ID_LENGTH = 8

_STACK_FRAME = re.compile(r"at .*(?::\d+\)?|\))")
_INTRODUCTIONS = (":", " invocation in")

_PASSWORD = re.compile(r"(://[^\s/:@]*:)[^\s/]+@")
_URL = re.compile(r"(?<=\w://)(?:[^\s/@]*@)?([^\s/?#:'\"`)]*)[^\s'\"`)]*")
_MONTH = "(?:Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)[a-z]{0,6}"
_VALUE = re.compile(
    r"(?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+"  # an email address
    r"|(?<![\w:/.-])[\w.-]*(?:/[\w.@%+-]+)+\.[A-Za-z]\w{0,4}\b"  # a file
    r"|(?<![\w:])\[?(?:[0-9a-f]{0,4}:){2,7}[0-9a-f]{1,4}\b\]?"  # an IPv6 address
    r"|\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b"
    rf"|\b(?:(?:Mon|Tue|Wed|Thu|Fri|Sat|Sun)[a-z]{{0,6}},? )?(?:\d\d? {_MONTH}|{_MONTH}) +\d+"
)
_WORD = re.compile(r"[A-Za-z0-9_-]+")
_UNIT = re.compile(
    r"\* ?(?:[mµn]?s|(?:milli)?sec(?:ond)?s?|min(?:ute)?s?|h|hours?|days?|[ap]m"
    r"|bytes?|[kmg]?i?b)\b",
    re.IGNORECASE,
)
_MASKS = re.compile(r"\*(?:[ :.,/+=]{0,2}\*)+")

_CODE = re.compile(
    r"P[1-6]\d{3}|E\d{5}|TS\d{4}|(?:ORA|NJS)-\d+|AADSTS\d+|(?:ERR|ER)_[A-Z0-9_]+"
    r"|(?i:s3|ec2|utf-?8|base64|sha-?256|md5|ipv[46]|oauth2|http2|x509)"
)
"""Codes of Prisma, MongoDB, TypeScript, Oracle, Entra, Node and MySQL, and terms with digits."""

_BEFORE_CODE = re.compile(
    r"(?:(?<!zip )(?<!postal )(?<!promo )(?<!coupon )(?<!product )(?<!verification )code"
    r"|status|exit(?:ed)?(?: with)?|errno|sqlstate|signal|\bhttp(?:/[\d.]+)?)[\s\"':=(\[]*$",
    re.IGNORECASE,
)
_MAX_CODE = 5
"""The length of an SQLSTATE. Longer tokens are treated as IDs, even after the word `code`."""

_BEFORE_STATUS = re.compile(
    r"(?:^|\b(?:returned|responded|response|replied|answered|received|got|with)|error|exception)"
    r"[\s:(\[]*$"
    r"|(?:\b(?:request|api|fetch|upstream|webhook|server)\b|http).*(?:failed|[:(\[>])\s*$",
    re.IGNORECASE,
)
_STATUS_WITH_PHRASE = re.compile(
    r"(?:40[0-9]|41[035]|42[29]|50[0-4])[ :(-]+(?:Bad (?:Request|Gateway)|Unauthorized|Forbidden"
    r"|Payment Required|Not (?:Found|Acceptable|Implemented)|Method Not|Request Timeout|Conflict"
    r"|Gone|Payload Too|Unsupported Media|Unprocessable|Too Many|Internal Server"
    r"|Service Unavailable|Gateway Time)"
)
_STATUS = re.compile(r"[45][0-5]\d")
"""Matches the 4xx and 5xx status codes of HTTP and SMTP."""

_CONTEXT = 80
"""How many characters before a number are searched for a word that marks it as an error code."""

_LETTERS_ONLY_ID = re.compile(r"[a-f]{7,}|[a-z]{21,}")
_SYLLABLES = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_PRONOUNCEABLE = re.compile(r"(?=..)[^aeiouy]{0,3}(?:[aeiouy]+[^aeiouy]{0,4})++", re.IGNORECASE)
_MIN_RANDOM_LENGTH, _MIN_RANDOM_SYLLABLES = 10, 4


def headline(message: str) -> str:
    """Return the line of an error that says what happened.

    That is the first line with text. If it only introduces the cause, as Prisma's does, the last
    line is added. JSON that is spread over lines, as Zod's is, is joined. Passwords in URLs are
    masked.
    """
    lines = [line for line in map(str.strip, message.splitlines()) if line] or [""]
    first = lines[0]
    rest = [line for line in lines[1:] if not _STACK_FRAME.fullmatch(line)]
    if first.endswith(("[", "{")):
        first = " ".join((first, *rest))
    elif rest and first.endswith(_INTRODUCTIONS):
        first = f"{first.removesuffix(' in').removesuffix(':')}: {rest[-1]}"
    return _PASSWORD.sub(r"\1***@", first[: 2 * MAX_HEADLINE])[:MAX_HEADLINE]


def signature(message: str) -> str:
    """Return an error's headline with `*` for its ids, numbers, times, files and addresses.

    HTTP statuses and error codes stay, and so does the host of a URL.
    """
    return _masked(headline(message))


def signature_id(message: str) -> str:
    """Return a short name for an error's signature, which needs no quotes in a shell."""
    return sha256(signature(message).encode(errors="replace")).hexdigest()[:ID_LENGTH]


@lru_cache(maxsize=256)
def _masked(line: str) -> str:
    line = _VALUE.sub(MASK, _URL.sub(r"\1", " ".join(line.split())))
    line = _WORD.sub(lambda word: MASK if _varies(word) else word[0], line)
    return _MASKS.sub(MASK, _UNIT.sub(MASK, line))[:MAX_SIGNATURE]


def _varies(match: re.Match[str]) -> bool:
    word = match[0]
    if any(map(str.isdigit, word)):
        return not _is_code(match)
    return bool(_LETTERS_ONLY_ID.fullmatch(word)) or _is_random(word)


def _is_code(match: re.Match[str]) -> bool:
    word, line = match[0], match.string
    if _CODE.fullmatch(word):
        return True
    before, after = line[max(0, match.start() - _CONTEXT) : match.start()], line[match.end() :]
    if len(word) > _MAX_CODE or re.match(r"[.,:]\d", after) or _UNIT.match(MASK + after):
        return False
    if _BEFORE_CODE.search(before):
        return True
    if _STATUS_WITH_PHRASE.match(line, match.start()):
        return True
    return bool(_STATUS.fullmatch(word) and _BEFORE_STATUS.search(before))


def _is_random(word: str) -> bool:
    """Return whether letters of both cases are random, as in a nanoid, rather than camel case."""
    if len(word) < _MIN_RANDOM_LENGTH or word.islower() or word.isupper():
        return False
    syllables = _SYLLABLES.findall(word)
    odd = sum(not _PRONOUNCEABLE.fullmatch(syllable) for syllable in syllables)
    return len(syllables) >= _MIN_RANDOM_SYLLABLES and odd > 1 and 4 * odd >= len(syllables)
