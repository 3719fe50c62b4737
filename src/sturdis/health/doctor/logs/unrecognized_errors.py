"""Detects errors that match no known kind, finds their origin, and masks secrets."""

import json
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Literal

from sturdis.health.doctor.logs import consoles, error_attribution
from sturdis.health.doctor.logs.times import TIMESTAMP_PATTERN
from sturdis.model.bullmq.signature import (
    MASK,
    MAX_HEADLINE_LENGTH,
    compute_signature,
    extract_headline,
)
from sturdis.text.redaction import redact_passwords

ErrorOrigin = Literal["bullmq", "client", "application"]

ERROR_HINT_PATTERNS = {
    b"err": re.compile(rb"err\b"),
    b"failed": re.compile(rb"failed"),
    b"fatal": re.compile(rb"fatal"),
    b"unhandled": re.compile(rb"unhandled"),
    b"unhandledrejection": re.compile(rb"unhandled"),
    b"critical": re.compile(rb"critical"),
    b"panic": re.compile(rb"panic"),
    b"killed": re.compile(rb"killed"),
    b"oomkilled": re.compile(rb"oomkilled"),
    b"exited with": re.compile(rb"exited with"),
    b"unable to": re.compile(rb"unable to"),
    b"could not": re.compile(rb"could not"),
    b"cannot": re.compile(rb"cannot"),
    b"level": re.compile(rb'vel\\?": ?[56]0'),
}
"""Fast patterns for possible errors, keyed by the words a block must contain to be searched."""

CLASS_HINTS = {b"rror": re.compile(rb"rror"), b"xption": re.compile(rb"xception")}
"""Fast patterns for error class names, keyed by the suffix of their `text.extract_stems`."""

WARNING_HINTS = (re.compile(rb"warn"), re.compile(rb'vel\\?": ?40'))

MAX_TRACE_LINES = 30

_ANSI_COLOR_PATTERN = re.compile(r"\x1b?\[[0-9;]{1,24}m|\x00")
_PREAMBLE = re.compile(
    rf"(?:{error_attribution.PROCESS_PREFIX_REGEX}|\[Nest\] +\d+ +- +)*\|? ?"
    rf"(?:\[?(?:{TIMESTAMP_PATTERN.pattern}|1\d{{9,18}}\b)\]?:? ?(?:std(?:out|err) "
    r"[FP] |app\[\S+\]: )?)*",
    re.IGNORECASE,
)
_SERVER_LINE = re.compile(r"\d+:[MSCX] \d\d \w{3} ")
_ERROR_LEVEL = re.compile(
    r"(?<![\w=/'\".,-])(?<!(?i:level): )(?<!(?i:level|queue) )(?<!priority )(?<!(?i:queue): )"
    r"(?:ERROR|FATAL|CRITICAL|PANIC|ERR)\b[\]:! \t]"
    r"|(?i:[\[<|] ?(?:error|fatal) *[\]>|]|(?<![\w-])level=\"?(?:error|fatal)\b\"?(?= ))"
    r"|^\W*(?:\[[^]]*\] *)*(?:error|fatal|panic)[: \t]"
)
_WARNING_LEVEL = re.compile(
    r"(?<![\w=/-])WARN(?:ING)?[\]: \t]|(?i:(?:^\W*|[\[<|] ?|\blevel=)warn(?:ing)?[\]>|: \t])"
)
_NON_ERROR_LEVEL_PATTERN = re.compile(r"(?i:\b(?:info|debug|trace|verbose|notice)\b)|\bLOG\b")
_EXCEPTION_PATTERN = re.compile(
    r"(?<![\w.])(?!on[A-Z])[\w.]*(?:Error|Exception)(?: ?\[\w+\])?:(?= |$)"
)
_JOB_FAILED = re.compile(
    r"\b(?:job|execution) (?:\S+ ){0,3}(?<!not )(?<!\b0 )failed\b(?! jobs|=|:? \d+(?:$|,))",
    re.IGNORECASE,
)
_FAILURE_PATTERN = re.compile(
    r"^\W*(?:\[[^]]*\] *)*(?:error|unable to|could not|cannot) (?=\w)"
    r"|\bfailed (?:to|with|for|after) "
    r"|(?<=[a-z] )(?<!no )(?<!none )(?:failed(?::|\.?$)|error:)"
    r"|\bunhandled ?(?:promise ?)?rejection:"
    r"|\buncaught ?exception:|^killed$|\boomkilled\b|exited with code (?!0|143|130)(?=\d)",
    re.IGNORECASE,
)
_FALSE_POSITIVE_PATTERN = re.compile(
    r"\W*(?:(?:null|none|nil|false|undefined|0)\W*(?:$|[,}]|\w+[:=])|\d+ *[,}|]"
    r"|(?:report|track|handl|monitor|logg)(?:ing|ers?) (?:is |\w+ed\b)|rate\W+\d|count\W+\d"
    r"|\(node:\d+\)|\[function)",
    re.IGNORECASE,
)
"""Matches text after a word like `error` that indicates a counter, setting or empty field."""
_TRACE_LINE_PATTERN = re.compile(
    r"\s*(?:at \S.*[:)]|throw |raise |[\]})^]|\d+ \| )|\s{2,}(?:\W?[a-z]\w*\W?[: ]|['\"])"
)
"""Matches a stack frame, error property or quoted source line."""
_CONTROL_FLOW = re.compile(r"bullmq:(?:movedTo|rateLimit)|\b(?:Delayed|WaitingChildren)Error\b")
"""Matches control flow errors that processors throw to signal that they moved the job."""


