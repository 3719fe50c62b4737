"""Read-only queries for facts that Dragonfly's default INFO does not show."""

from collections.abc import Mapping

from sturdis.access.redis.client import Link, info
from sturdis.model import servers
from sturdis.model.bullmq.queues import OURS
from sturdis.model.facts import Unseen
from sturdis.model.replies import text


def whole_info(link: Link) -> Mapping[str, str] | Unseen:
    """Return INFO including the persistence section, which Dragonfly omits by default."""
    fields = info(link)
    if isinstance(fields, Unseen) or not servers.is_dragonfly(fields):
        return fields
    persistence = info(link, "persistence")
    return fields if isinstance(persistence, Unseen) else {**fields, **persistence}


def emulates_cluster(link: Link) -> bool:
    """Return whether a server that reports cluster mode is one Dragonfly with all the keys.

    INFO is the same for --cluster_mode=emulated and =yes, but only a real cluster refuses SELECT.
    """
    fields = info(link, "server")
    if isinstance(fields, Unseen) or not servers.is_dragonfly(fields):
        return False
    selected, _back = link.call_all([("SELECT", 1), ("SELECT", link.db)])
    return "cluster mode" not in text(selected)


def needs_tags(link: Link) -> bool:
    """Return whether scripts may use undeclared keys only by a hash tag: --lock_on_hashtags."""
    command = ("EVAL_RO", "return redis.call('EXISTS', ARGV[1])", 1, f"{OURS}{{tag}}:declared")
    tagged, untagged = link.call_all(
        [(*command, f"{OURS}{{tag}}:other"), (*command, f"{OURS}untagged")]
    )
    return isinstance(tagged, int) and "undeclared key" in text(untagged)
