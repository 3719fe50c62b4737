import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.repair import units
from tests.support.append_only import command

pytestmark = pytest.mark.pure

ARGUMENTS = st.one_of(
    st.binary(max_size=40),
    st.sampled_from(
        [
            b"\r\n",
            b"a\r\n",
            b"\r",
            b"a\r\n$1\r\nb",
            b"x\r\n*1\r\n$4\r\nEXEC",
            b"y" * 5000,
            b"z" * 99_000,
        ]
    ),
)
COMMANDS = st.lists(st.tuples(st.sampled_from([b"SET", b"hset"]), ARGUMENTS, ARGUMENTS))


@given(COMMANDS, st.booleans())
def test_yields_raw_commands_with_offsets(some, is_stamped):
    stamp = b"#TS:1795458415\r\n" if is_stamped else b""
    texts = [command(*args) for args in some]
    text = b"".join(stamp + encoded for encoded in texts)
    ends = list(itertools.accumulate(len(stamp) + len(encoded) for encoded in texts))
    parsed = list(units.iter_commands(text, 0, len(text)))
    assert [tuple(entry.words) for entry in parsed] == some
    assert [entry.name for entry in parsed] == [args[0].upper() for args in some]
    assert [entry.end for entry in parsed] == ends
    assert [text[entry.start : entry.end] for entry in parsed] == texts
