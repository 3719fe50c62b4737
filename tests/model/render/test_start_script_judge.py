"""Tests that scan.awk classifies AOF tails the same way as the Python scanner."""

import random
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from sturdis.access.local import binaries
from sturdis.model.aof import resp
from sturdis.model.aof.scan import AofScanResult, TailKind, count_torn_bytes, scan
from sturdis.model.render import scripts
from tests.support import shells
from tests.support.append_only import EXEC, MULTI, UNITS, command
from tests.support.shells import SHELLS

pytestmark = [
    pytest.mark.tier("embedded"),
    pytest.mark.parametrize("shell_name", SHELLS, scope="module"),
]

SCAN = Path(scripts.__path__[0], "scan.awk")
NEVER = b"|".join(resp.FORBIDDEN_COMMANDS).decode()
SCRIPT = f"""tr '\\000\\001' '\\001\\002' | awk -v size="$1" -v never='{NEVER}' -f '{SCAN}'"""
SET = command(b"SET", b"k", b"v")

Judge = Callable[[bytes], AofScanResult]


@pytest.fixture(scope="module")
def awk_scan(shell_name, tmp_path_factory):
    folder = tmp_path_factory.mktemp("image")
    shell = shells.shell(shell_name, str(binaries.find_embedded()), folder)

    def run_scan(text: bytes) -> AofScanResult:
        result = subprocess.run(
            [*shell.command, "-c", SCRIPT, "sh", str(len(text))],
            input=text,
            capture_output=True,
            check=True,
            env={"PATH": shell.path},
        )
        assert not result.stderr
        kind, safe, odd, torn = result.stdout.decode().split()
        assert int(torn) == count_torn_bytes([text]) or kind in ("nuls", "corrupt")
        return AofScanResult(len(text), int(safe), TailKind[kind.upper()], int(odd))

    return run_scan


@pytest.mark.slow
@settings(max_examples=300, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(
    units=UNITS,
    cut=st.integers(0, 400),
    behind=st.sampled_from([b"", bytes(1), bytes(700), b"\x01", b"\n", SET, MULTI, b"#TS:1\n"]),
    swapped=st.one_of(st.none(), st.tuples(st.integers(0, 400), st.binary(min_size=1, max_size=2))),
)
@example(units=[b"*1\r\n$3\r\nx\n\n"], cut=0, behind=b"", swapped=None)
@example(units=[MULTI, command(b"a\nMULTI"), EXEC], cut=0, behind=b"", swapped=None)
@example(units=[command(b"SET", b"k\r\n*1\r\n*2\r\n$1\r\n")], cut=4, behind=b"", swapped=None)
@example(units=[command(b"SET", b"k\r\n*12345678901\r\n$1\r\n")], cut=4, behind=b"", swapped=None)
def test_script_matches_python_on_file_tails(units, cut, behind, swapped, awk_scan):
    text = b"".join(units)
    text = text[: max(0, len(text) - cut)] + behind
    if swapped:
        offset, new = swapped
        text = text[: -offset - 1] + new + text[len(text) - offset :]
    if text:
        assert awk_scan(text) == scan([text])


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_script_matches_python_on_any_changed_or_lost_byte(seed, awk_scan):
    intact = (
        MULTI + SET + command(b"HSET", b"h", bytes(range(64)), b"") + EXEC + b"#TS:17\r\n" + SET
    )
    rng = random.Random(seed)  # noqa: S311  nothing secret
    for _ in range(60):
        offset = rng.randrange(len(intact))
        new = rng.choice((b"", b"\0", b"\r", b"\n", b"0", b"9", b"*", b"$", b"#", b"\xff"))
        text = intact[:offset] + new + intact[offset + 1 : rng.choice((None, -1, -9))]
        assert awk_scan(text) == scan([text]), text
