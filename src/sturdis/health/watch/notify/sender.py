"""Sends one destination its queued notices, in a thread that never touches the watcher's state.

A notice that the receiver rejects never holds up later notices. It is discarded only if the
receiver then accepts others, because a revoked token can cause the same status as a bad message.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from queue import SimpleQueue
from threading import Thread

from msgspec import Struct

from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify.calls import DEADLINE_SECONDS, CallFailure, get_pending
from sturdis.health.watch.notify.delivery import AlertDestination
from sturdis.health.watch.notify.message import AlertMessage, iter_shorter_notices

REJECTION_STATUSES = frozenset({400, 403, 406, 413, 414, 422, 431})
"""Statuses that a message's size or content can cause. Firewalls answer with 403 or 406."""


class NoticeBatch(Struct, frozen=True):
    """The notices for one message. For a pager, a batch without notices resolves its incident."""

    notices: Sequence[Notice]
    incident: str = ""
    dedup_key: str = ""
    is_discarded: bool = False


class _DeliveryStoppedError(Exception):
    """The remaining batches have to wait for the next check."""


def _get_type(notice: Notice) -> tuple[str, str]:
    return notice.kind, notice.finding.id


class BatchSender(Thread):
    """Sends batches in order, and puts what is done into `completed`.

    Args:
        destination: The receiver.
        batches: The messages to send, followed by the incidents to resolve.
        build_message: Builds the message for some notices.
        rejected_types: The previous sender's rejections, to avoid repeating its attempts.
    """

    def __init__(
        self,
        destination: AlertDestination,
        batches: Sequence[NoticeBatch],
        build_message: Callable[[Sequence[Notice]], AlertMessage],
        rejected_types: Mapping[tuple[str, str], int],
    ) -> None:
        super().__init__(daemon=True)
        self.destination = destination
        self.completed: SimpleQueue[NoticeBatch] = SimpleQueue()
        # A recovered receiver still rejects a long backlog as too large, so that proves nothing.
        self.rejected_types = {
            key: status
            for key, status in rejected_types.items()
            if status != HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        }
        """The status for each kind and ID of notice that was rejected in its shortest form."""
        self.failure = ""
        """Why the last call failed, or else why some notices are still queued."""
        self.is_overdue = False
        """Whether a call has outlasted its deadline, so that nobody should wait any longer."""
        self.is_cancelled = False
        """Set this to stop after the current call."""
        self._build_message = build_message
        self._rejection_statuses: set[int] = set()
        self._last_rejection = ""
        self._suspect_types: set[tuple[str, str]] = set()
        """The kinds and IDs that were rejected before the receiver accepted a different one."""
        self._has_delivered = False
        self._batches = batches

    def run(self) -> None:
        """Send until a call fails. A bug ends only this thread, which prints its traceback."""
        batches = self._batches
        with suppress(_DeliveryStoppedError):
            rejected = [(batch, self._send(batch, batch.notices)) for batch in batches]
            if self._has_delivered:
                # The receiver may have recovered just now, so try once more before discarding.
                self.rejected_types.clear()
                rejected = [(batch, self._retry(batch, notices)) for batch, notices in rejected]
                self.rejected_types.clear()
            has_kept = any(notices for _batch, notices in rejected)
            self.failure = self._last_rejection if has_kept else ""
            self._resolve([batch for batch in batches if not batch.notices])

    def _retry(self, batch: NoticeBatch, notices: Sequence[Notice]) -> list[Notice]:
        """Resend rejected notices, and discard the undeliverable ones. Return those to keep."""
        rejected = self._send(batch, notices)
        if discarded := [notice for notice in rejected if _get_type(notice) in self._suspect_types]:
            self.completed.put(NoticeBatch(discarded, is_discarded=True))
        return [notice for notice in rejected if _get_type(notice) not in self._suspect_types]

    def _resolve(self, batches: Sequence[NoticeBatch]) -> None:
        end = time.monotonic() + DEADLINE_SECONDS  # new alerts must not wait for a long cleanup
        alert_failure = self.failure
        for batch in batches:
            resolve = partial(self.destination.resolve, batch.dedup_key)
            if time.monotonic() > end or self._call(resolve):
                return
            self.failure = alert_failure
            self.completed.put(batch)

    def _send(self, batch: NoticeBatch, notices: Sequence[Notice]) -> list[Notice]:
        """Send some of a batch's notices, split or shortened if needed. Return those rejected."""
        skipped = [notice for notice in notices if self._is_known_rejection(notice)]
        notices = [notice for notice in notices if not self._is_known_rejection(notice)]
        if not notices or not (status := self._post(batch, notices, notices)):
            return skipped
        if middle := len(notices) // 2:
            first_half = self._send(batch, notices[:middle])
            return skipped + first_half + self._send(batch, notices[middle:])
        (notice,) = notices
        if not self._is_known_rejection(notice):
            for shorter in iter_shorter_notices(notice):
                if not (status := self._post(batch, notices, [shorter])):
                    return skipped
            self.rejected_types[_get_type(notice)] = status
        return [*skipped, notice]

    def _is_known_rejection(self, notice: Notice) -> bool:
        """Return whether such a notice was rejected with a status that the receiver still gives."""
        return self.rejected_types.get(_get_type(notice)) in self._rejection_statuses

    def _post(self, batch: NoticeBatch, queued: Sequence[Notice], sent: Sequence[Notice]) -> int:
        message = self._build_message(sent)
        status = self._call(partial(self.destination.send, message, batch.dedup_key))
        if not status:
            self._has_delivered = True
            self._suspect_types.update(
                key for key, code in self.rejected_types.items() if code in self._rejection_statuses
            )
            self._suspect_types.difference_update(map(_get_type, queued))
            self.completed.put(NoticeBatch(queued, batch.incident, batch.dedup_key))
        return status

    def _call(self, call: Callable[[], str]) -> int:
        """Return 0 on success, or the status of a rejection. Any other failure stops the sender."""
        if self.is_cancelled:
            raise _DeliveryStoppedError
        self.failure = call()
        if pending := get_pending(self.failure):
            self.is_overdue = True
            self.failure = pending.result()
        if isinstance(self.failure, CallFailure) and self.failure.status in REJECTION_STATUSES:
            self._rejection_statuses.add(self.failure.status)
            self._last_rejection = self.failure
            return self.failure.status
        if self.failure:
            raise _DeliveryStoppedError
        return 0
