"""A stand-in for Dragonfly: a real server behind a proxy that answers as Dragonfly does.

It follows the replies in dragonfly_replies/ and the source of Dragonfly 1.40.1; no registry has its
program. It is full when `CONFIG SET maxmemory` is below the memory in use. It then refuses each
growing command, also in a script that has written already.

It differs in these ways: scripts run in Lua 5.1, one thread runs all commands, a transaction is not
aborted by a refusal, and a script without keys may use any key.
"""

import contextlib
import fnmatch
import hashlib
import re
import socket
import socketserver
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from io import BufferedReader
from pathlib import Path

import hiredis

from sturdis.access.redis.client import encode_command
from sturdis.model import replies
from tests.support.servers import LOOPBACK, Server, start_server

# How it was started: which scripts may use keys that they do not declare. `EMULATED` includes
# --cluster_mode=emulated.
PLAIN = "no flags"
EMULATED = "--lock_on_hashtags"
UNDECLARED = "allow-undeclared-keys"

CRON = "* * * * *"
"""Its snapshot_cron."""

MAXMEMORY = 256 << 20

UNSUPPORTED_COMMANDS = {
    b"BGREWRITEAOF",
    b"WAITAOF",
    b"PSYNC",
    b"SYNC",
    b"HPEXPIREAT",
    b"HPEXPIRE",
    b"FT._LIST",
}

DENYOOM_COMMANDS = {
    b"APPEND", b"GETEX", b"GETSET", b"HEXPIRE", b"HINCRBY", b"HINCRBYFLOAT", b"HMSET", b"HSET",
    b"HSETNX", b"LINSERT", b"LPUSH", b"LPUSHX", b"LSET", b"MSET", b"PSETEX", b"RPUSH", b"RPUSHX",
    b"SADD", b"SDIFFSTORE", b"SET", b"SETEX", b"SETNX", b"SETRANGE", b"SINTERSTORE", b"SUNIONSTORE",
    b"XADD", b"XGROUP", b"ZADD", b"ZINTERSTORE", b"ZRANGESTORE", b"ZUNIONSTORE", b"RPOPLPUSH",
    b"LMOVE",
}  # fmt: skip
"""Commands rejected when out of memory: DENYOOM ones, RPOPLPUSH (recorded) and LMOVE."""

OPTIONAL_SECTIONS = {"tiered", "persistence", "transaction", "commandstats", "errorstats", "acl"}
"""Sections that a bare INFO leaves out."""

LIVE_INFO_FIELDS = {
    "process_id", "tcp_port", "uptime_in_seconds", "connected_clients", "blocked_clients",
    "used_memory", "used_memory_rss", "total_commands_processed", "loading", "role",
    "connected_slaves", "master_replid", "master_host", "master_port", "master_link_status",
    "master_sync_in_progress", "slave_repl_offset",
}  # fmt: skip
"""Fields of INFO that are taken from the real server; the others are as recorded."""

CLIENT_FIELDS = ("id", "addr", "laddr", "fd", "name", "age", "idle", "db", "lib-name", "lib-ver")

SCRIPT_PRELUDE = """
local redis = (function(real)
    local mode, refused = '%s', {%s}
    local function tag(key) return key:match('{(.-)}') or key end
    local declared = {}
    for _, key in ipairs(KEYS) do declared[mode == 'tags' and tag(key) or key] = true end
    local function refusal(name, ...)
        if refused[name:upper()] then return 'ERR Out of memory' end
        if mode == 'any' or #KEYS == 0 then return end
        for _, key in ipairs(real.pcall('COMMAND', 'GETKEYS', name, ...)) do
            if not declared[mode == 'tags' and tag(key) or key] then
                return 'ERR script tried accessing undeclared key, key: ' .. key
            end
        end
    end
    local judged = {}
    for name, value in pairs(real) do judged[name] = value end
    judged.acl_check_cmd = nil
    function judged.pcall(...)
        local why = refusal(...)
        if why then return {err = why} end
        return real.pcall(...)
    end
    function judged.call(...)
        local why = refusal(...)
        if why then error({err = 'ERR Error running script: @user_script:2: -' .. why}) end
        return real.call(...)
    end
    return judged
end)(redis);
"""
"""Lua code prepended to each script to validate every command that it calls."""

