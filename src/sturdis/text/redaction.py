"""Redact passwords from messages that contain addresses, including malformed ones."""

import re
from collections.abc import Callable, Iterable, Iterator

MASK = "…"

QUOTED_MASK = "***"
"""The mask in a job's error, where an ellipsis means that the text was shortened."""

_SCHEME_PATTERN = r"(?:(?:redis|valkey|unix)[a-z+]*[:;]+[/\\]{1,2}|[a-z][a-z+]{1,11}:?//)"
_NEXT_URL_PATTERN = re.compile(r"\s\W?(?:rediss?|valkeys?|unix|https?|s3)://|\n", re.IGNORECASE)
_URL_START_PATTERN = re.compile(rf"(?<![a-z0-9])(?:{_SCHEME_PATTERN})|://", re.IGNORECASE)
_CLOSING_DELIMITERS = {"'": "'", '"': '"', "`": "`", "(": ")"}
_PUNCTUATION = "'\"`).,;:"

_ENDPOINT_PATTERN = re.compile(
    r"(?:\[[^\]]*\]|[^:@]*)(?::(?:[0-9]{1,5}|PORT))?(?:/[0-9A-Z]*)?(?:[?,]\w+=[^@]*)?"
    r"|/.*|\[USER@\].*"
)
"""Matches the part after the scheme in a URL without credentials, or in a help text placeholder."""

_NO_LOGIN_PATTERN = re.compile(
    r"""@?(?:\[[^\]]*\]|[^\s:@/?#"]*)(?::(?:[0-9]+|undefined|null|NaN))?"""
    r"""(?:,[\w.-]+:[0-9]+)*"""
    r"""(?:[/?#"]|['":`)\]}>,;.]*(?:\s|$))"""
)
"""Matches a host and port right after the scheme. A later @ then belongs to the path or query."""

_LOGIN_PATTERN = re.compile(r'(?!\[)[^\s"/?#:]*:[^\s"]*@(?!sha256:)')
_LONE_PASSWORD_PATTERN = re.compile(r'(?!/)[^\s"?]*@')

_PASSWORD_OPTION = r"[?&,;]\w*(?:password|pass|pwd|auth)="  # noqa: S105  its name, not its value
_PASSWORD_OPTION_PATTERN = re.compile(rf"({_PASSWORD_OPTION})[^\n]*?(?=$|\n|\s--)", re.IGNORECASE)
_URL_OPTION_PATTERN = re.compile(
    rf"""(://(?:(?!://)\S)*?{_PASSWORD_OPTION})\S+?(?=['"`).,;:]*(?:\s|$))""", re.IGNORECASE
)
_SCHEMELESS_LOGIN_PATTERN = re.compile(
    r"""(?:(?<=['(])|(?<=")(?<![Uu]ser "))(?!arn:)([\w./-]*:)(?!//)[^\n]*@(?!sha256:)(?=[\w\[/])"""
    r"""|(?<![^\s=])(?!arn:)([\w./-]*:)(?!//)\S*@(?!sha256:)(?=[\w\[/])"""
)
"""Matches USER:PASSWORD@, allowing spaces inside quotes. Excludes image references, ARNs and
Kubernetes user names."""
_BARE_CREDENTIAL_PATTERN = re.compile(
    r"""(?<![^\s'"(=])(?!\S*:[/\\]|\S*…@)[^\s'"(]\S*@(?=[\w.-]+:[0-9]+\b|localhost|\[|[0-9.]{7})"""
)

_ESCAPED_SLASH_PATTERN = re.compile(r"(?<!\\)\\+/")

_JSON_STRING_PATTERN = re.compile(r'"(?:[^"\\]|\\.)*+"|[^"]+', re.DOTALL)
"""Matches a JSON string, or the text between two."""

_REJECTED_DIRECTIVE_PATTERN = re.compile(
    r"(>>> '(?:sentinel )?(?:[\w-]*pass|masterauth|primaryauth|user) ).*", re.IGNORECASE
)


def redact_server_log(text: str) -> str:
    """Mask the passwords in a server's log, which quotes any config line that it rejects."""
    return _REJECTED_DIRECTIVE_PATTERN.sub(rf"\1{MASK}'", text)


def redact_urls(text: str) -> str:
    """Mask the logins and password options of the URLs in an application's text, such as an error.

    Unlike `redact_passwords`, this changes neither a URL without a login nor the text around URLs.
    """
    if "\\/" in text:  # PHP escapes the slashes in JSON
        unescaped = _ESCAPED_SLASH_PATTERN.sub("/", text)
        return text if (redacted := redact_urls(unescaped)) == unescaped else redacted
    if "://" not in text:
        return text
    if '","' in text:  # a URL in JSON ends with its string
        return '","'.join(map(redact_urls, text.split('","')))
    text = _URL_OPTION_PATTERN.sub(rf"\1{QUOTED_MASK}", text)
    parts = []
    position = 0
    for start, end in _find_urls(text, skip=_has_no_login):
        url = _mask_url(text[start.end() : end], QUOTED_MASK, is_redis=False)
        parts += [text[position : start.end()], url]
        position = end
    return "".join((*parts, text[position:]))


def redact_stored_value(value: bytes) -> bytes:
    """Apply `redact_urls` to a value from Redis. JSON stays valid."""
    if b"://" not in value and b"\\/" not in value:
        return value
    text = value.decode(errors="surrogateescape")
    if text.startswith(('["', '{"')):
        text = _JSON_STRING_PATTERN.sub(_redact_json_string, text)
    else:
        text = redact_urls(text)
    return text.encode(errors="surrogateescape")


