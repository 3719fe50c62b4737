"""Follows the journal that a running backup process writes, until it has reached the server."""

import time
from collections.abc import Callable, Mapping

from msgspec.structs import replace

from sturdis.access.bullmq import events
from sturdis.access.local import clock
from sturdis.data.archive.exports.journal import segments
from sturdis.data.archive.exports.live import PairedServer
from sturdis.data.archive.exports.records import ExportQueueState
from sturdis.data.archive.exports.review import lag
from sturdis.data.archive.exports.review.lag import BackupCoverage, QueueLag
from sturdis.data.archive.exports.review.lookahead import read_segments
from sturdis.data.archive.exports.review.period import Period
from sturdis.data.archive.stores.store import Store
from sturdis.model.bullmq.events import event_sort_key
from sturdis.model.bullmq.queues import Queue

GRACE_SECONDS = 7.0
"""Extra time, beyond its normal delay, that the backup process gets to catch up."""

POLL_SECONDS = 0.25

BULL_LAG_SECONDS = 1.5
"""Maximum expected delay before a finished Bull job is recorded in a segment."""


class LiveJournal:
    """Replays the segments of a period as they are stored."""

    def __init__(self, store: Store, period: Period, server: PairedServer) -> None:
        self._store = store
        self._period = period
        self._server = server
        self._is_after_census = False

    def wait_for_archiver(self) -> tuple[bool, BackupCoverage]:
        """Replay the journal, and return whether it has caught up with the server."""
        period = self._period
        names = self._replay_new_segments()
        compared_ms = clock.now_ms()
        states = self._server.read_states(self._list_known_queues())
        last_ms = segments.parse_timestamp(max(names, default=""))
        last_ms = last_ms or (period.base.time_ms if period.base.is_journaled else 0)
        is_running = (
            self._server.pairing.is_source
            and not segments.is_overdue(last_ms)
            and not segments.has_stopped(self._store, names)
            and self._wait(lambda: self._has_reached(states), GRACE_SECONDS)
        )

        def list_lags() -> list[QueueLag]:
            lags = (
                lag.measure_journal_lag(period, state, compared_ms) for state in states.values()
            )
            return [*filter(None, lags)]

        if is_running:  # only briefly, since Bull's counter may have risen without a message
            self._wait(
                lambda: all(late.cause != "unread" for late in list_lags()), BULL_LAG_SECONDS
            )
        return is_running, BackupCoverage(compared_ms, self._list_known_queues(), list_lags())

    def wait_for_bull_events(self) -> None:
        """After the census, wait for the late events of missing Bull jobs, or record a gap."""
        period, ledger = self._period, self._period.ledger
        self._is_after_census = True
        queues = [queue for queue in ledger.changed_queues if queue.is_bull]
        late_at = time.monotonic() + BULL_LAG_SECONDS
        segment_count = len(period.segments)

        def has_caught_up() -> bool:
            is_later = len(period.segments) > segment_count and time.monotonic() > late_at
            is_current = is_later and period.lag_ms < 1000 * BULL_LAG_SECONDS
            # A deletion is only recorded once its events have been read.
            return is_current or not any(ledger.has_missing_jobs(q, "NOT deleted") for q in queues)

        for queue in () if self._wait(has_caught_up, GRACE_SECONDS) else queues:
            period.add_gap(queue, "unsubscribed", clock.now_ms())

    def _list_known_queues(self) -> set[Queue]:
        return {name for name, feed in self._period.feeds.items() if feed.is_journaled}

    def _replay_new_segments(self) -> list[str]:
        """Replay the new segments, and return the names of all."""
        period = self._period
        names = segments.list_since(self._store, period.base.time_ms)
        new = [name for name in names if name not in period.segments]
        bull_queues = {queue.name for queue in period.ledger.changed_queues if queue.is_bull}
        for segment in read_segments(self._store, period, new):
            if self._is_after_census:  # the other queues have been read from the server
                blocks = [block for block in segment.blocks if block.name in bull_queues]
                period.replay(replace(segment, blocks=blocks), is_early=False)
            else:
                period.replay(segment)
        return names

    def _wait(self, is_done: Callable[[], bool], grace_seconds: float) -> bool:
        deadline = time.monotonic() + self._period.base.journal_ms / 1000 + grace_seconds
        while not is_done():
            if time.monotonic() > deadline:
                return False
            clock.sleep(POLL_SECONDS)
            self._replay_new_segments()
        return True

    def _has_reached(self, states: Mapping[Queue, ExportQueueState]) -> bool:
        """Return whether the journal has reached these states, and has recorded every gap."""
        for name, queue in self._period.ledger.queues.items():
            if name not in states and self._period.feeds[name].exported is None:
                continue  # the journal has just found it, or is yet to
            last = states[name].progress.last_event if name in states else ""
            is_unannounced = last and not states[name].progress.first_event  # no read is due for it
            if queue.cursor == last or is_unannounced:
                continue
            if event_sort_key(queue.cursor) < event_sort_key(last):
                return False
            with self._server.select(name) as (conn, live_queue):
                if not events.has_events(conn, live_queue, queue.cursor):
                    return False
        return True
