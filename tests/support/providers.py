"""A stand-in for providers of managed Redis: a proxy on loopback in front of a real server.

It refuses the commands of a row of `providers.PROVIDERS`, and changes INFO as that provider is
known to. It is no provider, and shows nothing beyond what their documentation says.
"""

import contextlib
import socket
import socketserver
import threading
from collections.abc import Iterator, Mapping, Sequence
from io import BufferedReader

import hiredis

from sturdis.access.redis.client import encode_command
from sturdis.model import providers, replies
from tests.support.servers import LOOPBACK

WITHOUT_KEY = "ERR Lua scripts without any input keys are not supported."
NO_QUOTA = "ERR max requests limit exceeded. Limit: 500000, Usage: 500000"

HIDDEN = dict.fromkeys(("total_system_memory", "mem_not_counted_for_evict", "process_id"))
NO_FILE = {"aof_enabled": "0", "connected_slaves": "1"}

INFO: Mapping[str, Mapping[str, str | None]] = {
    "elasticache": NO_FILE
    | {"os": "Amazon ElastiCache", "redis_version": "7.1.0"}
    | dict.fromkeys(("server_name", "valkey_version")),
    "elasticache-serverless": {"os": "Amazon ElastiCache"}
    | dict.fromkeys(("aof_enabled", "maxmemory", "maxmemory_policy", "maxclients")),
    "memorydb": NO_FILE | {"os": "Amazon MemoryDB"},
    "upstash": {"upstash_version": "1.13.3", "used_memory": "0"}
    | {"total_data_size": "2048", "max_data_size": "268435456"},
    **dict.fromkeys(("memorystore", "aiven", "digitalocean"), NO_FILE),
}
"""INFO fields that differ from a well-configured stock server. None removes a field."""

ONLY_FIELDS: Mapping[str, tuple[str, ...]] = {
    "upstash": (
        "redis_version", "redis_git_sha1", "redis_build_id", "redis_mode", "connected_clients",
        "maxclients", "used_memory", "used_memory_human", "maxmemory", "maxmemory_human",
        "maxmemory_policy", "total_connections_received", "total_commands_processed",
        "instantaneous_ops_per_sec", "evicted_clients", "expired_keys", "evicted_keys",
        "keyspace_hits", "keyspace_misses", "total_reads_processed", "total_writes_processed",
        "db0", "cluster_enabled",
    ),
}  # fmt: skip
"""All the stock fields in a provider's INFO. Upstash's are from a user's copy, of version 1.13."""

ONLY_SETTINGS: Mapping[str, tuple[str, ...]] = {
    "upstash": ("notify-keyspace-events",),
    "redis-cloud": ("activerehashing", "hash-max-listpack-entries", "notify-keyspace-events"),
}
"""Settings that CONFIG GET shows, of providers that refuse the others. Redis Cloud has more."""


