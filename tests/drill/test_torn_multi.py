"""A file cut inside a transaction: later writes are kept with the guard, and lost without."""

import contextlib
import random
from contextlib import closing

import pytest

from sturdis.access.local import aof_guard, data_folder
from sturdis.drill.faults import trials
from sturdis.drill.faults.files import inside, keeps_later_writes
from sturdis.drill.faults.trials import Trial
from sturdis.model.aof import guard
from sturdis.model.aof.guard import CutTail
from sturdis.model.aof.scan import Tail, scan
from sturdis.model.servers import Product
from tests.drill import torn
from tests.drill.torn import ByScript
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
                *row.values, id=row.id,
                marks=[*row.marks, pytest.mark.xdist_group(f"torn {row.id}")],
            )
            for row in SERVERS
        ],
    ),
]  # fmt: skip


@pytest.fixture(scope="session")
def written(tmp_path_factory):
    """Give what a server wrote, and a folder for copies of it; each server writes once."""
    with contextlib.ExitStack() as stack:
        made = {}

        def write(server):
            if server not in made:
                folder = tmp_path_factory.mktemp("written")
                made[server] = stack.enter_context(torn.written(server, folder))
            return made[server]

        yield write


def cuts_of(some):
    """Return each cut inside the last transaction, and every eighth with zero bytes behind it."""
    cuts = [some.increment[:cut] for cut in inside(some)]
    return [*cuts, *(cut + bytes(NULS) for cut in cuts[::8])]


@pytest.mark.slow
def test_torn_multi_with_the_guard_no_later_write_is_lost(server, written, tell):
    some, home = written(server)
    whole = some.increment[: inside(some).start - 1]
    cuts = cuts_of(some)
    assert len(cuts) == 88 + 11
    for torn_there in cuts:
        with Trial(some, torn_there, home, guarded=False) as trial:
            with closing(data_folder.open_folder(trial.data)) as folder:
                aof_guard.make_safe(folder, some.server)
            assert trial.increment.read_bytes() == whole, len(torn_there)
    # what a server starts on is the same each time
    lost = lost_of(cuts[::30], lambda torn_there: Trial(some, torn_there, home, guarded=True))
    tell([f"{some.server}, guarded: {lost} lost later writes"])
    assert not lost


def lost_of(cuts, trial):
    """Return the sizes of those files on which servers lost later writes."""
    return [len(torn_there) for torn_there in cuts if not keeps_later_writes(trial(torn_there))]


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.tier("dash")
def test_torn_multi_with_the_start_script_no_later_write_is_lost(server, written, tell, tmp_path):
    some, home = written(server)
    shell = shells.shell("dash", server, tmp_path)
    whole = some.increment[: inside(some).start - 1]
    for torn_there in cuts_of(some)[::5]:
        trial = ByScript(some, torn_there, home, shell)
        with trial:
            trial.run_script_alone()
            assert trial.increment.read_bytes() == whole, len(torn_there)
    sample = random.Random(SEED).sample(range(len(some.increment)), 2)  # noqa: S311  not secret
    tried = [*cuts_of(some)[::60], *(some.increment[:cut] for cut in sample)]
    lost = lost_of(tried, lambda torn_there: ByScript(some, torn_there, home, shell))
    tell([f"{some.server}, by the script: {lost} lost later writes"])
    assert not lost


@pytest.mark.slow
def test_torn_multi_without_the_guard_later_writes_are_lost(server, written, tell):
    some, home = written(server)
    cuts = cuts_of(some)[:88:11]
    lost = lost_of(cuts, lambda torn_there: Trial(some, torn_there, home, guarded=False))
    tell([f"{some.server}, bare: {len(lost)} of {len(cuts)} cuts lost a later write"])
    mends_itself = (some.server.product, some.server.version[:2]) == MENDS_ITSELF
    assert bool(lost) is not mends_itself


@pytest.mark.slow
@pytest.mark.in_turns
def test_torn_multi_every_cut_of_the_file_ends_at_a_whole_unit(server, written, tell):
    some, home = written(server)
    whole, ends = some.increment, unit_ends(some.increment)
    assert ends[-1] == len(whole) > trials.ENOUGH
    for before, end, following in zip((0, *ends), ends, (*ends[1:], len(whole) + 1), strict=False):
        for cut in range(end, following):
            seen = scan([whole[before:cut]])  # from the start of a unit on, for speed
            assert (before + seen.safe_end, seen.tail is Tail.NONE) == (end, end == cut), cut
            planned = guard.decide("incr", seen, last=True)
            torn_there = CutTail("incr", end - before, cut - end, seen.tail)
            assert planned == (None if end == cut else torn_there)
    sample = random.Random(SEED).sample(range(len(whole)), 3)  # noqa: S311  nothing secret
    for cut in sample:
        seen = scan([whole[:cut]])
        assert seen.safe_end == max(end for end in ends if end <= cut)
    lost = lost_of(
        [whole[:cut] for cut in sample],
        lambda torn_there: Trial(some, torn_there, home, guarded=True),
    )
    tell([f"{some.server}: {len(whole)} offsets, each cut at a whole unit"])
    assert not lost


def unit_ends(whole: bytes) -> list[int]:
    """Give where each unit ends in a file that is whole, read in the simplest way."""
    ends, at, open_ = [0], 0, False
    while at < len(whole):
        line, at = whole[at : whole.index(b"\n", at)], whole.index(b"\n", at) + 1
        start = at
        for _ in range(int(line[1:]) if line.startswith(b"*") else 0):
            length = int(whole[at + 1 : whole.index(b"\r", at)])
            at = whole.index(b"\n", at) + 1 + length + 2
        open_ = whole[start:at] == b"$5\r\nMULTI\r\n" or (
            open_ and whole[start:at] != b"$4\r\nEXEC\r\n"
        )
        if not open_:
            ends.append(at)
    return ends