CommandArgs = Sequence[bytes]
ReplyRewriter = Callable[[bytes], bytes]
"""Turns the real server's reply into Dragonfly's; both are in RESP."""


def read_recording(name: str) -> str:
    """Read a file of recorded Dragonfly replies."""
    return (Path(__file__).parent / "dragonfly_replies" / f"{name}.txt").read_text()


def parse_sections(text: str) -> dict[str, dict[str, str]]:
    """Return the INFO fields, grouped by section title."""
    parts = (part.partition("\n") for part in re.split(r"(?m)^# ", text)[1:])
    return {title.strip(): replies.parse(fields) for title, _end, fields in parts}


def _get_command_error(words: CommandArgs) -> str:
    """Return Dragonfly's error for a command that Redis accepts, or an empty string."""
    match words:
        case [name, *_] if name in UNSUPPORTED_COMMANDS:
            return f"ERR unknown command `{name.decode()}`"
        case [b"XSETID", _key, _id, _more, *_]:
            return "ERR wrong number of arguments for 'xsetid' command"
        case [b"FUNCTION", subcommand, *_] if subcommand != b"FLUSH":
            return (
                f"ERR Unknown subcommand or wrong number of arguments for '{subcommand.decode()}'."
                " Try FUNCTION HELP."
            )
        case [b"REPLICAOF" | b"SLAVEOF", _host, b"0"]:
            return "ERR port is out of range"
        case [b"CLIENT", b"KILL", b"TYPE", *_]:
            return "ERR syntax error"
    return ""


def _get_script_error(script: bytes) -> str:
    if script.startswith(b"#!"):
        return "ERR user_script:2: unexpected symbol near '#'"
    return "ERR Invalid flag: allow-oom" if script.startswith(b"--!df flags=allow-oom") else ""


def _encode_bulk(text: str) -> bytes:
    return b"$%d\r\n%s\r\n" % (len(text.encode()), text.encode())


def _reply_with(reply: bytes) -> tuple[CommandArgs, ReplyRewriter]:
    return [b"PING"], lambda _reply: reply


def _error(text: str) -> tuple[CommandArgs, ReplyRewriter]:
    return _reply_with(f"-{text}\r\n".encode())


def _make_rewriter(rewrite: Callable[[str], str]) -> ReplyRewriter:
    """Return a function that rewrites text replies but not errors or QUEUED."""

    def rewrite_reply(reply: bytes) -> bytes:
        if not reply.startswith((b"$", b"=")):
            return reply
        return _encode_bulk(rewrite(reply.partition(b"\r\n")[2][:-2].decode().removeprefix("txt:")))

    return rewrite_reply


def _rewrite_client_list(text: str) -> str:
    template = replies.parse_subfields(read_recording("client-list").splitlines()[-1], between=" ")
    lines = []
    for line in text.splitlines():
        real = replies.parse_subfields(line, between=" ")
        fields = template | {name: real.get(name, "") for name in CLIENT_FIELDS}
        fields["name"] = fields["name"] or fields["id"]
        lines.append(" ".join(f"{name}={value}" for name, value in fields.items()) + "\n")
    return "".join(lines)


