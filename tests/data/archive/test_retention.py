"""Pruning never removes an object that a retained restore point needs."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.data.archive import layout
from sturdis.data.archive.layout import (
    CHAIN_START_MARKER,
    RECORD_SUFFIX,
    SEGMENT_SUFFIX,
    SNAPSHOT_SUFFIX,
    StreamPosition,
)
from sturdis.data.archive.stream import retention
from sturdis.data.restore import plan
from sturdis.data.restore.plan import AtTime
from sturdis.errors import ArchiveError

pytestmark = pytest.mark.pure

STEP = 100


@st.composite
def archives(draw):
    """Draw the names of an archive: chains one after the other, each with some snapshots."""
    names = [layout.MARKER_FILENAME]
    now = 0
    for number in range(draw(st.integers(1, 4))):
        now += STEP * draw(st.integers(1, 3))
        chain = layout.chain_name(f"{number:08}", now)
        names.append(f"{chain}/{CHAIN_START_MARKER}")
        if draw(st.integers(0, 5)) == 0:
            continue  # its snapshot was never complete
        for segment in range(1, draw(st.integers(2, 8))):
            place = StreamPosition(segment, 10 * segment, now)
            if segment == 1 or draw(st.booleans()):
                names += [f"{chain}/{place}{SNAPSHOT_SUFFIX}", f"{chain}/{place}{RECORD_SUFFIX}"]
            names.append(f"{chain}/{place}{SEGMENT_SUFFIX}")
            now += STEP
    return names, now


def get_chain_end(chain):
    last = chain.segments[-1].position
    return StreamPosition(last.number + 1, last.offset + 10, last.time_ms + STEP)


def select_objects(names, moment):
    """Return the objects needed to restore `moment`, or None if it cannot be restored."""
    try:
        chains = layout.group_chains((name, 0) for name in names)
        chosen = plan.select_objects(chains, AtTime(moment), get_chain_end, lambda *_place: ())
    except ArchiveError:
        return None
    return chosen.chain.name, chosen.snapshot, chosen.segments


@pytest.mark.slow
@given(archives(), st.data())
def test_retained_points_restore_during_and_after_pruning(archive, data):
    names, now = archive
    until = data.draw(st.integers(0, now + STEP))
    chains = layout.group_chains((name, 0) for name in names)
    removed = retention.find_expired_objects(names, chains, until)
    assert set(removed) <= set(names) - {layout.MARKER_FILENAME}
    removed_count = data.draw(st.integers(0, len(removed)))
    left = [name for name in names if name not in removed[:removed_count]]
    for moment in range(until, now + STEP, STEP // 2):
        assert select_objects(left, moment) == select_objects(names, moment)


def test_prunes_before_the_last_needed_snapshot():
    chain = layout.chain_name("0" * 8, 0)
    places = [StreamPosition(number, 0, STEP * number) for number in (1, 2, 3)]
    names = [
        f"{chain}/{place}{kind}"
        for place in places
        for kind in (SEGMENT_SUFFIX, SNAPSHOT_SUFFIX, RECORD_SUFFIX)
    ]
    chains = layout.group_chains((name, 0) for name in names)
    removed = retention.find_expired_objects(names, chains, 2 * STEP + 1)
    assert removed[0].endswith(RECORD_SUFFIX)
    assert set(removed) == {name for name in names if str(places[0]) in name}
