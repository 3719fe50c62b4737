"""Reads the server settings that CONFIG GET exposes."""

from collections.abc import Mapping, Sequence

from sturdis.access.bullmq.known_queues import NodeQueueCache
from sturdis.access.redis.client import RedisConnection
from sturdis.health.verify.checks import settings_to_read
from sturdis.model.facts import NotVisible, Unavailable
from sturdis.model.replies import Command, ErrorReply, Reply, as_text, decode_strings

TRANSIENT_ERROR_PREFIXES = ("BUSY", "LOADING", "MASTERDOWN")
"""Prefixes of errors caused by temporary server state rather than provider restrictions."""


def build_config_commands(cache: NodeQueueCache | None = None) -> list[Command]:
    """Build the commands that read the settings required by the checks.

    Each setting is requested separately because managed servers expose only some of them, and
    return an error or an empty reply for the rest. Cached setting names need only one command.
    """
    if cache and cache.settings and cache.takes_many_settings:
        return [("CONFIG", "GET", *cache.settings)]
    return [("CONFIG", "GET", name) for name in settings_to_read()]


def read_config(
    connection: RedisConnection, cache: NodeQueueCache | None = None, replies: Sequence[Reply] = ()
) -> Mapping[str, str] | NotVisible | Unavailable:
    """Return the settings required by the checks, or `NotVisible` if none are exposed.

    Pass `replies` if the commands from `build_config_commands` have already been sent.
    """
    replies = replies or connection.call_all(build_config_commands(cache))
    if cache and cache.settings and cache.takes_many_settings:
        items = decode_strings(replies[0])
        config = dict(zip(items[::2], items[1::2], strict=False))
        cache.takes_many_settings = config.keys() == set(cache.settings)  # requires Redis 7+
        return config if cache.takes_many_settings else read_config(connection, cache)
    names = settings_to_read()
    errors = [reply.text for reply in replies if isinstance(reply, ErrorReply)]
    if temporary := [error for error in errors if error.startswith(TRANSIENT_ERROR_PREFIXES)]:
        return Unavailable(f"CONFIG GET is refused: {temporary[0]}")
    config = {
        name: as_text(reply[1])
        for name, reply in zip(names, replies, strict=True)
        if isinstance(reply, tuple) and len(reply) > 1
    }
    if cache:
        cache.settings = tuple(config)
    if config:
        return config
    return NotVisible(
        f"CONFIG GET is refused: {errors[0]}" if errors else "CONFIG GET returns nothing"
    )
