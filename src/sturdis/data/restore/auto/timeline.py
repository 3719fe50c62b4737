"""Builds a history of server restarts and unmonitored periods from poll results.

A server that does not respond to a poll is considered stopped. A period is unmonitored if the
server responds while the backup is behind, or if no backup process is polling.
"""

from msgspec.structs import replace

from sturdis.data.archive.records.restores import Outage, ServerContact, Timeline
from sturdis.data.restore.auto.decision import MAX_RESTARTS, ServerProcessInfo


def resume(stored: Timeline | None, last_write_ms: int, now_ms: int) -> Timeline:
    """Return the initial timeline for a new backup process.

    Args:
        stored: The timeline saved by an earlier process, if any.
        last_write_ms: When the backup last stored data, or 0 if it is new.
        now_ms: The current time.
    """
    if not last_write_ms:
        return Timeline(polled_ms=now_ms)
    timeline = stored or Timeline()
    contact = timeline.contact
    # The timeline is only saved periodically, so the backup data may be more recent.
    if timeline.is_current and timeline.polled_ms < last_write_ms:
        contact = replace(contact, current_ms=last_write_ms, answered_ms=last_write_ms)
        timeline = replace(timeline, contact=contact, polled_ms=last_write_ms)
    return record_gap(timeline, now_ms)


def record_gap(timeline: Timeline, now_ms: int) -> Timeline:
    """Record that no backup process has run since the last poll."""
    # Clock skew between machines must not shorten the period.
    unobserved_ms = timeline.contact.unobserved_ms + abs(now_ms - timeline.polled_ms)
    contact = replace(timeline.contact, unobserved_ms=unobserved_ms)
    return replace(timeline, contact=contact, polled_ms=now_ms)


def record_poll(
    timeline: Timeline, now_ms: int, server: ServerProcessInfo | None, *, is_current: bool
) -> Timeline:
    """Add a poll result to the timeline.

    `server` is None if the server did not respond. `is_current` indicates whether the backup is up
    to date.
    """
    if server is None:
        return replace(timeline, polled_ms=now_ms)
    last = timeline.contact
    outages = timeline.outages
    unobserved_ms = last.unobserved_ms
    if _is_another_process(server, last):
        outage = Outage(last_contact=last, run_id=server.run_id, answered_ms=now_ms)
        outages = (*outages[-MAX_RESTARTS - 1 :], outage)
    else:
        unobserved_ms += now_ms - timeline.polled_ms
        if last.run_id:  # it was also running during the polls that it did not answer
            unobserved_ms = max(unobserved_ms, now_ms - last.answered_ms)
    contact = ServerContact(
        run_id=server.run_id,
        answered_ms=now_ms,
        current_ms=now_ms if is_current else last.current_ms,
        unobserved_ms=0 if is_current else unobserved_ms,
        replication_id=server.replication_id,
        offset=server.offset,
        keys=server.keys,
    )
    return Timeline(polled_ms=now_ms, contact=contact, outages=outages)


def _is_another_process(server: ServerProcessInfo, last: ServerContact) -> bool:
    if last.run_id:
        return server.run_id != last.run_id
    # The backup has run without --auto-restore so far, so only the uptime can show a restart.
    return bool(last.answered_ms) and server.has_started_after(last.answered_ms)


def find_outage(timeline: Timeline, noticed_ms: int) -> Outage | None:
    """Return the last outage before a loss was detected, or None if there is none."""
    earlier = [outage for outage in timeline.outages if outage.last_contact.current_ms < noticed_ms]
    return earlier[-1] if earlier else None
