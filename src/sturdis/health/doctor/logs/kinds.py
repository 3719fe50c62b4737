"""Known log error types, loaded from the files in `table/`.

Findings are reported in table order, which lists causes before their symptoms.
"""

import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from importlib import resources
from typing import Literal

import msgspec
from msgspec import Struct

from sturdis.health.doctor.logs.text import extract_stems
from sturdis.model.report import Severity
from sturdis.model.steps import Precaution

MessagesBySource = Mapping[str, Sequence[str]]

MessageOrigin = Literal["messages", "network", "generic", "codes"]


class Remedy(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """An explanation and suggested fix. `findings` expands placeholders into commands."""

    why: str = ""
    do: str = ""
    """Client-independent steps to take on the server or in the environment."""
    options: Sequence[str] = ()
    """Client-specific settings, referenced by their names in `options.toml`."""
    code: str = ""
    """Steps that require application code changes."""


class LogErrorCause(Remedy, frozen=True):
    """A possible cause of an error. Fact names refer to `evidence.FACT_DESCRIPTIONS`."""

    shown_by: Sequence[str] = ()
    """Facts that each confirm this cause. If one holds, unconfirmed causes are omitted."""
    ruled_out_by: Sequence[str] = ()
    """Facts that each rule out this cause."""
    only_if_shown: bool = False
    """Whether to list this cause only when a fact in `shown_by` is true."""

    @property
    def is_outage(self) -> bool:
        """Whether the cause is that the server was not running."""
        return "was_up" in self.ruled_out_by


class LogErrorKind(Remedy, frozen=True):
    """An error type, with its messages and the explanation and advice for all its causes."""

    id: str
    severity: Severity | None = None
    """The severity, or None for a harmless message, whose `what` is printed as a note if set."""
    what: str = ""
    causes: Sequence[LogErrorCause] = ()
    """Possible causes, most likely first."""
    causes_of: str = ""
    """The ID of another kind to inherit the causes and `check` from."""
    refusal: str = ""
    """The `server_errors.ADVICE_BY_ERROR` key that provides defaults for `what` and `do`."""
    messages: MessagesBySource = {}
    """Messages that only Redis, its clients or BullMQ produce."""
    network: MessagesBySource = {}
    """Generic network errors, attributed to a service by their address or stack trace."""
    generic: MessagesBySource = {}
    """Generic phrases that only match if the line or its stack trace mentions Redis."""
    codes: MessagesBySource = {}
    """Error codes, handled like `network`. Only used if the log lacks the full message."""
    stack: str = ""
    """Stack trace pattern for `generic` messages, which replaces the check for a Redis mention."""
    unless: str = ""
    """Pattern that suppresses a message if it matches the surrounding text."""
    narrows: str = ""
    """ID of a broader kind, whose messages are reclassified as this kind if their address or
    command matches `where`."""
    where: str = ""
    follows: Sequence[str] = ()
    """Error kinds that can cause this one. `connection` expands to `CONNECTION_ERROR_KINDS`.

    A cause may be in the log, or be an active server finding that is equivalent to that kind."""
    follows_findings: Sequence[str] = ()
    """Further server findings that can cause this error. Here and below, a finding is named by its
    ID, optionally followed by a space and its variant."""
    same_as: Sequence[str] = ()
    """Equivalent server findings, in addition to those whose variant is `refusal`."""
    explains: Sequence[str] = ()
    """Server findings that this error is merged into, because it is one of their causes."""
    evidence_for: Sequence[str] = ()
    """Server findings that this error is merged into only while they are active."""
    adds_advice: Literal["before", "after", ""] = ""
    """Where this error's steps go when it is merged into a server finding. Empty omits them."""
    superseded_by: str = ""
    """The ID of a server finding that makes this error's advice irrelevant."""
    precautions: Sequence[Precaution] = ()
    """Warnings that apply to every step."""
    echoes: Sequence[str] = ()
    """Error kinds that describe the same problem better, and suppress this one if present."""
    only_with: Sequence[str] = ()
    """If set, only report this error when the log also contains one of these kinds."""
    at_start: bool = False
    """Whether the error prevents server startup, so a later successful start means it is resolved.
    """
    is_risk: bool = False
    """Whether the message only warns about a risk and does not currently block any jobs."""
    check: str = ""
    """A harmless step that tells the causes apart. It comes first, unless one is confirmed."""


CONNECTION_ERROR_KINDS = (
    "allowlist", "certificate", "certificate_expired", "certificate_name", "client_certificate",
    "cluster_nodes", "ipv6", "loopback", "max_clients", "no_password", "not_redis",
    "protected_mode", "quota", "refused", "reset", "sentinels", "socket_path", "socket_timeout",
    "tls_mismatch", "unknown_host", "unreachable", "url_as_host", "wrong_password",
)  # fmt: skip
"""Error kinds that prevent a client from connecting or staying connected."""

_COMMANDS = (
    "auth|blmove|brpoplpush|bzpopmin|client|cluster|config|eval|evalsha|hello|info|lmove|lpos|"
    "multi|script|select|sentinel|setinfo|subscribe|unlink|xadd|xread|xtrim|zpopmin"
)

WORD_GAP_PATTERN = r"[^a-z0-9\n]{1,12}"
"""Matches separators between words, since logging and pasting alter quotes, escapes and spaces."""

PLACEHOLDER_PATTERNS = {
    "{}": r"[^\n]{0,200}?",
    "{id}": r"[^\s]{1,200}",
    "{slot}": r"[0-9]{1,5}",
    "{n}": r"(?P<value>[0-9]{1,12})(?![0-9])",
    "{address}": r"""(?P<value>[^\s'",]{1,300}:[0-9]{1,5})(?![0-9])""",
    "{host}": r"""(?P<value>[^\s'",]{1,300})""",
    "{name}": r"(?P<value>[^\s:]{1,300}):",
    "{command}": rf"(?P<value>{_COMMANDS})\b",
    "{policy}": r"(?P<value>(?:allkeys|volatile|optimistic)-(?:lru|lfu|lrm|ttl|random|volatile))",
}
"""Patterns for message placeholders. Only the `value` group is ever printed."""

_ADDRESS_PLACEHOLDERS = frozenset({"{address}", "{host}", "{name}"})
_OPTIONAL_ADDRESS = ("{address}", "network")

_TOKEN_PATTERN = re.compile(r"\{[a-z]*\}|[a-z0-9]+")


@dataclass(frozen=True, eq=False)
class MessageTemplate:
    """A known error message. Matching ignores case and punctuation."""

    text: str
    kind: LogErrorKind
    origin: MessageOrigin
    source: str

    @cached_property
    def tokens(self) -> Sequence[str]:
        """The message's words and placeholders, in lowercase."""
        return _TOKEN_PATTERN.findall(self.text.lower())

    @cached_property
    def words(self) -> frozenset[bytes]:
        """The message's words, excluding placeholders."""
        return frozenset(
            token.encode() for token in self.tokens if token not in PLACEHOLDER_PATTERNS
        )

    @cached_property
    def stems(self) -> frozenset[bytes]:
        """The message's words with hex digits removed, used to skip blocks that cannot match."""
        return frozenset(extract_stems(b" ".join(self.words)).split())

    @cached_property
    def has_address(self) -> bool:
        """Whether the message has a placeholder for an address or a host."""
        return not _ADDRESS_PLACEHOLDERS.isdisjoint(self.tokens)

    @cached_property
    def pattern(self) -> re.Pattern[bytes]:
        """A regex for the message in lowercase text. Starts with a literal for speed."""
        first, *rest = self.tokens
        parts = [first, rf"(?<![a-z0-9]{first})"]
        for token in rest:
            if token in _ADDRESS_PLACEHOLDERS:
                parts.append(
                    rf"""[ \t]+["']?{PLACEHOLDER_PATTERNS[token]}"""
                )  # a gap would eat the :: of ::1
            else:
                parts.append(
                    PLACEHOLDER_PATTERNS[token]
                    if token == "{}"  # noqa: S105  a placeholder, not a secret
                    else WORD_GAP_PATTERN + PLACEHOLDER_PATTERNS.get(token, token)
                )
        # ioredis has `connect ETIMEDOUT` without an address, and any command may be unknown.
        if self.tokens[-1] == "{command}" or (self.tokens[-1], self.origin) == _OPTIONAL_ADDRESS:
            parts[-1] = f"(?:{parts[-1]})?"
        return re.compile("".join(parts).encode())

    def render(self, value: str) -> str:
        """Return the message with `value` in its placeholder, or an ellipsis if that is empty."""
        if not value:
            return re.sub(r"\{[a-z]*\}", "…", re.sub(r" \{[a-z]+\}$", "", self.text))
        filled, count = re.subn(
            r"\{[a-z]+\}", lambda _: value, self.text.replace("{}", "…").replace("{slot}", "…")
        )
        return filled if count else f"{filled} ({value})"


@cache
def load_kinds() -> Mapping[str, LogErrorKind]:
    """Return all error kinds keyed by ID, in table order."""
    files = sorted((resources.files(__package__) / "table").iterdir(), key=lambda file: file.name)
    rows = [row for file in files for row in tomllib.loads(file.read_text("utf-8"))["kind"]]
    table = {kind.id: kind for kind in msgspec.convert(rows, list[LogErrorKind])}
    for name, kind in table.items():
        source = table[kind.causes_of or name]
        table[name] = msgspec.structs.replace(kind, causes=source.causes, check=source.check)
    return table


@cache
def load_messages() -> Sequence[MessageTemplate]:
    """Return the message templates for all error kinds."""
    return tuple(message for kind in load_kinds().values() for message in _iter_messages(kind))


def _iter_messages(kind: LogErrorKind) -> Iterator[MessageTemplate]:
    origins: Mapping[MessageOrigin, MessagesBySource] = {
        "messages": kind.messages,
        "network": kind.network,
        "generic": kind.generic,
        "codes": kind.codes,
    }
    for origin, by_source in origins.items():
        for source, texts in by_source.items():
            yield from (MessageTemplate(text, kind, origin, source) for text in texts)


def refine_kind(kind: LogErrorKind, value: str) -> LogErrorKind:
    """Return a more specific kind that matches the address or command, or `kind` itself."""
    for narrower in load_kinds().values():
        if narrower.narrows == kind.id and re.search(narrower.where, value):
            return narrower
    return kind


def expand_kind_ids(ids: Sequence[str]) -> set[str]:
    """Replace `connection` with the kinds that it stands for."""
    return {*ids, *(CONNECTION_ERROR_KINDS if "connection" in ids else ())} - {"connection"}
