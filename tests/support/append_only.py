"""Append-only files to test with: any sequence of what servers write."""

import itertools

from hypothesis import strategies as st

from sturdis.model.aof import resp

PAYLOADS = st.one_of(
    st.binary(max_size=70),
    st.sampled_from([b"", b"*1\r\n$4\r\nEXEC\r\n", b"$3", b"\r\n", b"#TS:1\r\n", b"x" * 5000]),
)
NAMES = st.sampled_from(
    [b"SET", b"set", b"MULTIX", b"EXE", b"HMSET", b"", b"configs", b"a\0cl", b"MULTI\0"]
)


def command(*args: bytes) -> bytes:
    """Return a command as servers write it."""
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in args)


MULTI = command(b"MULTI")
EXEC = command(b"EXEC")
COMMANDS = st.builds(
    lambda name, payloads: command(name, *payloads),
    NAMES,
    st.lists(PAYLOADS, max_size=resp.MAX_SHORT_COMMAND_ARGS + 3),
)
ANNOTATIONS = st.sampled_from([b"#TS:1795458415\r\n", b"#\n", b"# " + b"x" * 1020 + b"\n"])
TRANSACTIONS = st.lists(COMMANDS, max_size=5).map(
    lambda commands: MULTI + b"".join(commands) + EXEC
)
UNITS = st.lists(st.one_of(COMMANDS, ANNOTATIONS, TRANSACTIONS), max_size=8)


def split_at(text: bytes, cuts: list[int]) -> list[bytes]:
    """Split `text` at the offsets in `cuts`."""
    edges = [0, *sorted(min(cut, len(text)) for cut in cuts), len(text)]
    return [text[start:end] for start, end in itertools.pairwise(edges)]