@lru_cache(maxsize=64)
def _parse_line(line: bytes) -> tuple[str, str]:
    """Strip a line's prefix, timestamp and JSON wrapper. Return (text, JSON log level)."""
    content = line.decode(errors="replace")
    level = ""
    for _layer in range(3):  # Docker's JSON may hold the application's JSON
        content = _ANSI_COLOR_PATTERN.sub("", content).rstrip()
        if preamble := _PREAMBLE.match(content):
            content = content[preamble.end() :]
        if not content.lstrip().startswith('{"'):
            break
        try:
            fields = consoles.extract_fields(json.loads(content))
        except (ValueError, RecursionError):
            return content, "error" if re.search(r'"level": ?(?:[56]0|"error")', content) else level
        level = consoles.get_first_value(fields, consoles.LEVEL_KEYS) or level
        content = consoles.extract_message(fields)
    return content, level


def extract_error(line: bytes) -> str | None:
    """Return a line's error message without its timestamp and level, or None."""
    content, level = _parse_line(line)
    first_line = content.lstrip("\n").partition("\n")[0][:MAX_HEADLINE_LENGTH]
    if (
        _TRACE_LINE_PATTERN.match(first_line)
        or _SERVER_LINE.match(first_line)
        or _CONTROL_FLOW.search(first_line)
    ):
        return None
    if consoles.is_error_level(level):
        return None if _FALSE_POSITIVE_PATTERN.match(first_line) else content or "(no message)"
    for pattern in (_ERROR_LEVEL, _EXCEPTION_PATTERN, _JOB_FAILED, _FAILURE_PATTERN):
        match = pattern.search(first_line)
        if not match or _FALSE_POSITIVE_PATTERN.match(first_line, match.end()):
            continue
        if (
            pattern is _FAILURE_PATTERN
            and match[0].endswith(":")
            and first_line[match.end() :].strip().isdecimal()
        ):
            continue
        is_low_severity = level in ("10", "20", "30") or _NON_ERROR_LEVEL_PATTERN.search(
            f"{level} {first_line[: match.start()]}"
        )
        if is_low_severity and pattern in (_ERROR_LEVEL, _FAILURE_PATTERN):
            continue
        start = match.end() if pattern is _ERROR_LEVEL else 0
        return content.lstrip("\n")[start:].lstrip(" :|-\t") or first_line
    return None


def extract_warning(line: bytes) -> str:
    """Return the message of an application's line at WARN level, or an empty string."""
    content, level = _parse_line(line)
    if level.lower() in ("warn", "warning", "40"):
        return content
    match = _WARNING_LEVEL.search(content[:MAX_HEADLINE_LENGTH])
    if not match or _SERVER_LINE.match(content):
        return ""
    return content[match.end() :].lstrip(" :|-\t")


def extract_server_warning(line: bytes) -> str:
    """Return the message from a server warning line, or an empty string for other lines."""
    content, _level = _parse_line(line)
    return content.partition(" # ")[2][:MAX_HEADLINE_LENGTH] if _SERVER_LINE.match(content) else ""


def extract_details(line: bytes, following: Iterable[bytes]) -> list[str]:
    """Return an error's continuation lines, including its stack trace."""
    prefix = error_attribution.extract_prefix(line)
    message: list[str] = []
    trace: list[str] = []
    for next_line in following:
        if error_attribution.extract_prefix(next_line) != prefix:
            continue
        content, _level = _parse_line(next_line)
        if _TRACE_LINE_PATTERN.match(content):
            trace.append(content)
        elif trace or extract_error(next_line):
            break
        else:
            message.append(content)
    return message + trace if trace else []


def is_heading(error: str) -> bool:
    """Return whether a line is just a heading for an error on a later line."""
    return "AggregateError" in error or error.lower().endswith((":", "{", "error"))


