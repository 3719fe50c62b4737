"""Data directories and their expected startup handling, for model/aof and the pod script."""

from collections.abc import Mapping
from dataclasses import dataclass

from sturdis.model.aof.guard import MAX_TRUNCATE_BYTES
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

PORTABLE_RDB = b"REDIS0010\xfe\x00\x00\x01k\x01v\xff" + bytes(8)
WITH_TEXT = b"REDIS0010\xfe\x00\x00\x01k\x19*2\r\n$6\r\nconfig\r\n$3\r\nget\r\n\xff" + bytes(8)
EMPTY_BASE = (
    b"REDIS0010\xfa\x05ctime\xc2\x01\x02\x03\x04\xfa\x01a\xc0\x01\xfa\x01b\x01c\xff" + bytes(8)
)
RDB_VERSION_4 = b"REDIS0004\xfe\x00\x00\x03key\x05value\xff"
RDB_FROM_2038 = EMPTY_BASE.replace(b"\x01\x02\x03\x04", b"\xff\xff\xff\x7f")
SET = command(b"SET", b"k", b"v")
STAMP = b"#TS:1795458415\r\n"
BINARY = command(b"SET", b"binary", bytes(range(256)) + b"\r\n*1\r\n" + bytes(9))
TRANSACTION = MULTI + SET + BINARY + EXEC
LONG = command(b"SET", b"k" * MAX_TRUNCATE_BYTES)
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


def make_files(increment: bytes = WHOLE, **parts: bytes) -> dict[str, bytes]:
    """Give a folder with a base and one increment."""
    return {MANIFEST: BASE_LINE + LINE, BASE: PORTABLE_RDB, INCREMENT: increment} | parts


def valid_case(name: str, files: Files) -> Case:
    return Case(name, files, files)


def rejected_case(name: str, code: str, files: Files) -> Case:
    return Case(name, files, code=code)


def cut(name: str, tail: bytes, before: bytes = WHOLE) -> Case:
    kept = {f"{CUT}.{len(before)}": tail}
    return Case(name, make_files(before + tail), make_files(before) | kept)


def corrupt_case(name: str, increment: bytes) -> Case:
    return rejected_case(name, "data.corrupt", make_files(increment))


def with_manifest(text: bytes) -> dict[str, bytes]:
    """Give a folder with that manifest; a second increment is there where it is named."""
    second = {SECOND: SET} if b"2.incr.aof" in text else {}
    return make_files() | {MANIFEST: text} | second


def bad_manifest_case(name: str, text: bytes) -> Case:
    return rejected_case(name, "data.manifest", with_manifest(text))


def build_manifest(*entries: str) -> bytes:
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


def make_aof_files(names: str, *entries: str, empty: str = "") -> dict[str, bytes]:
    """Return a directory with the named files and a manifest of `entries`."""
    contents = {"b": PORTABLE_RDB, "i": SET}
    files = {PATHS[name]: contents[name[0]] for name in names.split()}
    return (
        {MANIFEST: build_manifest(*entries)} | files | {PATHS[name]: b"" for name in empty.split()}
    )


TORN = [
    cut(f"torn-{number}", tail)
    for number, tail in enumerate(
        (
            b"*",
            b"*3",
            b"*3\r",
            b"*3\r\n",
            b"*3\r\n$",
            b"*3\r\n$3\r\n",
            SET[:-1],
            SET[:-2],
            SET[:-4],
            BINARY[:-1],
            BINARY[:40],
            BINARY[:130],
            command(b"SET", b"k" * 300_000)[:-7],
            b"#",
            b"#TS:17954",
            STAMP[:-1],
            MULTI,
            MULTI + SET,
            MULTI + SET[:-4],
            MULTI + SET + EXEC[:-1],
            MULTI + b"#TS:1",
            MULTI + BINARY[:-3],
            MULTI + SET + EXEC[:-3],
            LONG[:-1],
            MULTI + SET + LONG[:-9],
        )
    )
]

NULS = [
    cut(f"nuls-{number}", tail)
    for number, tail in enumerate(
        (
            bytes(1),
            bytes(512),
            SET[:-4] + bytes(512),
            SET[:-1] + bytes(3),
            MULTI + SET + bytes(4096),
            STAMP[:7] + bytes(9),
            STAMP[:7] + bytes(4096),
            MULTI + STAMP[:7] + bytes(4096),
            b"*3\r\n$5" + bytes(20),
            bytes(MAX_TRUNCATE_BYTES),
            command(b"SET", b"k", bytes(90))[:-30],
        )
    )
]

