"""Counts the server's latest flushes that a replication backup has recorded.

Only the newest chain counts. A flush in the gap before it left no record, and after CONFIG
RESETSTAT the server's counter does not reveal that flush either.
"""

import math
import time
from collections.abc import Iterator
from itertools import takewhile

from sturdis.data.archive.layout import Chain, StreamSegment
from sturdis.data.archive.records import segments
from sturdis.data.archive.stores.key_periods import UNREADABLE_ERROR_CODES
from sturdis.data.archive.stores.store import Store
from sturdis.data.archive.stream.inventory import ArchivedChain
from sturdis.data.archive.stream.loss.deletion_index import DeletionIndex
from sturdis.data.archive.stream.loss.deletions import FLUSH_KINDS
from sturdis.errors import suppress_codes

SEARCH_SECONDS = 2.0


def count_flushes(store: Store, checked: ArchivedChain) -> int:
    """Return a lower bound for the flushes in the part of a chain that was checked for losses."""
    end_offset = int(checked.positions[1].rpartition(":")[2])
    with suppress_codes(*UNREADABLE_ERROR_CODES):
        chain = segments.load_chains(store)[-1]
        if chain.name == checked.name:
            return count_in_chain(store, chain, end_offset)
    return 0


def count_in_chain(store: Store, chain: Chain, end_offset: float = math.inf) -> int:
    """Return a lower bound for the flushes in a chain before an offset."""
    deadline = time.monotonic() + SEARCH_SECONDS

    def has_time(_item: object) -> bool:
        return time.monotonic() < deadline

    def read(part: Chain) -> Iterator[StreamSegment]:
        return takewhile(has_time, segments.read_intact(store, part))

    with suppress_codes(*UNREADABLE_ERROR_CODES):
        traces = DeletionIndex(store).iter_traces(chain, read, flushes_only=True)
        return sum(
            deletion.kind in FLUSH_KINDS
            for trace in takewhile(has_time, traces)
            if trace.offset < end_offset
            for deletion in trace.deletions
        )
    return 0
