"""Recognizes the Redis client of an application, and words advice with that client's options."""

import tomllib
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from importlib import resources

import msgspec
from msgspec import Struct

from sturdis.doctor.logs.kinds import Remedy

UNKNOWN = "unknown"

FALLBACKS: Mapping[str, tuple[str, ...]] = {
    "n8n": ("node",),
    "bull": ("ioredis", "node"),
    "ioredis": ("node",),
    "node-redis": ("node",),
    "glide": (),
    "bun": (),
    "python": (),
    UNKNOWN: ("ioredis", "node"),
}
"""For each client, whose wording to use when `options.toml` has none for that client."""

_SIGNS = {
    "n8n": (
        b"node_modules/n8n", b"n8n ready on", b"n8n worker", b"n8n-worker", b"n8n-1 ",
        b"initializing n8n", b"problem with execution", b"redis after trying to connect for",
        b"lost redis connection. trying", b"failed to be processed too many times",
        b"enqueued execution", b"worker started execution", b"(execution id: ",
    ),
    "bull": (b"node_modules/bull/", b"more than maxstalledcount"),
    "ioredis": (b"ioredis/", b"[ioredis]", b"redis-parser/", b"maxretriesperrequesterror"),
    "node-redis": (b"@redis/client", b"node-redis", b"socketclosedunexpectedlyerror"),
    "glide": (b"valkey-glide", b"glidejs", b"glide_core", b"logger_core"),
    "bun": (b"err_redis_", b"bun-redis-client"),
    "python": (b"redis.exceptions", b"-packages/redis/", b"-packages/bullmq/", b"redis-py"),
}  # fmt: skip

NEEDS_CODE = "needs a change of code"


class Option(Struct, frozen=True, forbid_unknown_fields=True):
    """Advice on one setting, by client. An empty text means that the client has no such setting."""

    environment: Mapping[str, str] = {}
    code: Mapping[str, str] = {}


@cache
def options() -> Mapping[str, Option]:
    """Return the options of `options.toml` by name."""
    source = (resources.files(__package__) / "options.toml").read_text("utf-8")
    return msgspec.convert(tomllib.loads(source), dict[str, Option])


def named_in(text: bytes) -> set[str]:
    """Return the clients of which a lower-case text has signs."""
    text = text.replace(b"\\", b"/")
    return {client for client, signs in _SIGNS.items() if any(sign in text for sign in signs)}


def choose(*sources: set[str]) -> str:
    """Pick the client from the first non-empty set of candidates; `UNKNOWN` if ambiguous."""
    candidates = next(filter(None, sources), set())
    layers = (
        "n8n",
        "bull",
        "ioredis",
    )  # each is built on the next, and the outermost is configured
    if candidates and candidates <= {*layers}:
        return next(client for client in layers if any(client in source for source in sources))
    return next(iter(candidates)) if len(candidates) == 1 else UNKNOWN


def advice(remedies: Sequence[Remedy], client: str) -> str:
    """Return one step per line: first those on the server or in the environment, then code."""
    steps, changes = [], []
    assumes_ioredis = False
    for remedy in remedies:
        steps.append(remedy.do)
        for name in remedy.options:
            option = options()[name]
            steps.append(_worded(option.environment, client))
            changes.append(_worded(option.code, client))
            assumes_ioredis |= client == UNKNOWN and "ioredis" in option.code
        changes.append(remedy.code)
    steps, changes = _distinct(steps), _distinct(changes)
    if client == "n8n":
        return "\n".join(steps) or f"{NEEDS_CODE} in n8n: update it, or report the error there"
    if changes:
        label = NEEDS_CODE + (" (if the client is ioredis)" if assumes_ioredis else "")
        steps.append(f"{label}: {'; '.join(changes)}")
    return "\n".join(steps) or "{doctor}    examines the server and its queues"


def _worded(texts: Mapping[str, str], client: str) -> str:
    return next((texts[key] for key in (client, *FALLBACKS[client], "any") if key in texts), "")


def _distinct(steps: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(filter(None, steps)))