_NODE_FRAME = re.compile(r"(?:^|\s)at ((?:[^\n()]{0,200}\()?[^\n()]{1,400}?):\d+:\d+")
_PYTHON_FRAME = re.compile(rb'File "([^"]+)", line \d')
_PACKAGE = re.compile(r".*(?:node_modules|-packages)/((?:@[^/]+/)?[^/]+)/")
_BULLMQ_PACKAGE_PATTERN = re.compile(r"bull(?:mq)?(?:-?v?\d[\d.]*)?|@taskforcesh/bullmq-pro")
_CLIENT_PACKAGE_PATTERN = re.compile(r"io(?:redis|valkey)|redis(?:-parser)?|@redis/.*|@valkey/.*")
_SKIPPED_FRAME_PATTERN = re.compile(
    r"(?:^|[( ])(?:node:|internal/|native|events\.js)|/classes/errors/"
    r"|node_modules/(?:cron-parser|msgpackr|luxon|lodash|semver|tslib|uuid)/"
)
"""Matches frames in Node.js and BullMQ's dependencies. Errors there are attributed to the caller.
"""
_NETWORK_ERROR_PATTERN = re.compile(r"\b(?:getaddrinfo|connect|read|write) E[A-Z]{2}|fetch failed")
_RETHROW_FRAME_PATTERN = re.compile(
    r"^async |callProcessJob|processFn|handlers\.|onFailed|/sandbox\.[jt]s"
    r"|Job\.finished|^[^(]*/bull/lib/job\.js"
)
"""Matches frames where BullMQ or Bull awaits application code or rethrows its errors."""


def find_error_origin(error: str, preceding: Sequence[bytes]) -> ErrorOrigin:
    """Determine where an error was thrown from its innermost stack frame.

    Errors from a processor also include worker frames, but further up the stack.

    Args:
        error: The error message and the stack trace that follows it.
        preceding: The preceding lines, where Python prints the innermost frame.
    """
    if re.match(r"(?:.*Error: )?BullMQ: ", error):
        return "bullmq"
    if _NETWORK_ERROR_PATTERN.search(
        error.partition("\n")[0]
    ):  # already attributed to another service
        return "application"
    frames = _NODE_FRAME.findall(error)
    if not frames and preceding and _parse_line(preceding[-1])[0].startswith(" "):
        paths = _PYTHON_FRAME.findall(b"\n".join(preceding))
        frames = [path.decode(errors="replace") for path in paths[-1:]]
    for raw_frame in frames:
        frame = re.sub(r"\\+", "/", raw_frame)
        if _SKIPPED_FRAME_PATTERN.search(frame):
            continue
        package = _PACKAGE.match(frame)
        if (
            package
            and _BULLMQ_PACKAGE_PATTERN.fullmatch(package[1])
            and not _RETHROW_FRAME_PATTERN.search(frame)
        ):
            return "bullmq"
        return (
            "client" if package and _CLIENT_PACKAGE_PATTERN.fullmatch(package[1]) else "application"
        )
    return "application"


_SENSITIVE_KEY_REGEX = (
    r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|key|credentials?|auth|signature|session)"
)
_SECRET_PATTERNS = (
    re.compile(r"((?:authorization|cookie)\W{0,2}[:=] *).*", re.IGNORECASE),
    re.compile(r"(\bAUTH +)(?!failed\b)\S+(?: +(?!failed\b)\S+)?"),  # with or without a username
    re.compile(r"(\bacl setuser +).+", re.IGNORECASE),
    re.compile(r"((?:\b(?:master|primary)auth| --pass| -u| --user) +)\S+"),
    re.compile(r"((?:PASS|SECRET|TOKEN|KEY)[A-Z_]{1,40}=)\S+"),  # such as SECRET_KEY_BASE
    re.compile(
        rf"({_SENSITIVE_KEY_REGEX}(?: provided| is| was)?\\?[\"']?(?: *[:=]+>? *| +(?=[\"'`])))"
        r"""(?:"[^"]*"|'[^']*'|`[^`]*`|\S+)""",
        re.IGNORECASE,
    ),
    re.compile(
        r"((?:\b(?:bearer|basic|auth|token|secret|api.?key)|password|requirepass| -[ap]) +(?:is )?)"
        r"(?!(?:authentication|for|is|was|has|not|or|and|in|must|expired|failed|invalid|missing"
        r"|required|provided|reset|refresh)\b)\S+",
        re.IGNORECASE,
    ),
    re.compile(r"()\b(?:(?:[sr]k|gh[opsu]|xox\w|whsec|glpat)[_-]|eyJ|AKIA)[\w.-]{8,}"),
    re.compile(r"()(?<![\w+/])(?=[a-zA-Z+/]*\d)[a-zA-Z0-9+/]{32,}=*"),
    re.compile(r"(\{|\bargs\b\W*).+"),  # an object or a command's arguments may be a job's data
)
"""Patterns for secrets. The first group is kept, and the rest of the match is masked."""


def build_masked_signature(error: str) -> str:
    """Return an error signature with passwords, tokens, objects and control codes removed."""
    line = redact_passwords(extract_headline(error))
    for pattern in _SECRET_PATTERNS:
        line = pattern.sub(rf"\1{MASK}", line)
    return "".join(filter(str.isprintable, compute_signature(line))) or MASK