class _Dragonfly(socketserver.ThreadingTCPServer):
    daemon_threads = True

    def __init__(self, server: Server, folder: Path, mode: str) -> None:
        super().__init__((LOOPBACK, 0), _Forwarder)
        self.server = server
        self.mode = mode
        self.scripts: dict[bytes, bytes] = {}
        self.settings = dict(
            line.partition("\t")[::2] for line in read_recording("config-get-all").splitlines()
        )
        self.settings |= {"maxmemory": str(MAXMEMORY), "dbfilename": "dump", "snapshot_cron": CRON}
        self.settings["dir"] = str(folder)
        self.changed = {"last_success_save": str(int(time.time()))}
        """Fields of INFO that only Dragonfly has."""

    def translate(self, words: CommandArgs) -> tuple[CommandArgs, ReplyRewriter]:
        """Return the command to send to the real server, and a rewriter for its reply."""
        upper = [word.upper() for word in words[:5]]
        if error := _get_command_error(upper):
            return _error(error)
        if upper[0] in DENYOOM_COMMANDS and self._is_full():
            self.changed["oom_rejections"] = str(
                replies.get_int_field(self.changed, "oom_rejections") + 1
            )
            return _error("ERR Out of memory")
        if upper[0].startswith(b"EVAL"):
            return self._translate_script(upper[0], *words[1:])
        return self._translate_server_command(upper, words) or (words, bytes)

    def _translate_server_command(
        self, upper: CommandArgs, words: CommandArgs
    ) -> tuple[CommandArgs, ReplyRewriter] | None:
        translation: tuple[CommandArgs, ReplyRewriter] | None = None
        match upper:
            case [b"INFO", *_]:
                requested = {word.decode().lower() for word in words[1:]}
                translation = (
                    [b"INFO", b"all"],
                    _make_rewriter(lambda text: self._rewrite_info(text, requested)),
                )
            case [b"HELLO", *_]:  # Dragonfly allows spaces in client names
                translation = words[:2], bytes
            case [b"CLIENT", b"LIST", *_]:
                translation = words, _make_rewriter(_rewrite_client_list)
            case [b"CONFIG", b"GET", *_]:
                names = fnmatch.filter(self.settings, words[2].decode().replace("-", "_"))
                translation = _reply_with(
                    encode_command([w for name in names for w in (name, self.settings[name])])
                )
            case [b"CONFIG", b"SET", *_]:
                translation = self._set(words)
            case [b"SCRIPT", b"LOAD", _script]:
                error = _get_script_error(words[2])
                translation = (
                    _error(error) if error else _reply_with(_encode_bulk(self._load(words[2])))
                )
            case [b"SCRIPT", b"EXISTS", *_]:
                flags = (b":%d\r\n" % (digest in self.scripts) for digest in words[2:])
                translation = _reply_with(b"*%d\r\n%s" % (len(words) - 2, b"".join(flags)))
            case [b"SAVE"]:
                translation = words, self._record_save
            case [b"CLUSTER", b"NODES"] if self.mode == EMULATED:
                address = f"{LOOPBACK}:{self.server_address[1]}@{self.server_address[1]}"
                translation = _reply_with(
                    _encode_bulk(f"{40 * 'a'} {address} myself,master - 0 0 0 connected 0-16383\n")
                )
        return translation

    def _is_full(self) -> bool:
        limit = int(self.settings["maxmemory"])
        return limit < MAXMEMORY and int(self.server.info("memory")["used_memory"]) > limit

    def _set(self, words: CommandArgs) -> tuple[CommandArgs, ReplyRewriter]:
        name = words[2].decode().replace("-", "_")
        value = words[3].decode()
        if name not in self.settings:
            return _error(f"ERR Unknown option or number of arguments for CONFIG SET - '{name}'")
        if name == "maxmemory" and value.endswith("mb"):
            value = str(int(value.removesuffix("mb")) << 20)
        self.settings[name] = value
        return (words, bytes) if name.startswith("master") else _reply_with(b"+OK\r\n")

    def _load(self, script: bytes) -> str:
        digest = hashlib.sha1(script, usedforsecurity=False).hexdigest()
        self.scripts[digest.encode()] = script
        return digest

    def _translate_script(
        self, name: bytes, script: bytes, *rest: bytes
    ) -> tuple[CommandArgs, ReplyRewriter]:
        if name.startswith(b"EVALSHA"):
            if script not in self.scripts:
                return _error("NOSCRIPT No matching script. Please use EVAL.")
            script = self.scripts[script]
        if error := _get_script_error(script):
            return _error(error)
        self._load(script)
        keys = {PLAIN: "declared", EMULATED: "tags", UNDECLARED: "any"}[self.mode]
        growing = sorted(DENYOOM_COMMANDS) if self._is_full() else ()
        prelude = SCRIPT_PRELUDE % (
            keys,
            ", ".join(f"{command.decode()} = true" for command in growing),
        )
        return [
            name.replace(b"SHA", b""),
            " ".join(prelude.split()).encode() + script,
            *rest,
        ], bytes

    def _record_save(self, reply: bytes) -> bytes:
        now = str(int(time.time()))
        if reply.startswith(b"+"):
            self.changed["last_success_save"] = now
        else:  # a later successful save does not clear this error
            error = replies.parse(read_recording("info-persistence-failed"))["last_error"]
            self.changed |= {"last_failed_save": now, "last_error": error}
        return reply

    def _rewrite_info(self, text: str, wanted: set[str]) -> str:
        real = replies.parse(text)
        template = parse_sections(
            read_recording("info-emulated" if self.mode == EMULATED else "info-render")
        )
        if real["role"] != "master":
            template |= parse_sections(read_recording("info-replica"))
        keyspace = {name: value for name, value in real.items() if re.fullmatch(r"db\d+", name)}
        template["Keyspace"] = {"db0": "keys=0,expires=0"} | {
            name: ",".join(value.split(",")[:2]) for name, value in keyspace.items()
        }
        template["Commandstats"] = {
            name: ",".join(value.split(",")[:3])
            for name, value in real.items()
            if name.startswith("cmdstat_")
        }
        for name in template["Cpu"].keys() & real.keys():  # microseconds lack their leading zeros
            seconds, _point, microseconds = real[name].partition(".")
            template["Cpu"][name] = f"{seconds}.{int(microseconds)}"
        values = {name: real[name] for name in LIVE_INFO_FIELDS & real.keys()} | self.changed
        values["maxmemory"] = self.settings["maxmemory"]
        blocks = []
        for title, fields in template.items():
            if {"all", title.lower()} & wanted or not (
                wanted or title.lower() in OPTIONAL_SECTIONS
            ):
                lines = (f"{name}:{values.get(name, value)}\r\n" for name, value in fields.items())
                blocks.append(f"# {title}\r\n{''.join(lines)}")
        return "\r\n".join(blocks)