def _redact_json_string(match: re.Match[str]) -> str:
    import json

    try:
        text = json.loads(match[0]) if match[0].startswith('"') else None
    except ValueError:
        text = None
    if text is None:
        return redact_urls(match[0])
    return match[0] if (redacted := redact_urls(text)) == text else json.dumps(redacted)


def redact_passwords(text: str, *, keep_users: bool = False, typed: Iterable[str] = ()) -> str:
    """Mask the passwords in any addresses in `text`, which may include raw user input.

    Args:
        text: The message to redact.
        keep_users: Preserve a bare username before an @. It could be a password, so
            only use this for text built from parsed addresses, such as a suggested
            command.
        typed: User arguments that may appear in the text. Each is masked up to its
            last @, because a regex cannot find the start of a password that contains
            spaces and quotes.
    """
    for word in sorted(_strip_option_names(typed), key=len, reverse=True):
        if "@" in word[1:]:
            masked = _PASSWORD_OPTION_PATTERN.sub(rf"\1{MASK}", word)
            masked = f"{MASK}@{masked.rpartition('@')[2]}" if "@" in masked else masked
            text = text.replace(repr(word), repr(masked)).replace(word, masked)
    text = _PASSWORD_OPTION_PATTERN.sub(rf"\1{MASK}", text)
    parts = []
    position = 0
    for start, end in _find_urls(text):
        before = text[position : start.start()]
        if "@" in text[start.end() : end] and (outer := re.search(r"[^\s'\"(=]*:\S*$", before)):
            # USER:PASS//WORD@HOST: what looked like a scheme is within a password
            head = before[: outer.start()] + outer[0].partition(":")[0]
            parts += [_mask_schemeless(head), _mask_url(f":{text[start.end() : end]}")]
        else:
            url = _mask_url(
                text[start.end() : end], keep_users=keep_users, is_redis=_is_redis_scheme(start[0])
            )
            parts += [_mask_schemeless(before), start[0], url]
        position = end
    parts.append(_mask_schemeless(text[position:]))
    return "".join(parts)


def _strip_option_names(args: Iterable[str]) -> list[str]:
    return [arg.partition("=")[2] if re.match(r"--[\w-]+=", arg) else arg for arg in args]


def _is_redis_scheme(scheme: str) -> bool:
    return re.match(r"red|valk|unix", scheme, re.IGNORECASE) is not None


def _find_urls(
    text: str, skip: Callable[[re.Match[str]], bool] | None = None
) -> Iterator[tuple[re.Match[str], int]]:
    """Yield the scheme of each URL, and the index where the URL ends."""
    position = 0
    while start := _URL_START_PATTERN.search(text, position):
        position = start.end()
        if not (skip and skip(start)):
            position = _find_url_end(text, start)
            yield start, position


def _has_no_login(start: re.Match[str]) -> bool:
    # A password can look like a port and a path, so an @ after a port is taken for a login's end.
    rest = start.string, start.end()
    if _LOGIN_PATTERN.match(*rest):
        return False
    if _is_redis_scheme(start[0]) and _LONE_PASSWORD_PATTERN.match(*rest):
        return False
    return not start[0].endswith("://") or bool(_NO_LOGIN_PATTERN.match(*rest))


def _find_url_end(text: str, start: re.Match[str]) -> int:
    """Return the index where a URL ends, allowing for whitespace inside its password."""
    boundary = _NEXT_URL_PATTERN.search(text, start.end())
    line = text[start.end() : boundary.start() if boundary else len(text)]
    word = re.split(r"\s", line, maxsplit=1)[0]
    before = re.sub(r"[\w-]+=$", "", text[: start.start()][-100:])  # as in 'REDIS_URL=redis://…'
    closing = _CLOSING_DELIMITERS.get(before[-1:])
    stripped = word.rstrip(_PUNCTUATION)
    is_open = closing is not None and closing in line.rpartition("@")[2]
    has_port = re.search(r"[^:@]:(?:[0-9]{1,5}|PORT)(?:/\w*)?$", stripped) is not None
    is_complete = has_port or ":" not in stripped
    if re.search("@(?!sha256:)", line[len(word) :]) and (
        is_open or word.startswith((":", "default:")) or not is_complete
    ):
        return start.end() + line.rindex("@") + 1
    return start.end() + len(word)


def _mask_url(
    rest: str, mask: str = MASK, *, keep_users: bool = False, is_redis: bool = True
) -> str:
    """Return the part of a URL after its scheme, with the password masked."""
    stripped = rest.rstrip(_PUNCTUATION)
    login, separator, endpoint = rest.rpartition("@")
    if not separator:
        if not is_redis or _ENDPOINT_PATTERN.fullmatch(stripped):
            return rest
        return f"{stripped.partition(':')[0]}:{mask}{rest[len(stripped) :]}"
    user, colon, _ = login.partition(":")
    is_path = login.startswith("/") and ".sock" in endpoint
    if login in ("USER", "[USER") or (not colon and (keep_users or is_path)):
        return rest
    if re.fullmatch(r"(?:localhost|[0-9.]{7,}):[0-9]+|[^:]+:2?63(?:79|80)", login):
        return mask  # HOST:PORT@PASSWORD
    is_user = colon and login != f"{user}:" and re.fullmatch(r"[\w.-]*", user)
    return f"{user}:{mask}@{endpoint}" if is_user else f"{mask}@{endpoint}"


def _mask_schemeless(text: str) -> str:
    if "@" not in text:
        return text
    text = _SCHEMELESS_LOGIN_PATTERN.sub(lambda match: f"{match[1] or match[2]}{MASK}@", text)
    return _BARE_CREDENTIAL_PATTERN.sub(f"{MASK}@", text)
