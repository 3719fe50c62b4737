"""Evicts chosen keys from a real server, and checks which jobs have survived."""

import json

OLD_JOBS = "for (let n = 1; n <= 12; n++) await queue('mails').add('old', { n }, { delay: 36e5 });"


def evict_keys(server, *keys):
    """Make the server evict these keys, and any others that have an expiry."""
    for key in keys:
        server.call("EXPIRE", key, 9999)
    server.call("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    limits = [("CONFIG", "SET", "maxmemory", limit) for limit in (1, 0)]
    server.call_all([limits[0], ("PING",), limits[1]])
    assert not server.call("EXISTS", *keys)


def evict_counter(server):
    evict_keys(server, "bull:mails:id")


def list_old_jobs(backup_env):
    backup_env.restart(backup_env.save())
    call = backup_env.server.call
    ids = call("ZRANGE", "bull:mails:delayed", 0, -1)
    jobs = (call("HMGET", b"bull:mails:" + job, "name", "data") for job in ids)
    return sorted(json.loads(data)["n"] for name, data in jobs if name == b"old")
