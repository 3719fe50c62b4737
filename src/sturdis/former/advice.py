"""Advice on stalls that doctor now words for each client, in `health/doctor/options.toml`."""

LONGER_LOCKS = (
    "move CPU-bound work to a sandboxed processor, or raise lockDuration above the longest time "
    "without a renewal"
)
CLOSE_WORKERS = "await worker.close() on SIGTERM"