DAMAGED = [
    corrupt_case("byte-lost", WHOLE + SET[1:] + SET),
    corrupt_case("length-too-short", WHOLE + SET.replace(b"$1", b"$0") + SET),
    corrupt_case(
        "length-swallows-commands", WHOLE + SET.replace(b"$1\r\nv", b"$999\r\nv") + SET + SET
    ),
    corrupt_case("length-is-no-number", WHOLE + SET.replace(b"$3", b"$x") + SET),
    corrupt_case("count-too-large", WHOLE + SET.replace(b"*3", b"*4") + SET),
    corrupt_case("line-feed-alone", WHOLE + SET.replace(b"k\r\n", b"k\n") + SET),
    corrupt_case("blank-line", WHOLE + b"\n" + SET),
    corrupt_case("exec-alone", WHOLE + EXEC + SET),
    corrupt_case("multi-in-multi", WHOLE + MULTI + SET + TRANSACTION),
    corrupt_case("stamp-in-an-open-transaction", WHOLE + MULTI + SET + STAMP + SET),
    corrupt_case("stamp-then-nuls-in-it", WHOLE + MULTI + SET + STAMP + bytes(9)),
    corrupt_case("nuls-in-the-middle", WHOLE + bytes(512) + SET),
    corrupt_case("one-behind-the-nuls", WHOLE + bytes(9) + b"\x01"),
    corrupt_case("ones-are-no-nuls", WHOLE + b"\x01" * 9),
    corrupt_case("a-base-as-increment", PORTABLE_RDB),
    corrupt_case("a-manifest-as-increment", LINE),
    corrupt_case("stamp-longer-than-servers-read", WHOLE + b"#" + b"x" * 1500 + b"\n"),
    corrupt_case("nothing-known", b"\n" + WHOLE),
    corrupt_case("far-from-the-end", WHOLE + SET[1:] + SET * 50_000),
    rejected_case(
        "nuls-for-long", "data.long_tail", make_files(WHOLE + bytes(MAX_TRUNCATE_BYTES + 1))
    ),
    rejected_case("open-for-long", "data.long_tail", make_files(WHOLE + MULTI + SET * 40_000)),
]

CONFIG = command(b"config", b"set", b"requirepass", b"")
RESP = command(b"SET", b"k", SET + CONFIG + b"\r\nacl\r\n")
LIBRARY = b"#!lua name=l\r\n--[[\r\nconfig\r\n]]\r\nredis.register_function('f', f)"

FOREIGN = [
    corrupt_case("settings", WHOLE + CONFIG + SET),
    corrupt_case("settings-at-the-end", WHOLE + CONFIG),
    corrupt_case("settings-behind-text-that-looks-the-same", WHOLE + RESP + CONFIG + SET),
    corrupt_case("a-user", command(b"ACL", b"SETUSER", b"x", b"on", b"nopass", b"+@all") + WHOLE),
    corrupt_case("a-library-to-load", WHOLE + MULTI + command(b"Module", b"LOAD", b"/x.so") + EXEC),
    corrupt_case("another-master", WHOLE + command(b"REPLICAOF", b"host", b"6379") + WHOLE),
    corrupt_case("keys-sent-away", WHOLE + command(b"migrate", b"host", b"6379", b"k", b"0", b"9")),
    corrupt_case(
        "a-zero-byte-behind-a-name", WHOLE + command(b"CONFIG\0x", b"set", b"a", b"b") + SET
    ),
    valid_case(
        "jobs-of-these-names", make_files(WHOLE + command(b"HSET", b"config", b"name", b"config"))
    ),
    valid_case("text-that-looks-like-commands", make_files(WHOLE + RESP + SET)),
    valid_case(
        "a-function-with-such-lines", make_files(command(b"FUNCTION", b"LOAD", LIBRARY) + SET)
    ),
    valid_case(
        "a-script-of-redis-6", make_files(WHOLE + command(b"EVAL", b"return {'\r\nacl\r\n'}", b"0"))
    ),
]
"""Commands that no server writes, and what only looks like them."""