def _read_reply(stream: BufferedReader) -> bytes:
    """Read one raw RESP2 or RESP3 reply, or empty bytes if the connection is closed."""
    line = stream.readline()
    kind = line[:1]
    if kind in {b"$", b"=", b"!"} and (size := int(line[1:])) >= 0:
        return line + stream.read(size + 2)
    if kind in {b"*", b"~", b">", b"%"}:
        count = int(line[1:]) * (2 if kind == b"%" else 1)
        return line + b"".join(_read_reply(stream) for _ in range(count))
    return line


class _Forwarder(socketserver.BaseRequestHandler):
    server: _Dragonfly

    def handle(self) -> None:
        reader = hiredis.Reader()
        rewriters = deque[ReplyRewriter]()
        with (
            contextlib.suppress(OSError),
            socket.create_connection((LOOPBACK, self.server.server.port)) as backend,
        ):
            for end in (backend, self.request):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            back = threading.Thread(
                target=self._forward_replies, args=(backend, rewriters), daemon=True
            )
            back.start()
            with contextlib.suppress(ConnectionResetError):
                while data := self.request.recv(65536):
                    reader.feed(data)
                    while (args := reader.gets()) is not False:
                        sent, rewrite_reply = self.server.translate(args)
                        rewriters.append(rewrite_reply)
                        backend.sendall(encode_command(sent))
            backend.shutdown(socket.SHUT_WR)
            back.join()

    def _forward_replies(self, backend: socket.socket, answers: deque[ReplyRewriter]) -> None:
        with contextlib.suppress(OSError), backend.makefile("rb") as stream:
            while reply := _read_reply(stream):
                self.request.sendall(answers.popleft()(reply) if answers else reply)
        with contextlib.suppress(OSError):
            self.request.shutdown(socket.SHUT_WR)


@contextlib.contextmanager
def fake_dragonfly(folder: Path, mode: str = EMULATED) -> Iterator[str]:
    """Yield the URL of a simulated Dragonfly server in the given mode."""
    with with_backend(folder, mode) as (address, _server):
        yield address


@contextlib.contextmanager
def with_backend(folder: Path, mode: str = EMULATED) -> Iterator[tuple[str, Server]]:
    """Yield the URL of a simulated Dragonfly server, and the real server behind it."""
    with start_server(folder) as server, _Dragonfly(server, folder, mode) as proxy:
        serving = threading.Thread(target=proxy.serve_forever, args=(0.01,))
        serving.start()
        try:
            yield f"redis://{LOOPBACK}:{proxy.server_address[1]}", server
        finally:
            proxy.shutdown()
            serving.join()
