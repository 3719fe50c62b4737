"""Liveness and readiness rules for a server, and the related timeouts."""

from msgspec import Struct

DAY_SECONDS = 86400.0
MIN_START_TIMEOUT_SECONDS = 60.0
"""Minimum server startup timeout."""

LOAD_BYTES_PER_SECOND = 50_000_000
"""Assumed AOF load speed. BullMQ data loads at 52 to 68 MB/s. See
docs/decisions/supervision.md#probes."""

LOAD_TIME_SAFETY_FACTOR = 8
"""Safety factor on the time to load `maxmemory` bytes.

Files can be larger than that, and a pod checks them first, which takes as long as loading.
"""

STOP_GRACE_SECONDS = 30.0
"""Time from SIGTERM to SIGKILL: Kubernetes' default, and longer than shutdown-timeout."""

PROBE_SECONDS = 5.0
"""Probe interval and timeout in seconds. See docs/decisions/supervision.md#probes."""

PROBE_FAILURE_THRESHOLD = 6
"""Number of consecutive missed probes before a server is considered dead. See
docs/decisions/supervision.md#probes."""

INITIAL_BACKOFF_SECONDS = 1.0
"""Delay before the second consecutive restart. The first restart is immediate, matching the
kubelet."""

MAX_BACKOFF_SECONDS = 300.0
"""Maximum restart delay in seconds, matching the kubelet."""


class ServerTimeouts(Struct, frozen=True):
    """Startup, shutdown and probe timeouts for a server process."""

    start: float = MIN_START_TIMEOUT_SECONDS
    """Seconds to wait for the server to become ready."""
    stop: float = STOP_GRACE_SECONDS
    """Seconds from SIGTERM to SIGKILL."""
    probe: float = PROBE_SECONDS
    """Probe interval and timeout in seconds."""
    silent_probes: int = PROBE_FAILURE_THRESHOLD
    """Number of consecutive missed probes before the server is replaced."""


LAG_DETECTION_SECONDS = 2
"""Maximum delay between exceeding `min-replicas-max-lag` and rejecting writes.

Redis measures lag in whole seconds and checks it once per second."""


def compute_max_replica_lag(max_loss: float) -> int:
    """Return the `min-replicas-max-lag` in seconds that bounds the loss to `max_loss` seconds.

    The result is about half of `max_loss`, so that a slow backup process does not block writes.
    """
    return max(1, int(max_loss - LAG_DETECTION_SECONDS) // 2)


def compute_max_upload_lag(max_loss: float) -> float:
    """Return the upload lag in seconds at which the backup stops acknowledging writes."""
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
        longest_script: Maximum time in seconds that a script can block the server.
    """
    return max(
        PROBE_FAILURE_THRESHOLD, longest_script // round(PROBE_SECONDS) + EXTRA_MISSED_PROBES
    )


def next_backoff(last: float | None) -> float:
    """Return the seconds to wait before a restart: 0, then 1, doubling up to 300.

    Args:
        last: The previous delay, or None if this is the first failure.
    """
    if last is None:
        return 0.0
    return min(max(2 * last, INITIAL_BACKOFF_SECONDS), MAX_BACKOFF_SECONDS)


def compute_min_stable_uptime(wait: float | None) -> float:
    """Return the uptime in seconds required to reset the restart backoff."""
    return max(2 * (wait or 0.0), INITIAL_BACKOFF_SECONDS)


READY_REPLY_PREFIXES = ("+PONG", "-MISCONF", "-BUSY")
"""Reply prefixes that indicate a ready server. MISCONF and BUSY are included because a restart
would lose in-memory data, and removing the endpoint would make clients hang instead of receiving an
error."""

LOADING_REPLY_PREFIX = "-LOADING"
"""Reply prefix returned while the server is loading its dataset."""

MAX_CLIENTS_REPLY_PREFIX = "-ERR max number of clients"
"""What a server at `maxclients` sends before it closes a new connection. It still serves its
established clients."""


def is_ready_reply(reply: str) -> bool:
    """Return whether a PING reply indicates readiness. Any reply indicates liveness."""
    return reply.startswith(READY_REPLY_PREFIXES)
