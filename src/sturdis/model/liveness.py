"""Liveness and readiness rules for a server, and the related timeouts."""

from msgspec import Struct

DAY_SECONDS = 86400.0
MIN_START_TIMEOUT_SECONDS = 60.0
"""Minimum time that a server is given to start."""

LOAD_BYTES_PER_SECOND = 50_000_000
"""How fast a server loads an append-only file: 52 to 68 MB/s for BullMQ's;
docs/decisions/supervision.md#probes."""

LOAD_TIME_SAFETY_FACTOR = 8
"""Safety factor on the time to load `maxmemory` bytes.

Files can be larger than that, and a pod checks them first, which takes as long as loading.
"""

STOP_GRACE_SECONDS = 30.0
"""Time from SIGTERM to SIGKILL: Kubernetes' default, and longer than shutdown-timeout."""

PROBE_SECONDS = 5.0
"""Time between two probes, and the longest wait for a reply:
docs/decisions/supervision.md#probes."""

PROBE_FAILURE_THRESHOLD = 6
"""Probes in a row without a reply after which a server is dead:
docs/decisions/supervision.md#probes."""

INITIAL_BACKOFF_SECONDS = 1.0
"""Seconds before the second restart in a row; the first is immediate, as with a kubelet."""

MAX_BACKOFF_SECONDS = 300.0
"""Longest wait before a restart in seconds, as with a kubelet."""


class ServerTimeouts(Struct, frozen=True):
    """The time limits of one run of a server."""

    start: float = MIN_START_TIMEOUT_SECONDS
    """Seconds from a start until the server is ready."""
    stop: float = STOP_GRACE_SECONDS
    """Seconds from SIGTERM to SIGKILL."""
    probe: float = PROBE_SECONDS
    """Seconds between two probes, and the longest wait for a reply."""
    silent_probes: int = PROBE_FAILURE_THRESHOLD
    """Probes in a row without a reply after which the server is replaced."""


LAG_DETECTION_SECONDS = 2
"""Seconds by which a server may exceed `min-replicas-max-lag` before it refuses writes.

It counts whole seconds, and checks once a second.
"""


def compute_max_replica_lag(max_loss: float) -> int:
    """Return the `min-replicas-max-lag` in seconds that bounds the loss to `max_loss` seconds.

    It is about half of the bound, so that a merely slow archiver does not stop the server.
    """
    return max(1, int(max_loss - LAG_DETECTION_SECONDS) // 2)


def compute_max_upload_lag(max_loss: float) -> float:
    """Return the upload lag in seconds at which the archiver stops acknowledging writes."""
    return max_loss - compute_max_replica_lag(max_loss) - LAG_DETECTION_SECONDS


def compute_start_timeout(maxmemory: int) -> float:
    """Return the startup timeout in seconds, between one minute and one day."""
    loading = maxmemory / LOAD_BYTES_PER_SECOND
    return min(max(MIN_START_TIMEOUT_SECONDS, LOAD_TIME_SAFETY_FACTOR * loading), DAY_SECONDS)


EXTRA_MISSED_PROBES = 3
"""Extra missed probes to tolerate on top of the longest script's duration."""


def compute_failure_threshold(longest_script: int) -> int:
    """Return the number of consecutive missed probes after which a server counts as dead.

    Args:
        longest_script: Seconds for which it may run a script without answering.
    """
    return max(
        PROBE_FAILURE_THRESHOLD, longest_script // round(PROBE_SECONDS) + EXTRA_MISSED_PROBES
    )


def next_backoff(last: float | None) -> float:
    """Return the seconds to wait before a restart: 0, then 1, doubling up to 300.

    Args:
        last: The wait before the start that has just failed; None: there was no failure before.
    """
    if last is None:
        return 0.0
    return min(max(2 * last, INITIAL_BACKOFF_SECONDS), MAX_BACKOFF_SECONDS)


def compute_min_stable_uptime(wait: float | None) -> float:
    """Return how long a server must serve, in seconds, before its restart backoff is reset."""
    return max(2 * (wait or 0.0), INITIAL_BACKOFF_SECONDS)


READY_REPLY_PREFIXES = ("+PONG", "-MISCONF", "-BUSY")
"""Beginnings of replies from a server that is ready. MISCONF and BUSY count, since a restart would
lose data in memory, and without an endpoint clients would hang instead of getting an error."""

LOADING_REPLY_PREFIX = "-LOADING"
"""Beginning of the reply from a server that is loading its data."""


def is_ready_reply(reply: str) -> bool:
    """Return whether a reply to PING means ready; any reply means alive."""
    return reply.startswith(READY_REPLY_PREFIXES)
