"""Estimates what a backup sends in a day, since providers bill commands and requests."""

from msgspec import Struct

from sturdis.data.archive import lease
from sturdis.data.archive.stream.writer import archiver, merging, session
from sturdis.data.archive.stream.writer.maintenance import DAY_SECONDS

OF_CHECK, OF_SEGMENT = 3, 4
"""Requests of a check of the chain, and of a segment: its upload, two checks and its removal."""


class Cost(Struct, frozen=True):
    """An estimated number per day."""

    idle: int
    """If no job changes."""
    busy: int
    """If all queues are always busy, without the commands for single jobs."""

    @classmethod
    def of(cls, idle: float, busy: float) -> "Cost":
        """Return an estimate with two significant digits."""
        return cls(int(float(f"{idle:.2g}")), int(float(f"{busy:.2g}")))


class Estimate(Struct, frozen=True):
    """What a backup sends in a day."""

    commands: Cost
    requests: Cost
    """To the store."""
    uploads: Cost
    """Those of the `requests` that write, which cost about twelve times as much as reads."""


def of_stream(every: float) -> Estimate:
    """Estimate an archive of the stream that stores a segment every so many seconds."""
    segments = 2 * DAY_SECONDS / every  # a busy server's are cut after half the time
    uploads = segments * (1 + 1 / merging.AT_ONCE)
    acknowledgements = DAY_SECONDS / session.ACK_SECONDS
    checks = DAY_SECONDS / lease.POLL_SECONDS + OF_CHECK * DAY_SECONDS / archiver.WATCH_SECONDS
    return Estimate(
        Cost.of(acknowledgements, acknowledgements + 2 * segments),  # each also takes an INFO
        Cost.of(checks, checks + OF_SEGMENT * uploads),
        Cost.of(0, uploads),
    )
