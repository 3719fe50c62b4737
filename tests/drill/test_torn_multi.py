"""A file cut inside a transaction: later writes are kept with the guard, and lost without."""

import contextlib
import random
from contextlib import closing

import pytest

from sturdis.access.local import aof_guard, data_folder
from sturdis.drill.faults import trials
from sturdis.drill.faults.files import check_writes_survive, last_transaction_offsets
from sturdis.drill.faults.trials import AofTrial
from sturdis.model.aof import guard
from sturdis.model.aof.guard import TruncatedTail
from sturdis.model.aof.scan import TailKind, scan
from sturdis.model.servers import Product
from tests.drill import torn
from tests.drill.torn import StartScriptTrial
from tests.support import shells
from tests.support.running import SERVERS

SEED = 88
NULS = 512
MENDS_ITSELF: tuple[Product, tuple[int, int]] = ("valkey", (9, 1))
"""The release of the matrix that cuts open transactions by itself."""

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.parametrize(
        "server",
        [
            pytest.param(
                *row.values,
                id=row.id,
                marks=[*row.marks, pytest.mark.xdist_group(f"torn {row.id}")],
            )
            for row in SERVERS
        ],
    ),
]


@pytest.fixture(scope="session")
def written(tmp_path_factory):
    """Give what a server wrote, and a folder for copies of it; each server writes once."""
    with contextlib.ExitStack() as stack:
        cache = {}

        def write(server):
            if server not in cache:
                folder = tmp_path_factory.mktemp("written")
                cache[server] = stack.enter_context(torn.written(server, folder))
            return cache[server]

        yield write


def make_truncations(recording):
    """Return each cut inside the last transaction, and every eighth with zero bytes behind it."""
    cuts = [recording.increment[:cut] for cut in last_transaction_offsets(recording)]
    return [*cuts, *(cut + bytes(NULS) for cut in cuts[::8])]


@pytest.mark.slow
def test_startup_check_keeps_writes_after_torn_transaction(server, written, report_metrics):
    recording, home = written(server)
    intact = recording.increment[: last_transaction_offsets(recording).start - 1]
    cuts = make_truncations(recording)
    assert len(cuts) == 88 + 11
    for truncated in cuts:
        with AofTrial(recording, truncated, home, guarded=False) as trial:
            with closing(data_folder.open_folder(trial.data)) as folder:
                aof_guard.check_and_repair(folder, recording.server)
            assert trial.increment.read_bytes() == intact, len(truncated)
    # what a server starts on is the same each time
    lost = find_lossy_cuts(
        cuts[::30], lambda truncated: AofTrial(recording, truncated, home, guarded=True)
    )
    report_metrics([f"{recording.server}, guarded: {lost} lost later writes"])
    assert not lost


def find_lossy_cuts(cuts, trial):
    """Return the sizes of those files on which servers lost later writes."""
    return [len(truncated) for truncated in cuts if not check_writes_survive(trial(truncated))]


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.tier("dash")
def test_start_script_keeps_writes_after_torn_transaction(
    server, written, report_metrics, tmp_path
):
    recording, home = written(server)
    shell = shells.shell("dash", server, tmp_path)
    intact = recording.increment[: last_transaction_offsets(recording).start - 1]
    for truncated in make_truncations(recording)[::5]:
        trial = StartScriptTrial(recording, truncated, home, shell)
        with trial:
            trial.run_script_alone()
            assert trial.increment.read_bytes() == intact, len(truncated)
    sample = random.Random(SEED).sample(range(len(recording.increment)), 2)  # noqa: S311  not secret
    tried = [*make_truncations(recording)[::60], *(recording.increment[:cut] for cut in sample)]
    lost = find_lossy_cuts(
        tried, lambda truncated: StartScriptTrial(recording, truncated, home, shell)
    )
    report_metrics([f"{recording.server}, by the script: {lost} lost later writes"])
    assert not lost


@pytest.mark.slow
def test_writes_after_torn_transaction_are_lost_without_startup_check(
    server, written, report_metrics
):
    recording, home = written(server)
    cuts = make_truncations(recording)[:88:11]
    lost = find_lossy_cuts(
        cuts, lambda truncated: AofTrial(recording, truncated, home, guarded=False)
    )
    report_metrics(
        [f"{recording.server}, bare: {len(lost)} of {len(cuts)} cuts lost a later write"]
    )
    mends_itself = (recording.server.product, recording.server.version[:2]) == MENDS_ITSELF
    assert bool(lost) is not mends_itself


@pytest.mark.slow
@pytest.mark.in_turns
def test_truncation_at_any_byte_leaves_only_complete_transactions(server, written, report_metrics):
    recording, home = written(server)
    intact = recording.increment
    ends = find_unit_ends(recording.increment)
    assert ends[-1] == len(intact) > trials.MIN_AOF_BYTES
    for before, end, following in zip((0, *ends), ends, (*ends[1:], len(intact) + 1), strict=False):
        for cut in range(end, following):
            seen = scan([intact[before:cut]])  # from the start of a unit on, for speed
            assert before + seen.safe_end == end, cut
            assert (seen.tail is TailKind.NONE) == (end == cut), cut
            planned = guard.plan_truncation("incr", seen, last=True)
            truncated = TruncatedTail("incr", end - before, cut - end, seen.tail)
            assert planned == (None if end == cut else truncated)
    sample = random.Random(SEED).sample(range(len(intact)), 3)  # noqa: S311  nothing secret
    for cut in sample:
        seen = scan([intact[:cut]])
        assert seen.safe_end == max(end for end in ends if end <= cut)
    lost = find_lossy_cuts(
        [intact[:cut] for cut in sample],
        lambda truncated: AofTrial(recording, truncated, home, guarded=True),
    )
    report_metrics([f"{recording.server}: {len(intact)} offsets, each cut at a whole unit"])
    assert not lost


def find_unit_ends(intact: bytes) -> list[int]:
    """Give where each unit ends in a file that is whole, read in the simplest way."""
    ends = [0]
    offset = 0
    open_ = False
    while offset < len(intact):
        line = intact[offset : intact.index(b"\n", offset)]
        offset = intact.index(b"\n", offset) + 1
        start = offset
        for _ in range(int(line[1:]) if line.startswith(b"*") else 0):
            length = int(intact[offset + 1 : intact.index(b"\r", offset)])
            offset = intact.index(b"\n", offset) + 1 + length + 2
        open_ = intact[start:offset] == b"$5\r\nMULTI\r\n" or (
            open_ and intact[start:offset] != b"$4\r\nEXEC\r\n"
        )
        if not open_:
            ends.append(offset)
    return ends
