"""Data directories and their expected startup handling, for model/aof and the pod script."""

from collections.abc import Mapping
from dataclasses import dataclass

from sturdis.model.aof.guard import MAX_CUT
from sturdis.model.rdb.checksum import crc64
from tests.support.append_only import EXEC, MULTI, command

Files = Mapping[str, bytes]
"""What is in a data folder: paths in it, and contents."""

MANIFEST = "appendonlydir/appendonly.aof.manifest"
BASE = "appendonlydir/appendonly.aof.1.base.rdb"
INCREMENT = "appendonlydir/appendonly.aof.1.incr.aof"
SECOND = "appendonlydir/appendonly.aof.2.incr.aof"
CUT = "cut/appendonly.aof.1.incr.aof"

BASE_LINE = b"file appendonly.aof.1.base.rdb seq 1 type b\n"
LINE = b"file appendonly.aof.1.incr.aof seq 1 type i\n"
SECOND_LINE = b"file appendonly.aof.2.incr.aof seq 2 type i\n"

ABSENT = LINE.replace(b"1.incr", b"7.incr")
ABSENT_BASE = BASE_LINE.replace(b"1.base", b"7.base")
OTHER_BASE = BASE_LINE.replace(b".rdb", b".aof")

READ_BY_ALL = b"REDIS0010\xfe\x00\x00\x01k\x01v\xff" + bytes(8)
WITH_TEXT = b"REDIS0010\xfe\x00\x00\x01k\x19*2\r\n$6\r\nconfig\r\n$3\r\nget\r\n\xff" + bytes(8)
EMPTY_BASE = (
    b"REDIS0010\xfa\x05ctime\xc2\x01\x02\x03\x04\xfa\x01a\xc0\x01\xfa\x01b\x01c\xff" + bytes(8)
)
OF_FORMAT_4 = b"REDIS0004\xfe\x00\x00\x03key\x05value\xff"
OF_2038 = EMPTY_BASE.replace(b"\x01\x02\x03\x04", b"\xff\xff\xff\x7f")
SET = command(b"SET", b"k", b"v")
STAMP = b"#TS:1795458415\r\n"
BINARY = command(b"SET", b"binary", bytes(range(256)) + b"\r\n*1\r\n" + bytes(9))
TRANSACTION = MULTI + SET + BINARY + EXEC
LONG = command(b"SET", b"k" * MAX_CUT)
WHOLE = STAMP + SET + BINARY + TRANSACTION + command(b"multi") + SET + command(b"exec") + SET


@dataclass(frozen=True)
class Case:
    """A data directory and the expected result of the startup check."""

    name: str
    files: Files
    after: Files | None = None
    """The files at server startup, or None if startup is refused and nothing changes."""
    code: str = ""
    """The error code, if startup is refused."""

    def __str__(self) -> str:
        return self.name


def folder(increment: bytes = WHOLE, **parts: bytes) -> dict[str, bytes]:
    """Give a folder with a base and one increment."""
    return {MANIFEST: BASE_LINE + LINE, BASE: READ_BY_ALL, INCREMENT: increment} | parts


def fine(name: str, files: Files) -> Case:
    return Case(name, files, files)


def refused(name: str, code: str, files: Files) -> Case:
    return Case(name, files, code=code)


def cut(name: str, tail: bytes, before: bytes = WHOLE) -> Case:
    kept = {f"{CUT}.{len(before)}": tail}
    return Case(name, folder(before + tail), folder(before) | kept)


def damaged(name: str, increment: bytes) -> Case:
    return refused(name, "data.corrupt", folder(increment))


def with_manifest(text: bytes) -> dict[str, bytes]:
    """Give a folder with that manifest; a second increment is there where it is named."""
    second = {SECOND: SET} if b"2.incr.aof" in text else {}
    return folder() | {MANIFEST: text} | second


def unreadable(name: str, text: bytes) -> Case:
    return refused(name, "data.manifest", with_manifest(text))


def of(*entries: str) -> bytes:
    """Give a manifest: `b2` is the second base, `i3` the third increment, and `h` before a name
    marks it as history; `=` before a last number gives another one than the name has."""
    return b"".join(map(_entry, entries))


