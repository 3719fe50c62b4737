"""Detect an application's Redis client, so that advice only mentions supported options."""

import tomllib
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import resources
from typing import NamedTuple

import msgspec
from msgspec import Struct

from sturdis.health.doctor.facts import ClientConnection, QueueSamples, ServerActivity
from sturdis.health.doctor.logs.kinds import Remedy
from sturdis.model.bullmq.applications import N8N
from sturdis.model.causes import order_fixes
from sturdis.model.steps import Steps, StepsLike, collect_steps

UNKNOWN_CLIENT = "unknown"
OTHER_CLIENT = "other"
"""A client library other than the ones listed below."""

CLIENT_FALLBACKS: Mapping[str, tuple[str, ...]] = {
    "n8n": ("node",),
    "bull": ("ioredis", "node"),
    "ioredis": ("node",),
    "node-redis": ("node",),
    "glide": (),
    "bun": (),
    "python": (),
    OTHER_CLIENT: (),
    UNKNOWN_CLIENT: ("ioredis", "node"),
}
"""The clients to fall back to when `options.toml` has no advice for a given client."""

_CLIENT_MARKERS = {
    "n8n": (
        b"node_modules/n8n", b"n8n ready on", b"n8n worker", b"n8n-worker", b"n8n-1 ",
        b"initializing n8n", b"problem with execution", b"redis after trying to connect for",
        b"lost redis connection. trying", b"failed to be processed too many times",
        b"enqueued execution", b"worker started execution", b"(execution id: ",
    ),
    "bull": (b"node_modules/bull/", b"more than maxstalledcount"),
    "ioredis": (
        b"ioredis/", b"iovalkey/", b"[ioredis]", b"redis-parser/", b"maxretriesperrequesterror",
    ),
    "node-redis": (b"@redis/client", b"node-redis", b"socketclosedunexpectedlyerror"),
    "glide": (b"valkey-glide", b"glidejs", b"glide_core", b"logger_core"),
    "bun": (b"err_redis_", b"bun-redis-client"),
    "python": (b"redis.exceptions", b"-packages/redis/", b"-packages/bullmq/", b"redis-py"),
}  # fmt: skip


class ClientOptionAdvice(Struct, frozen=True, forbid_unknown_fields=True):
    """Per-client advice for a setting. Empty if the client does not support the setting."""

    environment: Mapping[str, str] = {}
    code: Mapping[str, str] = {}


@cache
def load_client_options() -> Mapping[str, ClientOptionAdvice]:
    """Load the client options from `options.toml`, keyed by name."""
    source = (resources.files(__package__) / "options.toml").read_text("utf-8")
    return msgspec.convert(tomllib.loads(source), dict[str, ClientOptionAdvice])


def detect_clients_in_text(text: bytes) -> set[str]:
    """Return the clients whose markers appear in the lowercase `text`."""
    text = text.replace(b"\\", b"/")
    return {
        client
        for client, markers in _CLIENT_MARKERS.items()
        if any(marker in text for marker in markers)
    }


def choose_client(*sources: set[str]) -> str:
    """Pick a client from the first non-empty set, or `UNKNOWN_CLIENT` if it is ambiguous."""
    candidates = next(filter(None, sources), set())
    # Each library wraps the next, and users configure the outermost one.
    layers = ("n8n", "bull", "ioredis")
    if candidates and candidates <= {*layers}:
        return next(client for client in layers if any(client in source for source in sources))
    return next(iter(candidates)) if len(candidates) == 1 else UNKNOWN_CLIENT


def detect_common_client(connections: Sequence[ClientConnection]) -> str:
    """Return the client used by all connections, or `UNKNOWN_CLIENT` if they differ."""
    clients = set(map(_detect_client, connections))
    return clients.pop() if len(clients) == 1 else UNKNOWN_CLIENT


def _detect_client(connection: ClientConnection) -> str:
    if name := connection.library.partition("(")[0]:  # a framework may append a tag
        return min(detect_clients_in_text(f"{name.lower()}/".encode()), default=OTHER_CLIENT)
    # ioredis versions that do not report a name only support RESP2.
    return OTHER_CLIENT if connection.is_anonymous_resp3 else UNKNOWN_CLIENT


class ClientLibrary(NamedTuple):
    """The client library used by a queue's workers, as a `CLIENT_FALLBACKS` key."""

    client: str = UNKNOWN_CLIENT
    may_be_n8n: bool = False
    """Whether this looks like an n8n queue, configurable only by environment variables."""

    @property
    def is_node_bullmq(self) -> bool:
        """Whether to assume BullMQ for Node.js, because neither Bull nor Python was detected."""
        return self.client not in ("bull", "python")

    @property
    def may_be_ioredis(self) -> bool:
        """Whether the client could be ioredis."""
        return "ioredis" in (self.client, *CLIENT_FALLBACKS[self.client])

    def steps(self, *remedies: Remedy) -> list[str]:
        """Return the steps for the given fixes, using this client's options."""
        steps = []
        for remedy in remedies:
            steps.append(remedy.do)
            for option in (load_client_options()[name] for name in remedy.options):
                steps += self._build_option_steps(option)
            steps.append(remedy.code if self.client != "n8n" else "")
        return list(dict.fromkeys(filter(None, steps)))

    def format_option_advice(self, *names: str) -> Steps:
        """Return the steps for the named options in `options.toml`."""
        return collect_steps(self.steps(Remedy(options=names)))

    def format_advice(self, causes: Sequence[Remedy], *then: StepsLike) -> Steps:
        """Return the first available fix, then the extra steps, then the remaining fixes."""
        return order_fixes(map(self.steps, causes), then)

    def _build_option_steps(self, option: ClientOptionAdvice) -> list[str]:
        steps = [self._select_text(option.environment)]
        if self.may_be_n8n and "n8n" in option.environment:
            steps.append(f"if you use n8n, {option.environment['n8n']}")
        if self.client != "n8n" and (code := self._select_text(option.code)):
            is_assumed = self.client == UNKNOWN_CLIENT and "ioredis" in option.code
            steps.append(f"if you use ioredis, {code}" if is_assumed else code)
        return steps

    def _select_text(self, texts: Mapping[str, str]) -> str:
        keys = (self.client, *CLIENT_FALLBACKS[self.client], "any")
        return next((texts[key] for key in keys if key in texts), "")


def detect_library(queue: QueueSamples, activity: ServerActivity | None) -> ClientLibrary:
    """Detect the workers' client library, or the producers' if no worker is connected."""
    if queue.after.is_bull:
        return ClientLibrary("bull", may_be_n8n=N8N.may_own(queue.queue))
    if activity is None:
        return ClientLibrary()
    workers = activity.get_workers(queue.queue)
    client = detect_common_client(workers or activity.script_clients)
    # Before Redis 7.2 there is no lib-name, but Node encodes the queue's name and Python does not.
    names = {worker.name.partition(":w:")[0] for worker in workers}
    return ClientLibrary(
        "python" if client == UNKNOWN_CLIENT and names == {queue.queue.base} else client
    )
