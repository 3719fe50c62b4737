"""A stand-in for Dragonfly: a real server behind a proxy that answers as Dragonfly does.

It follows measurements and the source of Dragonfly 1.40.1; no registry has its program. The proxy
forwards each command, or another one whose reply is Dragonfly's.
"""

import contextlib
import re
import socket
import socketserver
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import hiredis

from sturdis.redis.client import packed
from tests.integration.servers import LOOPBACK, Server, start_server

PLAIN, EMULATED, UNDECLARED = "no flags", "--lock_on_hashtags", "allow-undeclared-keys"
"""How it was started: which scripts may use keys that they do not declare."""

LACKING = {b"BGREWRITEAOF", b"WAITAOF", b"PSYNC", b"SYNC", b"HPEXPIREAT", b"HPEXPIRE"}

CRON = "* * * * *"
"""Its snapshot_cron."""

INFO = """
    local text = redis.call('INFO', unpack(ARGV, 1, #ARGV - 1))
    text = text:gsub('valkey_version:[^\\n]*\\n', ''):gsub('server_name:[^\\n]*\\n', '')
    text = text:gsub('aof_[^\\n]*\\n', ''):gsub('maxclients:[^\\n]*\\n', '')
    text = text:gsub('cluster_enabled:[^\\n]*\\n', '')
    text = text:gsub('run_id:[^\\n]*\\n', ''):gsub('repl_backlog_[^\\n]*\\n', '')
    text = text:gsub('master_repl_offset:[^\\n]*\\n', ''):gsub('master_replid2:[^\\n]*\\n', '')
    text = text:gsub('unexpected_error_replies:[^\\n]*\\n', ''):gsub('module:[^\\n]*\\n', '')
    text = text:gsub(',keys_with_volatile_items=%d+', '')
    if not text:find('\\ndb0:') then
        text = text:gsub('# Keyspace\\r\\n', '%0db0:keys=0,expires=0\\r\\n')
    end
    text = text:gsub('redis_version:[^\\r\\n]*', ARGV[#ARGV])
    return (text:gsub('rdb_changes_since_last_save', 'rdb_changes_since_last_success_save'))"""

VERSIONS = "redis_version:7.4.0\r\ndragonfly_version:df-v1.40.1"

UNDECLARED_KEY = b"ERR script tried accessing undeclared key"
ERROR = "return redis.error_reply(ARGV[1])"
USES_ARGUMENTS = re.compile(rb"redis\.call\('\w+', ARGV\[1\]")


def _refusal(words: Sequence[bytes]) -> str:
    """Return Dragonfly's error for a command that Redis accepts; empty: there is none."""
    match words:
        case [name, *_] if name in LACKING:
            return f"ERR unknown command `{name.decode()}`"
        case [b"XSETID", _key, _id, _more, *_]:
            return "ERR wrong number of arguments for 'xsetid' command"
        case [b"FUNCTION", subcommand, *_] if subcommand != b"FLUSH":
            return "ERR Unknown subcommand or wrong number of arguments. Try FUNCTION HELP."
        case [b"REPLICAOF" | b"SLAVEOF", _host, b"0"]:
            return "ERR port is out of range"
        case [b"CLIENT", b"KILL", b"TYPE", *_]:
            return "ERR syntax error"
    return ""


class _Dragonfly(socketserver.ThreadingTCPServer):
    daemon_threads = True
    mode: str
    server: Server

    def answered_by(self, words: Sequence[bytes]) -> Sequence[str | bytes | int]:
        """Return the command whose reply is Dragonfly's to `words`."""
        name = words[0].upper()
        if error := _refusal([word.upper() for word in words]):
            return ["EVAL_RO", ERROR, 0, error]
        if name == b"INFO":
            return ["EVAL_RO", INFO, 0, *words[1:], VERSIONS]
        if name == b"HELLO":  # it accepts a name with a blank
            return words[:2]
        if name == b"CONFIG" and words[1].upper() == b"GET" and words[2] != b"maxmemory":
            found = (words[2], CRON) if words[2] == b"snapshot_cron" else ()
            return ["EVAL_RO", "return ARGV", 0, *found]
        if name in {b"EVAL", b"EVALSHA"} and not self._allows(words):
            return ["EVAL", ERROR, 0, UNDECLARED_KEY]
        return words

    def _allows(self, words: Sequence[bytes]) -> bool:
        """Return whether a script may run; BullMQ's, known by their digest, use undeclared keys."""
        count = int(words[2])
        uses_others = words[0].upper() == b"EVALSHA" or USES_ARGUMENTS.search(words[1])
        if self.mode == UNDECLARED or not count or not uses_others:
            return True
        used = [*words[3 : 3 + count], *(words[3 + count :][:1] if words[0] == b"EVAL" else ())]
        return self.mode == EMULATED and all(b"{" in key for key in used)


class _Forwarder(socketserver.BaseRequestHandler):
    server: _Dragonfly

    def handle(self) -> None:
        reader = hiredis.Reader()
        with (
            contextlib.suppress(OSError),
            socket.create_connection((LOOPBACK, self.server.server.port)) as backend,
        ):
            back = threading.Thread(target=self._answer, args=(backend,), daemon=True)
            back.start()
            while data := self.request.recv(65536):
                reader.feed(data)
                while (words := reader.gets()) is not False:
                    backend.sendall(packed(self.server.answered_by(words)))
            backend.shutdown(socket.SHUT_WR)
            back.join()

    def _answer(self, backend: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := backend.recv(65536):
                self.request.sendall(data)
        with contextlib.suppress(OSError):
            self.request.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def standing_in(folder: Path, mode: str = EMULATED) -> Iterator[str]:
    """Give the address of what answers as a Dragonfly that was started in this mode."""
    with with_backend(folder, mode) as (address, _server):
        yield address


@contextlib.contextmanager
def with_backend(folder: Path, mode: str = EMULATED) -> Iterator[tuple[str, Server]]:
    """Give that address, and the real server behind it."""
    with (
        start_server(folder, "--maxmemory", "256mb") as server,
        _Dragonfly((LOOPBACK, 0), _Forwarder) as proxy,
    ):
        proxy.mode, proxy.server = mode, server
        serving = threading.Thread(target=proxy.serve_forever, args=(0.01,))
        serving.start()
        try:
            yield f"redis://{LOOPBACK}:{proxy.server_address[1]}", server
        finally:
            proxy.shutdown()
            serving.join()