class ProviderProxy(socketserver.ThreadingTCPServer):
    """The proxy. A test may change its attributes at any time."""

    daemon_threads = True

    def __init__(self, port: int, refuses: Sequence[str], info: Mapping[str, str | None]) -> None:
        super().__init__((LOOPBACK, 0), _Relay)
        self.backend = port
        self.refuses = refuses
        self.info = dict(info)
        self.only_fields: Sequence[str] | None = None
        """The fields of the real server's INFO that are passed on; None: all."""
        self.only_settings: Sequence[str] = ()
        """The settings that CONFIG GET shows, even if CONFIG is refused."""
        self.hides_settings_silently = False
        """Whether CONFIG GET of any other setting gets an empty reply, and not an error."""
        self.wants_keys = False
        self.answers_only: Sequence[str] | None = None
        """The commands still allowed after the quota is used up, or None if quota remains."""
        self.commands: list[str] = []

    @property
    def url(self) -> str:
        return f"redis://{LOOPBACK}:{self.server_address[1]}"

    def get_error(self, words: Sequence[bytes]) -> str | None:
        """Return the provider's error for a command, or None if the command is allowed."""
        name, *rest = (word.decode(errors="replace").lower() for word in words[:3])
        self.commands.append(name)
        if self.answers_only is not None and name not in self.answers_only:
            return NO_QUOTA
        if self._is_answered_config_get(words):
            return None
        if name in self.refuses or " ".join((name, *rest[:1])) in self.refuses:
            return f"ERR unknown command '{name}'"
        if self.wants_keys and name.startswith("eval") and rest[1] == "0":
            return WITHOUT_KEY
        return None

    def _is_answered_config_get(self, words: Sequence[bytes]) -> bool:
        return _is_config_get(words) and (
            self.hides_settings_silently or words[2].decode() in self.only_settings
        )

    def hides_setting(self, words: Sequence[bytes]) -> bool:
        """Return whether a command is a CONFIG GET that gets an empty reply."""
        is_silent = self.hides_settings_silently and _is_config_get(words)
        return is_silent and words[2].decode() not in self.only_settings

    def rewrite_info(self, reply: bytes) -> bytes:
        """Return the reply to INFO with the provider's fields."""
        fields = replies.parse(reply.decode().partition("\r\n")[2].removeprefix("txt:"))
        is_whole = "redis_version" in fields
        if self.only_fields is not None:
            fields = {name: value for name, value in fields.items() if name in self.only_fields}
        fields |= {name: value for name, value in self.info.items() if is_whole or name in fields}
        text = "".join(
            f"{name}:{value}\r\n" for name, value in fields.items() if value is not None
        ).encode()
        return b"$%d\r\n%s\r\n" % (len(text), text)


class _Relay(socketserver.BaseRequestHandler):
    server: ProviderProxy

    def handle(self) -> None:
        reader = hiredis.Reader()
        self.request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with (
            contextlib.suppress(OSError),
            socket.create_connection((LOOPBACK, self.server.backend)) as real,
            real.makefile("rb") as stream,
        ):
            while data := self.request.recv(65536):
                reader.feed(data)
                while args := reader.gets():
                    if error := self.server.get_error(args):
                        self.request.sendall(f"-{error}\r\n".encode())
                        continue
                    if self.server.hides_setting(args):
                        self.request.sendall(b"*0\r\n")
                        continue
                    real.sendall(encode_command(args))
                    reply = _read_reply(stream)
                    is_info = args[0].upper() == b"INFO" and reply[:1] in b"$="
                    self.request.sendall(self.server.rewrite_info(reply) if is_info else reply)


def _is_config_get(words: Sequence[bytes]) -> bool:
    return len(words) > 2 and [word.lower() for word in words[:2]] == [b"config", b"get"]


def _read_reply(stream: BufferedReader) -> bytes:
    line = stream.readline()
    if not line:
        raise ConnectionError
    if line[:1] not in b"$=*%~" or line[1:2] == b"-":
        return line
    size = int(line[1:])
    if line[:1] in b"$=":
        return line + stream.read(size + 2)
    return line + b"".join(
        _read_reply(stream) for _ in range(size * (2 if line[:1] == b"%" else 1))
    )


@contextlib.contextmanager
def rejecting_proxy(
    port: int, *commands: str, info: Mapping[str, str | None] | None = None
) -> Iterator[ProviderProxy]:
    """Run a proxy that refuses some commands, in front of the server at `port`."""
    with ProviderProxy(port, commands, info or {}) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,)).start()
        try:
            yield proxy
        finally:
            proxy.shutdown()


@contextlib.contextmanager
def fake_provider(key: str, port: int) -> Iterator[ProviderProxy]:
    """Run the stand-in for a well configured server of a provider."""
    provider = providers.PROVIDERS_BY_KEY[key]
    info = {} if provider.is_container else {**HIDDEN, **INFO.get(key, {})}
    with rejecting_proxy(port, *provider.refuses, info=info) as proxy:
        proxy.wants_keys = key == "elasticache-serverless"
        proxy.only_fields = ONLY_FIELDS.get(key)
        proxy.only_settings = ONLY_SETTINGS.get(key, ())
        proxy.hides_settings_silently = key == "upstash"
        yield proxy