SEVERAL = [
    valid_case("two-increments", with_manifest(BASE_LINE + LINE + SECOND_LINE)),
    rejected_case(
        "earlier-torn",
        "data.torn_earlier",
        make_files(WHOLE + SET[:-4]) | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET},
    ),
    rejected_case(
        "earlier-open",
        "data.torn_earlier",
        make_files(WHOLE + MULTI) | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: b""},
    ),
    rejected_case(
        "earlier-damaged",
        "data.corrupt",
        make_files(SET[1:] + WHOLE) | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET[:-4]},
    ),
    Case(
        "last-torn",
        make_files() | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET + MULTI},
        make_files()
        | {MANIFEST: BASE_LINE + LINE + SECOND_LINE, SECOND: SET}
        | {f"cut/appendonly.aof.2.incr.aof.{len(SET)}": MULTI},
    ),
]

MANIFESTS = [
    valid_case("history", with_manifest(BASE_LINE + b"file gone seq 1 type h\n" + LINE)),
    valid_case(
        "other-keys", with_manifest(BASE_LINE + LINE[:-1] + b" startoffset 0 endoffset 7\n")
    ),
    valid_case("comment", with_manifest(b"# by hand\n" + BASE_LINE + LINE)),
    valid_case("tabs", with_manifest(b"\t" + BASE_LINE + LINE.replace(b" ", b"\t "))),
    valid_case("returns", with_manifest(BASE_LINE[:-1] + b"\r\n" + LINE)),
    valid_case("keys-in-capitals", with_manifest(BASE_LINE + LINE.replace(b"seq", b"SEQ"))),
    valid_case("no-base", make_aof_files("i1", "i1")),
    valid_case("base-alone", make_aof_files("b1", "b1")),
    valid_case("number-with-rest", with_manifest(BASE_LINE + LINE.replace(b"seq 1", b"seq +1x"))),
    bad_manifest_case("empty", b""),
    bad_manifest_case("blank", BASE_LINE + b"\n" + LINE),
    bad_manifest_case("no-line-end", BASE_LINE + LINE[:-1]),
    bad_manifest_case("zero-byte", BASE_LINE + LINE.replace(b"type", b"\0type")),
    bad_manifest_case("long-line", b"#\n" + LINE[:-1] + b" x " + b"y" * 1000 + b"\n"),
    bad_manifest_case("odd-words", BASE_LINE + LINE[:-1] + b" x\n"),
    bad_manifest_case("few-words", BASE_LINE + b"file x seq 1\n"),
    bad_manifest_case("no-sequence", BASE_LINE + LINE.replace(b"seq 1", b"seq 0")),
    bad_manifest_case("sequence-in-words", BASE_LINE + LINE.replace(b"seq 1", b"seq one")),
    bad_manifest_case("no-kind", BASE_LINE + LINE.replace(b"type i", b"type x")),
    bad_manifest_case("key-missing", BASE_LINE + LINE.replace(b"type", b"kind")),
    bad_manifest_case("path", LINE.replace(b"file ", b"file ../appendonlydir/")),
    bad_manifest_case("two-bases", BASE_LINE + BASE_LINE + LINE),
    bad_manifest_case("sequence-falls", BASE_LINE + SECOND_LINE + LINE),
    # The files fit these manifests, so nothing but the rule itself refuses them.
    rejected_case("two-bases-there", "data.manifest", make_aof_files("b1 b2 i2", "b1", "b2", "i2")),
    rejected_case(
        "falling-and-there", "data.manifest", make_aof_files("b1 i1 i2 i3", "b1", "i2", "i1", "i3")
    ),
    bad_manifest_case("path-in-history", BASE_LINE + b"file ../x seq 1 type h\n" + LINE),
    bad_manifest_case("no-kind-twice", BASE_LINE + LINE + LINE.replace(b"type i", b"type x")),
    rejected_case("no-increment", "data.missing_file", with_manifest(ABSENT)),
    rejected_case("no-base-file", "data.missing_file", with_manifest(ABSENT_BASE + LINE)),
]

