"""The report of `verify`, with how much of its target it covers."""

from collections.abc import Sequence

from sturdis.bullmq.coverage import Coverage
from sturdis.report import Report


class ServerReport(Report, frozen=True):
    """All findings on a server, or on all masters of a Redis Cluster."""

    coverage: Coverage = Coverage()
    """How much the search for queues has seen."""
    origin: str = ""
    """Where the name of the target came from, such as `REDIS_URL`."""
    nodes: Sequence[Report] = ()
    """Of a Redis Cluster, the report on each master that was reached."""
