"""Detect an application's Redis client, so that advice only mentions supported options."""

import tomllib
from collections.abc import Mapping, Sequence
from functools import cache
from importlib import resources
from typing import NamedTuple

import msgspec
from msgspec import Struct

from sturdis.health.doctor.diagnosis import OTHERWISE
from sturdis.health.doctor.facts import Client, QueueSamples, ServerActivity
from sturdis.health.doctor.logs.kinds import Remedy
from sturdis.health.doctor.rules import advice

UNKNOWN = "unknown"
OTHER = "other"
"""A client library other than the ones listed below."""

FALLBACKS: Mapping[str, tuple[str, ...]] = {
    "n8n": ("node",),
    "bull": ("ioredis", "node"),
    "ioredis": ("node",),
    "node-redis": ("node",),
    "glide": (),
    "bun": (),
    "python": (),
    OTHER: (),
    UNKNOWN: ("ioredis", "node"),
}
"""The clients to fall back to when `options.toml` has no advice for a given client."""

_SIGNS = {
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
    """Return the clients whose markers appear in the lowercase `text`."""
    text = text.replace(b"\\", b"/")
    return {
        client for client, markers in _SIGNS.items() if any(marker in text for marker in markers)
    }


def choose(*sources: set[str]) -> str:
    """Pick the client from the first non-empty set of candidates; `UNKNOWN` if ambiguous."""
    candidates = next(filter(None, sources), set())
    # Each library wraps the next, and users configure the outermost one.
    layers = ("n8n", "bull", "ioredis")
    if candidates and candidates <= {*layers}:
        return next(client for client in layers if any(client in source for source in sources))
    return next(iter(candidates)) if len(candidates) == 1 else UNKNOWN


def of_connections(connections: Sequence[Client]) -> str:
    """Return the client that all these connections use; `UNKNOWN` if they differ."""
    clients = set(map(_of_connection, connections))
    return clients.pop() if len(clients) == 1 else UNKNOWN


def _of_connection(connection: Client) -> str:
    if name := connection.library.partition("(")[0]:  # a framework may append a tag
        return min(named_in(f"{name.lower()}/".encode()), default=OTHER)
    # ioredis versions that do not report a name only support RESP2.
    return OTHER if connection.is_anonymous_resp3 else UNKNOWN


class Library(NamedTuple):
    """The client of a queue's workers, as a key of `FALLBACKS`."""

    client: str = UNKNOWN
    may_be_n8n: bool = False
    """Whether this looks like an n8n queue, configurable only by environment variables."""

    @property
    def is_node_bullmq(self) -> bool:
        """Whether to assume BullMQ for Node: nothing points to Bull or to the Python port."""
        return self.client not in ("bull", "python")

    @property
    def may_be_ioredis(self) -> bool:
        """Whether the client could be ioredis."""
        return "ioredis" in (self.client, *FALLBACKS[self.client])

    def steps(self, *remedies: Remedy) -> list[str]:
        """Return the steps for the given fixes, using this client's options."""
        steps = []
        for remedy in remedies:
            steps.append(remedy.do)
            for option in (options()[name] for name in remedy.options):
                steps += self._build_option_steps(option)
            steps.append(remedy.code if self.client != "n8n" else "")
        return list(dict.fromkeys(filter(None, steps)))

    def format_option_advice(self, *names: str) -> str:
        """Return the advice for the named options in `options.toml`."""
        return advice.steps(*self.steps(Remedy(options=names)))

    def format_advice(self, causes: Sequence[Remedy], *then: str) -> str:
        """Return the first available fix, then the extra steps, then the remaining fixes."""
        fix = next(filter(None, map(self.steps, causes)), [])
        main_steps = dict.fromkeys((*fix, *then))
        fallback_steps = [step for step in self.steps(*causes) if step not in main_steps]
        return advice.steps(*main_steps, *([OTHERWISE, *fallback_steps] if fallback_steps else ()))

    def _build_option_steps(self, option: Option) -> list[str]:
        steps = [self._select_text(option.environment)]
        if self.may_be_n8n and "n8n" in option.environment:
            steps.append(f"if you use n8n, {option.environment['n8n']}")
        if self.client != "n8n" and (code := self._select_text(option.code)):
            is_assumed = self.client == UNKNOWN and "ioredis" in option.code
            steps.append(f"if you use ioredis, {code}" if is_assumed else code)
        return steps

    def _select_text(self, texts: Mapping[str, str]) -> str:
        keys = (self.client, *FALLBACKS[self.client], "any")
        return next((texts[key] for key in keys if key in texts), "")


def library_of(queue: QueueSamples, activity: ServerActivity | None) -> Library:
    """Return the client of a queue's workers, or of the producers if no worker is connected."""
    if queue.after.is_bull:
        return Library("bull", may_be_n8n=queue.queue.name == "jobs")
    if activity is None:
        return Library()
    workers = activity.get_workers(queue.queue)
    client = of_connections(workers or activity.script_clients)
    # Before Redis 7.2 there is no lib-name, but Node encodes the queue's name and Python does not.
    names = {worker.name.partition(":w:")[0] for worker in workers}
    return Library("python" if client == UNKNOWN and names == {queue.queue.base} else client)