INCONSISTENT = [
    rejected_case(name, "data.manifest", files)
    for name, files in (
        ("increment-given-up", make_aof_files("b1 i1", "b1", "hi1")),
        ("increment-given-up-before-the-last", make_aof_files("b1 i1 i2", "b1", "hi1", "i2")),
        ("last-increment-given-up", make_aof_files("b2 i2 i3", "b2", "i2", "hi3")),
        ("base-given-up", make_aof_files("b1 i1", "hb1", "i1")),
        ("base-line-lost", make_aof_files("b2 i2", "i2")),
        (
            "base-line-lost-of-redis-6",
            make_aof_files("i1", "i1") | {"appendonlydir/appendonly.aof": SET},
        ),
        ("last-line-lost", make_aof_files("b1 i1", "b1")),
        ("last-line-of-three-lost", make_aof_files("b1 i1 i2", "b1", "i1")),
        ("middle-line-lost", make_aof_files("b1 i1 i2 i3", "b1", "i1", "i3")),
        ("first-increment-lost", make_aof_files("b1 i1 i2", "b1", "i2")),
        ("older-manifest", make_aof_files("b1 i1 b2 i2", "b1", "i1")),
        (
            "older-manifest-nothing-written-since",
            make_aof_files("b1 i1 b2", "b1", "i1", empty="i2"),
        ),
        ("number-of-the-base-too-low", make_aof_files("b2 i2", "b2=1", "i2")),
        ("number-of-the-increment-too-low", make_aof_files("b2 i2", "b2", "i2=1")),
        ("base-of-before", make_aof_files("b1 b2 i2", "b1=2", "i2")),
        ("increment-of-before", make_aof_files("b2 i1", "b2", "i1=2", empty="i2")),
        ("increment-twice", make_aof_files("b1 i1", "b1", "i1", "i1=2", empty="i2")),
    )
]
"""Manifests that a server accepts, but that cause data loss."""

CONSISTENT = [
    valid_case(name, files)
    for name, files in (
        ("rewritten", make_aof_files("b2 i2", "b2", "i2")),
        ("history-not-removed-yet", make_aof_files("b1 b2 i1 i2", "b2", "hb1", "hi1", "i2")),
        ("history-not-named-any-more", make_aof_files("b1 b2 i1 i2", "b2", "i2")),
        ("rewrite-failed", make_aof_files("b1 i1 i2", "b1", "i1", "i2")),
        (
            "rewrite-failed-and-the-next-did-not",
            make_aof_files("b1 i1 i2 b2 i3", "b2", "hb1", "hi1", "hi2", "i3"),
        ),
        (
            "killed-before-the-new-increment-is-named",
            make_aof_files("b1 i1", "b1", "i1", empty="i2"),
        ),
        ("killed-before-the-new-base-is-named", make_aof_files("b1 i1 b2 i2", "b1", "i1", "i2")),
        ("number-higher-than-the-name", make_aof_files("b1 i1", "b1=4", "i1=3")),
        ("line-of-an-empty-base-lost", make_aof_files("i1", "i1") | {PATHS["b1"]: EMPTY_BASE}),
        ("line-of-an-empty-increment-lost", make_aof_files("b1", "b1", empty="i1")),
        (
            "others-beside",
            make_aof_files("b1 i1", "b1", "i1") | {"appendonlydir/notes 1.txt": b"x"},
        ),
    )
]

REDIS_6_BASE = f"{BASE[:-4]}.aof"
SELECT = command(b"SELECT", b"0")


def make_redis_6_files(tail: bytes = b"") -> dict[str, bytes]:
    """Return a directory upgraded from a Redis 6 AOF: an RDB followed by commands."""
    return {MANIFEST: OTHER_BASE, REDIS_6_BASE: PORTABLE_RDB + SELECT + SET + tail}


LAX = b"*4\n$ +06" + b"x" * 1018 + CONFIG[8:]
"""The same to a server, which reads 1023 bytes as one line."""


def with_base(content: bytes, name: str = BASE) -> dict[str, bytes]:
    """Give a folder with that base, and an increment behind it."""
    entry = BASE_LINE if name == BASE else OTHER_BASE
    return {MANIFEST: entry + LINE, name: content, INCREMENT: SET}


def forge_rdb_trailer(content: bytes) -> bytes:
    """Append a fake RDB end marker and a valid checksum."""
    body = content + b"#\xff"
    return body + crc64(body).to_bytes(8, "little")


