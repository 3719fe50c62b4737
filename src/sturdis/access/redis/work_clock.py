"""A clock for time limits that stands still while a connection waits for the network.

With the wall clock, a distant server would be checked less thoroughly than a local one.
"""

import time

from sturdis.access.redis.client import RedisConnection

MAX_NETWORK_SECONDS = 15.0
"""Maximum latency that is excluded per connection, so that a check over any link ends."""


def get_work_time(conn: RedisConnection) -> float:
    """Return the monotonic time, less the latency of the connection's round trips so far."""
    network_seconds = conn.round_trips * conn.round_trip_seconds
    return time.monotonic() - min(MAX_NETWORK_SECONDS, network_seconds)
