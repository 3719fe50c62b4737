"""The deadline for DNS lookups, with a stand-in for a resolver that hangs."""

import threading

import pytest

from sturdis.access.redis.sockets import resolve_host

pytestmark = pytest.mark.pure


def test_hanging_lookup_times_out_and_is_not_repeated():
    threads = []
    released = threading.Event()

    def stand_in_resolver(host, *_arguments, **_options):
        threads.append(threading.current_thread())
        released.wait()
        return [host]

    for _attempt in range(3):
        with pytest.raises(OSError, match="DNS lookup timed out"):
            resolve_host("redis.invalid", 6379, resolver=stand_in_resolver, seconds=0.02)
    assert len(threads) <= 1
    released.set()
    assert resolve_host("redis.invalid", 6379, resolver=stand_in_resolver) == ["redis.invalid"]
    assert threads[0].daemon
    for literal in ("127.0.0.1", "::1"):
        resolve_host(literal, 6379, resolver=stand_in_resolver)
        assert threads[-1] is threading.current_thread()