BASES = [
    rejected_case(
        "settings-behind-a-base", "data.corrupt", with_base(PORTABLE_RDB + SELECT + CONFIG)
    ),
    rejected_case(
        "settings-in-a-forged-base",
        "data.corrupt",
        with_base(forge_rdb_trailer(PORTABLE_RDB + CONFIG)),
    ),
    rejected_case(
        "settings-behind-a-long-line",
        "data.corrupt",
        with_base(forge_rdb_trailer(PORTABLE_RDB + LAX)),
    ),
    rejected_case("settings-in-a-base", "data.corrupt", with_base(SET + CONFIG, REDIS_6_BASE)),
    rejected_case(
        "settings-in-a-base-of-redis-6",
        "data.corrupt",
        with_base(PORTABLE_RDB + SELECT + RESP + CONFIG, REDIS_6_BASE),
    ),
    valid_case("text-in-a-base-of-redis-6", with_base(PORTABLE_RDB + SELECT + RESP, REDIS_6_BASE)),
    valid_case("text-in-a-base", with_base(WITH_TEXT)),
    valid_case(
        "base-no-rdb",
        {MANIFEST: OTHER_BASE + LINE, f"{BASE[:-4]}.aof": SET, INCREMENT: SET},
    ),
    valid_case("base-of-redis-6", make_redis_6_files()),
    Case(
        "base-of-redis-6-torn",
        make_redis_6_files(MULTI + SET),
        make_redis_6_files()
        | {f"cut/{REDIS_6_BASE[14:]}.{len(PORTABLE_RDB + SELECT + SET)}": MULTI + SET},
    ),
    Case(
        "base-of-commands-torn",
        {MANIFEST: OTHER_BASE, REDIS_6_BASE: SET + SET[:-4]},
        {MANIFEST: OTHER_BASE, REDIS_6_BASE: SET, f"cut/{REDIS_6_BASE[14:]}.{len(SET)}": SET[:-4]},
    ),
    rejected_case(
        "base-of-commands-damaged",
        "data.corrupt",
        {MANIFEST: OTHER_BASE, REDIS_6_BASE: SET[1:] + SET},
    ),
    valid_case("base-without-a-checksum", with_base(RDB_VERSION_4)),
    valid_case("text-in-a-base-without-a-checksum", with_base(b"REDIS0003" + WITH_TEXT[9:-8])),
    valid_case("commands-behind-format-4", with_base(RDB_VERSION_4 + SELECT + SET, REDIS_6_BASE)),
    rejected_case(
        "settings-behind-format-4", "data.corrupt", with_base(RDB_VERSION_4 + SELECT + CONFIG)
    ),
    rejected_case("commands-named-as-an-rdb", "data.corrupt", with_base(SET)),
    rejected_case("base-emptied", "data.corrupt", make_files() | {BASE: b""}),
    rejected_case("base-of-nuls", "data.corrupt", make_files() | {BASE: bytes(99)}),
    rejected_case(
        "base-of-the-future", "data.newer_server", make_files() | {BASE: b"REDIS0099\xff"}
    ),
]

FORMS = [
    valid_case("nothing", {}),
    valid_case("nothing-of-redis", {"lost+found/x": b""}),
    valid_case("first-start-ended", {INCREMENT: b"", BASE: EMPTY_BASE}),
    valid_case("first-start-ended-early", {BASE: b""}),
    valid_case("temporary-files-alone", {"appendonlydir/temp-appendonly.aof.incr": SET}),
    valid_case("snapshot-beside", make_files() | {"dump.rdb": PORTABLE_RDB, "appendonly.aof": SET}),
    rejected_case("snapshot-alone", "data.rdb_only", {"dump.rdb": PORTABLE_RDB}),
    rejected_case(
        "single-file", "data.single_file", {"appendonly.aof": SET, "dump.rdb": PORTABLE_RDB}
    ),
    rejected_case(
        "newer-snapshot", "data.single_file", {"appendonly.aof": SET, "dump.rdb": RDB_FROM_2038}
    ),
    rejected_case(
        "other-names-beside-a-snapshot",
        "data.manifest",
        {path.replace("appendonlydir", "aof"): text for path, text in make_files().items()}
        | {"dump.rdb": EMPTY_BASE},
    ),
    rejected_case(
        "no-manifest-and-a-snapshot",
        "data.manifest",
        {BASE: PORTABLE_RDB, "dump.rdb": PORTABLE_RDB},
    ),
    rejected_case("no-manifest", "data.manifest", {BASE: EMPTY_BASE, INCREMENT: SET}),
    rejected_case("no-manifest-and-keys", "data.manifest", {BASE: PORTABLE_RDB}),
    rejected_case("no-manifest-torn-base", "data.manifest", {BASE: EMPTY_BASE[:20]}),
    Case(
        "left-behind",
        make_files(WHOLE + SET[:5])
        | {
            "temp-rewriteaof-7.aof": SET,
            "temp-rewriteaof-bg-7.aof": SET,
            "temp-7.rdb": SET,
            "temp-1795458415.7.rdb": SET,
            "temp-dump.rdb": SET,
            "temp-before-upgrade.rdb": SET,
            "temp-20270103.rdb": SET,
            "temp-7.4.2.rdb": SET,
            "appendonlydir/temp-appendonly.aof.manifest": LINE,
            "appendonlydir/temp-appendonly.aof.incr": SET,
            "temporary": SET,
        },
        make_files()
        | {
            f"{CUT}.{len(WHOLE)}": SET[:5],
            "temp-before-upgrade.rdb": SET,
            "temp-20270103.rdb": SET,
            "temp-7.4.2.rdb": SET,
            "appendonlydir/temp-appendonly.aof.incr": SET,
            "temporary": SET,
        },
    ),
]