def _entry(entry: str) -> bytes:
    name, _, sequence = entry.partition("=")
    kind, name = (entry[0], name[1:]) if entry[0] == "h" else (entry[0], name)
    return f"file {PATHS[name][14:]} seq {sequence or name[1:]} type {kind}\n".encode()


PATHS = {
    f"{kind}{number}": f"appendonlydir/appendonly.aof.{number}.{rest}"
    for kind, rest in (("b", "base.rdb"), ("i", "incr.aof"))
    for number in range(1, 5)
}


def standing(names: str, *entries: str, empty: str = "") -> dict[str, bytes]:
    """Return a directory with the named files and a manifest of `entries`."""
    contents = {"b": READ_BY_ALL, "i": SET}
    files = {PATHS[name]: contents[name[0]] for name in names.split()}
    return {MANIFEST: of(*entries)} | files | {PATHS[name]: b"" for name in empty.split()}


TORN = [
    cut(f"torn-{number}", tail)
    for number, tail in enumerate((
        b"*", b"*3", b"*3\r", b"*3\r\n", b"*3\r\n$", b"*3\r\n$3\r\n",
        SET[:-1], SET[:-2], SET[:-4], BINARY[:-1], BINARY[:40], BINARY[:130],
        command(b"SET", b"k" * 300_000)[:-7], b"#", b"#TS:17954", STAMP[:-1],
        MULTI, MULTI + SET, MULTI + SET[:-4], MULTI + SET + EXEC[:-1], MULTI + b"#TS:1",
        MULTI + BINARY[:-3], MULTI + SET + EXEC[:-3], LONG[:-1], MULTI + SET + LONG[:-9],
    ))
]  # fmt: skip

NULS = [
    cut(f"nuls-{number}", tail)
    for number, tail in enumerate((
        bytes(1), bytes(512), SET[:-4] + bytes(512), SET[:-1] + bytes(3),
        MULTI + SET + bytes(4096), STAMP[:7] + bytes(9), STAMP[:7] + bytes(4096),
        MULTI + STAMP[:7] + bytes(4096), b"*3\r\n$5" + bytes(20), bytes(MAX_CUT),
        command(b"SET", b"k", bytes(90))[:-30],
    ))
]  # fmt: skip

DAMAGED = [
    damaged("byte-lost", WHOLE + SET[1:] + SET),
    damaged("length-too-short", WHOLE + SET.replace(b"$1", b"$0") + SET),
    damaged("length-swallows-commands", WHOLE + SET.replace(b"$1\r\nv", b"$999\r\nv") + SET + SET),
    damaged("length-is-no-number", WHOLE + SET.replace(b"$3", b"$x") + SET),
    damaged("count-too-large", WHOLE + SET.replace(b"*3", b"*4") + SET),
    damaged("line-feed-alone", WHOLE + SET.replace(b"k\r\n", b"k\n") + SET),
    damaged("blank-line", WHOLE + b"\n" + SET),
    damaged("exec-alone", WHOLE + EXEC + SET),
    damaged("multi-in-multi", WHOLE + MULTI + SET + TRANSACTION),
    damaged("stamp-in-an-open-transaction", WHOLE + MULTI + SET + STAMP + SET),
    damaged("stamp-then-nuls-in-it", WHOLE + MULTI + SET + STAMP + bytes(9)),
    damaged("nuls-in-the-middle", WHOLE + bytes(512) + SET),
    damaged("one-behind-the-nuls", WHOLE + bytes(9) + b"\x01"),
    damaged("ones-are-no-nuls", WHOLE + b"\x01" * 9),
    damaged("a-base-as-increment", READ_BY_ALL),
    damaged("a-manifest-as-increment", LINE),
    damaged("stamp-longer-than-servers-read", WHOLE + b"#" + b"x" * 1500 + b"\n"),
    damaged("nothing-known", b"\n" + WHOLE),
    damaged("far-from-the-end", WHOLE + SET[1:] + SET * 50_000),
    refused("nuls-for-long", "data.long_tail", folder(WHOLE + bytes(MAX_CUT + 1))),
    refused("open-for-long", "data.long_tail", folder(WHOLE + MULTI + SET * 40_000)),
]  # fmt: skip

CONFIG = command(b"config", b"set", b"requirepass", b"")
RESP = command(b"SET", b"k", SET + CONFIG + b"\r\nacl\r\n")
LIBRARY = b"#!lua name=l\r\n--[[\r\nconfig\r\n]]\r\nredis.register_function('f', f)"

