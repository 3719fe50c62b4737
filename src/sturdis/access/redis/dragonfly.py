"""Read-only queries for information missing from Dragonfly's default INFO output."""

from collections.abc import Mapping

from sturdis.access.redis.client import RedisConnection, info
from sturdis.model import servers
from sturdis.model.bullmq.queues import VERIFY_KEY_PREFIX
from sturdis.model.facts import Unavailable
from sturdis.model.replies import as_text


def add_persistence_info(
    conn: RedisConnection, fields: Mapping[str, str] | Unavailable
) -> Mapping[str, str] | Unavailable:
    """Add the persistence section to the INFO fields, because Dragonfly omits it by default."""
    if isinstance(fields, Unavailable) or not servers.is_dragonfly(fields):
        return fields
    persistence = info(conn, "persistence")
    return fields if isinstance(persistence, Unavailable) else {**fields, **persistence}


def emulates_cluster(conn: RedisConnection) -> bool:
    """Return whether the server is a single Dragonfly instance emulating a cluster.

    INFO is the same for --cluster_mode=emulated and =yes, but only a real cluster refuses SELECT.
    """
    fields = info(conn, "server")
    if isinstance(fields, Unavailable) or not servers.is_dragonfly(fields):
        return False
    selected, _back = conn.call_all([("SELECT", 1), ("SELECT", conn.db)])
    return "cluster mode" not in as_text(selected)


def requires_hash_tags(conn: RedisConnection) -> bool:
    """Check whether scripts need hash tags to access undeclared keys (--lock_on_hashtags)."""
    command = (
        "EVAL_RO",
        "return redis.call('EXISTS', ARGV[1])",
        1,
        f"{VERIFY_KEY_PREFIX}{{tag}}:declared",
    )
    tagged, untagged = conn.call_all(
        [
            (*command, f"{VERIFY_KEY_PREFIX}{{tag}}:other"),
            (*command, f"{VERIFY_KEY_PREFIX}untagged"),
        ]
    )
    return isinstance(tagged, int) and "undeclared key" in as_text(untagged)