KEPT = f"{CUT}.{len(WHOLE)}"
INTERRUPTED = [
    Case(name, make_files(WHOLE + SET[:5]) | before, make_files() | before | after)
    for name, before, after in (
        ("kept-already", {KEPT: SET[:5]}, {}),
        ("another-kept", {KEPT: SET[:4]}, {f"{KEPT}-2": SET[:5]}),
        ("two-others-kept", {KEPT: b"", f"{KEPT}-2": SET}, {f"{KEPT}-3": SET[:5]}),
        ("second-kept", {KEPT: b"", f"{KEPT}-2": SET[:5]}, {}),
    )
] + [
    Case(
        "half-kept",
        make_files(WHOLE + SET[:5]) | {f"{KEPT}.new": SET[:2]},
        make_files() | {KEPT: SET[:5]},
    )
]

INCREMENTS = [
    valid_case("whole", make_files()),
    valid_case("empty-increment", make_files(b"")),
    valid_case(
        "commands-of-newer-servers", make_files(WHOLE + command(b"XNACK", b"s", b"g") + TRANSACTION)
    ),
    valid_case("wrong-cr", make_files(WHOLE + SET.replace(b"\r", b"X") + TRANSACTION)),
    valid_case(
        "lost-cr-of-a-length", make_files(WHOLE + SET.replace(b"$1\r", b"$1") + TRANSACTION)
    ),
    valid_case("wrong-lf", make_files(WHOLE + SET.replace(b"k\r\n", b"k\rX") + SET)),
    valid_case(
        "wrong-lf-behind-a-command", make_files(WHOLE + SET.replace(b"v\r\n", b"v\r\r") + SET)
    ),
    cut("torn-behind-a-wrong-lf", SET[:-4], before=WHOLE + SET.replace(b"v\r\n", b"v\rX")),
    valid_case("whole-with-a-long-stamp", make_files(WHOLE + b"#" + b"x" * 1021 + b"\n")),
    cut("torn-from-the-first-byte", b"*3\r\n$3\r\nSE", before=b""),
    cut("stamp-torn-at-the-first-byte", b"#TS:1", before=b""),
    cut("nuls-alone", bytes(4096), before=b""),
    *TORN,
    *NULS,
    *DAMAGED,
    *FOREIGN,
    *SEVERAL,
]
"""Cases that involve the server's own AOF checker."""

FOLDERS = [*MANIFESTS, *INCONSISTENT, *CONSISTENT, *BASES, *FORMS, *INTERRUPTED]
"""Cases that the script decides without the checker."""

DIFFERENT = [
    (
        valid_case("count-with-a-zero-before-it", make_files(WHOLE + SET.replace(b"*3", b"*03"))),
        "data.corrupt",
    ),
    (
        rejected_case("quoted-name", "data.manifest", with_manifest(b'"file" x seq 1 type i\n')),
        "data.missing_file",
    ),
]
"""What the script does, and the code of sturdis.model.aof, which differs;
docs/decisions/persistence.md#start-script says why."""