FOREIGN = [
    damaged("settings", WHOLE + CONFIG + SET),
    damaged("settings-at-the-end", WHOLE + CONFIG),
    damaged("settings-behind-text-that-looks-the-same", WHOLE + RESP + CONFIG + SET),
    damaged("a-user", command(b"ACL", b"SETUSER", b"x", b"on", b"nopass", b"+@all") + WHOLE),
    damaged("a-library-to-load", WHOLE + MULTI + command(b"Module", b"LOAD", b"/x.so") + EXEC),
    damaged("another-master", WHOLE + command(b"REPLICAOF", b"host", b"6379") + WHOLE),
    damaged("keys-sent-away", WHOLE + command(b"migrate", b"host", b"6379", b"k", b"0", b"9")),
    damaged("a-zero-byte-behind-a-name", WHOLE + command(b"CONFIG\0x", b"set", b"a", b"b") + SET),
    fine("jobs-of-these-names", folder(WHOLE + command(b"HSET", b"config", b"name", b"config"))),
    fine("text-that-looks-like-commands", folder(WHOLE + RESP + SET)),
    fine("a-function-with-such-lines", folder(command(b"FUNCTION", b"LOAD", LIBRARY) + SET)),
    fine("a-script-of-redis-6", folder(WHOLE + command(b"EVAL", b"return {'\r\nacl\r\n'}", b"0"))),
]  # fmt: skip
"""Commands that no server writes, and what only looks like them."""

SEVERAL = [
    fine("two-increments", with_manifest(BASE_LINE + LINE + SECOND_LINE)),
    refused(
        "earlier-torn", "data.torn_earlier",
        folder(WHOLE + SET[:-4]) | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET},
    ),
    refused(
        "earlier-open", "data.torn_earlier",
        folder(WHOLE + MULTI) | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: b""},
    ),
    refused(
        "earlier-damaged", "data.corrupt",
        folder(SET[1:] + WHOLE) | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET[:-4]},
    ),
    Case(
        "last-torn",
        folder() | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET + MULTI},
        folder() | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET}
        | {f"cut/appendonly.aof.2.incr.aof.{len(SET)}": MULTI},
    ),
]  # fmt: skip

MANIFESTS = [
    fine("history", with_manifest(BASE_LINE + b"file gone seq 1 type h\n" + LINE)),
    fine("other-keys", with_manifest(BASE_LINE + LINE[:-1] + b" startoffset 0 endoffset 7\n")),
    fine("comment", with_manifest(b"# by hand\n" + BASE_LINE + LINE)),
    fine("tabs", with_manifest(b"\t" + BASE_LINE + LINE.replace(b" ", b"\t "))),
    fine("returns", with_manifest(BASE_LINE[:-1] + b"\r\n" + LINE)),
    fine("keys-in-capitals", with_manifest(BASE_LINE + LINE.replace(b"seq", b"SEQ"))),
    fine("no-base", standing("i1", "i1")),
    fine("base-alone", standing("b1", "b1")),
    fine("number-with-rest", with_manifest(BASE_LINE + LINE.replace(b"seq 1", b"seq +1x"))),
    unreadable("empty", b""),
    unreadable("blank", BASE_LINE + b"\n" + LINE),
    unreadable("no-line-end", BASE_LINE + LINE[:-1]),
    unreadable("zero-byte", BASE_LINE + LINE.replace(b"type", b"\0type")),
    unreadable("long-line", b"#\n" + LINE[:-1] + b" x " + b"y" * 1000 + b"\n"),
    unreadable("odd-words", BASE_LINE + LINE[:-1] + b" x\n"),
    unreadable("few-words", BASE_LINE + b"file x seq 1\n"),
    unreadable("no-sequence", BASE_LINE + LINE.replace(b"seq 1", b"seq 0")),
    unreadable("sequence-in-words", BASE_LINE + LINE.replace(b"seq 1", b"seq one")),
    unreadable("no-kind", BASE_LINE + LINE.replace(b"type i", b"type x")),
    unreadable("key-missing", BASE_LINE + LINE.replace(b"type", b"kind")),
    unreadable("path", LINE.replace(b"file ", b"file ../appendonlydir/")),
    unreadable("two-bases", BASE_LINE + BASE_LINE + LINE),
    unreadable("sequence-falls", BASE_LINE + SECOND_LINE + LINE),
    # The files fit these manifests, so nothing but the rule itself refuses them.
    refused("two-bases-there", "data.manifest", standing("b1 b2 i2", "b1", "b2", "i2")),
    refused("falling-and-there", "data.manifest", standing("b1 i1 i2 i3", "b1", "i2", "i1", "i3")),
    unreadable("path-in-history", BASE_LINE + b"file ../x seq 1 type h\n" + LINE),
    unreadable("no-kind-twice", BASE_LINE + LINE + LINE.replace(b"type i", b"type x")),
    refused("no-increment", "data.missing_file", with_manifest(ABSENT)),
    refused("no-base-file", "data.missing_file", with_manifest(ABSENT_BASE + LINE)),
]  # fmt: skip

INCONSISTENT = [
    refused(name, "data.manifest", files)
    for name, files in (
        ("increment-given-up", standing("b1 i1", "b1", "hi1")),
        ("increment-given-up-before-the-last", standing("b1 i1 i2", "b1", "hi1", "i2")),
        ("last-increment-given-up", standing("b2 i2 i3", "b2", "i2", "hi3")),
        ("base-given-up", standing("b1 i1", "hb1", "i1")),
        ("base-line-lost", standing("b2 i2", "i2")),
        ("base-line-lost-of-redis-6", standing("i1", "i1")
            | {"appendonlydir/appendonly.aof": SET}),
        ("last-line-lost", standing("b1 i1", "b1")),
        ("last-line-of-three-lost", standing("b1 i1 i2", "b1", "i1")),
        ("middle-line-lost", standing("b1 i1 i2 i3", "b1", "i1", "i3")),
        ("first-increment-lost", standing("b1 i1 i2", "b1", "i2")),
        ("older-manifest", standing("b1 i1 b2 i2", "b1", "i1")),
        ("older-manifest-nothing-written-since", standing("b1 i1 b2", "b1", "i1", empty="i2")),
        ("number-of-the-base-too-low", standing("b2 i2", "b2=1", "i2")),
        ("number-of-the-increment-too-low", standing("b2 i2", "b2", "i2=1")),
        ("base-of-before", standing("b1 b2 i2", "b1=2", "i2")),
        ("increment-of-before", standing("b2 i1", "b2", "i1=2", empty="i2")),
        ("increment-twice", standing("b1 i1", "b1", "i1", "i1=2", empty="i2")),
    )
]  # fmt: skip
"""Manifests that a server accepts, but that cause data loss."""

CONSISTENT = [
    fine(name, files)
    for name, files in (
        ("rewritten", standing("b2 i2", "b2", "i2")),
        ("history-not-removed-yet", standing("b1 b2 i1 i2", "b2", "hb1", "hi1", "i2")),
        ("history-not-named-any-more", standing("b1 b2 i1 i2", "b2", "i2")),
        ("rewrite-failed", standing("b1 i1 i2", "b1", "i1", "i2")),
        ("rewrite-failed-and-the-next-did-not",
            standing("b1 i1 i2 b2 i3", "b2", "hb1", "hi1", "hi2", "i3")),
        ("killed-before-the-new-increment-is-named", standing("b1 i1", "b1", "i1", empty="i2")),
        ("killed-before-the-new-base-is-named", standing("b1 i1 b2 i2", "b1", "i1", "i2")),
        ("number-higher-than-the-name", standing("b1 i1", "b1=4", "i1=3")),
        ("line-of-an-empty-base-lost", standing("i1", "i1") | {PATHS["b1"]: EMPTY_BASE}),
        ("line-of-an-empty-increment-lost", standing("b1", "b1", empty="i1")),
        ("others-beside", standing("b1 i1", "b1", "i1") | {"appendonlydir/notes 1.txt": b"x"}),
    )
]  # fmt: skip

OF_REDIS_6 = f"{BASE[:-4]}.aof"
SELECT = command(b"SELECT", b"0")


def of_redis_6(tail: bytes = b"") -> dict[str, bytes]:
    """Return a directory upgraded from a Redis 6 AOF: an RDB followed by commands."""
    return {MANIFEST: OTHER_BASE, OF_REDIS_6: READ_BY_ALL + SELECT + SET + tail}


LAX = b"*4\n$ +06" + b"x" * 1018 + CONFIG[8:]
"""The same to a server, which reads 1023 bytes as one line."""


def with_base(content: bytes, name: str = BASE) -> dict[str, bytes]:
    """Give a folder with that base, and an increment behind it."""
    entry = BASE_LINE if name == BASE else OTHER_BASE
    return {MANIFEST: entry + LINE, name: content, INCREMENT: SET}


def forged(content: bytes) -> bytes:
    """Append a fake RDB end marker and a valid checksum."""
    body = content + b"#\xff"
    return body + crc64(body).to_bytes(8, "little")


BASES = [
    refused("settings-behind-a-base", "data.corrupt", with_base(READ_BY_ALL + SELECT + CONFIG)),
    refused("settings-in-a-forged-base", "data.corrupt", with_base(forged(READ_BY_ALL + CONFIG))),
    refused("settings-behind-a-long-line", "data.corrupt", with_base(forged(READ_BY_ALL + LAX))),
    refused("settings-in-a-base", "data.corrupt", with_base(SET + CONFIG, OF_REDIS_6)),
    refused(
        "settings-in-a-base-of-redis-6", "data.corrupt",
        with_base(READ_BY_ALL + SELECT + RESP + CONFIG, OF_REDIS_6),
    ),
    fine("text-in-a-base-of-redis-6", with_base(READ_BY_ALL + SELECT + RESP, OF_REDIS_6)),
    fine("text-in-a-base", with_base(WITH_TEXT)),
    fine(
        "base-no-rdb",
        {MANIFEST: OTHER_BASE + LINE, f"{BASE[:-4]}.aof": SET, INCREMENT: SET},
    ),
    fine("base-of-redis-6", of_redis_6()),
    Case("base-of-redis-6-torn", of_redis_6(MULTI + SET), of_redis_6() | {
        f"cut/{OF_REDIS_6[14:]}.{len(READ_BY_ALL + SELECT + SET)}": MULTI + SET
    }),
    Case("base-of-commands-torn", {MANIFEST: OTHER_BASE, OF_REDIS_6: SET + SET[:-4]}, {
        MANIFEST: OTHER_BASE, OF_REDIS_6: SET, f"cut/{OF_REDIS_6[14:]}.{len(SET)}": SET[:-4]
    }),
    refused(
        "base-of-commands-damaged", "data.corrupt",
        {MANIFEST: OTHER_BASE, OF_REDIS_6: SET[1:] + SET},
    ),
    fine("base-without-a-checksum", with_base(OF_FORMAT_4)),
    fine("text-in-a-base-without-a-checksum", with_base(b"REDIS0003" + WITH_TEXT[9:-8])),
    fine("commands-behind-format-4", with_base(OF_FORMAT_4 + SELECT + SET, OF_REDIS_6)),
    refused("settings-behind-format-4", "data.corrupt", with_base(OF_FORMAT_4 + SELECT + CONFIG)),
    refused("commands-named-as-an-rdb", "data.corrupt", with_base(SET)),
    refused("base-emptied", "data.corrupt", folder() | {BASE: b""}),
    refused("base-of-nuls", "data.corrupt", folder() | {BASE: bytes(99)}),
    refused("base-of-the-future", "data.newer_server", folder() | {BASE: b"REDIS0099\xff"}),
]  # fmt: skip

FORMS = [
    fine("nothing", {}),
    fine("nothing-of-redis", {"lost+found/x": b""}),
    fine("first-start-ended", {INCREMENT: b"", BASE: EMPTY_BASE}),
    fine("first-start-ended-early", {BASE: b""}),
    fine("temporary-files-alone", {"appendonlydir/temp-appendonly.aof.incr": SET}),
    fine("snapshot-beside", folder() | {"dump.rdb": READ_BY_ALL, "appendonly.aof": SET}),
    refused("snapshot-alone", "data.rdb_only", {"dump.rdb": READ_BY_ALL}),
    refused("single-file", "data.single_file", {"appendonly.aof": SET, "dump.rdb": READ_BY_ALL}),
    refused("newer-snapshot", "data.single_file", {"appendonly.aof": SET, "dump.rdb": OF_2038}),
    refused(
        "other-names-beside-a-snapshot", "data.manifest",
        {path.replace("appendonlydir", "aof"): text for path, text in folder().items()}
        | {"dump.rdb": EMPTY_BASE},
    ),
    refused(
        "no-manifest-and-a-snapshot", "data.manifest", {BASE: READ_BY_ALL, "dump.rdb": READ_BY_ALL}
    ),
    refused("no-manifest", "data.manifest", {BASE: EMPTY_BASE, INCREMENT: SET}),
    refused("no-manifest-and-keys", "data.manifest", {BASE: READ_BY_ALL}),
    refused("no-manifest-torn-base", "data.manifest", {BASE: EMPTY_BASE[:20]}),
    Case(
        "left-behind",
        folder(WHOLE + SET[:5])
        | {
            "temp-rewriteaof-7.aof": SET, "temp-rewriteaof-bg-7.aof": SET, "temp-7.rdb": SET,
            "appendonlydir/temp-appendonly.aof.manifest": LINE,
            "appendonlydir/temp-appendonly.aof.incr": SET, "temporary": SET,
        },
        folder()
        | {
            f"{CUT}.{len(WHOLE)}": SET[:5],
            "appendonlydir/temp-appendonly.aof.incr": SET, "temporary": SET,
        },
    ),
]  # fmt: skip

KEPT = f"{CUT}.{len(WHOLE)}"
INTERRUPTED = [
    Case(name, folder(WHOLE + SET[:5]) | before, folder() | before | after)
    for name, before, after in (
        ("kept-already", {KEPT: SET[:5]}, {}),
        ("another-kept", {KEPT: SET[:4]}, {f"{KEPT}-2": SET[:5]}),
        ("two-others-kept", {KEPT: b"", f"{KEPT}-2": SET}, {f"{KEPT}-3": SET[:5]}),
        ("second-kept", {KEPT: b"", f"{KEPT}-2": SET[:5]}, {}),
    )
] + [
    Case(
        "half-kept", folder(WHOLE + SET[:5]) | {f"{KEPT}.new": SET[:2]}, folder() | {KEPT: SET[:5]}
    )
]

INCREMENTS = [
    fine("whole", folder()),
    fine("empty-increment", folder(b"")),
    fine("commands-of-newer-servers", folder(WHOLE + command(b"XNACK", b"s", b"g") + TRANSACTION)),
    fine("wrong-cr", folder(WHOLE + SET.replace(b"\r", b"X") + TRANSACTION)),
    fine("lost-cr-of-a-length", folder(WHOLE + SET.replace(b"$1\r", b"$1") + TRANSACTION)),
    fine("wrong-lf", folder(WHOLE + SET.replace(b"k\r\n", b"k\rX") + SET)),
    fine("wrong-lf-behind-a-command", folder(WHOLE + SET.replace(b"v\r\n", b"v\r\r") + SET)),
    cut("torn-behind-a-wrong-lf", SET[:-4], before=WHOLE + SET.replace(b"v\r\n", b"v\rX")),
    fine("whole-with-a-long-stamp", folder(WHOLE + b"#" + b"x" * 1021 + b"\n")),
    cut("torn-from-the-first-byte", b"*3\r\n$3\r\nSE", before=b""),
    cut("stamp-torn-at-the-first-byte", b"#TS:1", before=b""),
    cut("nuls-alone", bytes(4096), before=b""),
    *TORN, *NULS, *DAMAGED, *FOREIGN, *SEVERAL,
]  # fmt: skip
"""Cases that involve the server's own AOF checker."""

FOLDERS = [*MANIFESTS, *INCONSISTENT, *CONSISTENT, *BASES, *FORMS, *INTERRUPTED]
"""Cases that the script decides without the checker."""

DIFFERENT = [
    (
        fine("count-with-a-zero-before-it", folder(WHOLE + SET.replace(b"*3", b"*03"))),
        "data.corrupt",
    ),
    (
        refused("quoted-name", "data.manifest", with_manifest(b'"file" x seq 1 type i\n')),
        "data.missing_file",
    ),
]
"""What the script does, and the code of sturdis.model.aof, which differs;
docs/decisions/persistence.md#start-script says why."""
