"""Finds the memory limit of a server whose INFO hides `maxmemory`, such as Redis Cloud."""

import re
from collections.abc import Mapping
from decimal import Decimal

from msgspec.structs import replace

from sturdis.access.local.server_conf import UNITS
from sturdis.errors import UsageError
from sturdis.model import spec as specs
from sturdis.model.facts import ServerFacts, Unavailable
from sturdis.model.providers import MAXMEMORY_ENV_VAR
from sturdis.model.spec import Spec
from sturdis.text import units

_REDIS_SIZE_PATTERN = re.compile(r"(\d{1,18}(?:\.\d+)?) ?([kmg]?b?)", re.ASCII | re.IGNORECASE)


def add_hidden_limit(
    facts: ServerFacts, spec: Spec | None, environ: Mapping[str, str]
) -> ServerFacts:
    """Add the configured limit and its source to the facts, if INFO has no `maxmemory`.

    Raises:
        UsageError: The environment variable is invalid, even if it is not needed.
    """
    env_limit = read_env_limit(environ)
    if isinstance(facts.info, Unavailable) or "maxmemory" in facts.info:
        return facts
    if isinstance(facts.config, Mapping) and facts.config.get("maxmemory", "").isdecimal():
        limit, source = int(facts.config["maxmemory"]), "CONFIG GET"
    elif env_limit:
        limit, source = env_limit, MAXMEMORY_ENV_VAR
    elif spec and spec.memory.maxmemory is not None:  # our default says nothing about this server
        limit, source = specs.maxmemory(spec), "memory.maxmemory in the config file"
    else:
        return facts
    return replace(facts, info={**facts.info, "maxmemory": str(limit)}, maxmemory_source=source)


def read_env_limit(environ: Mapping[str, str]) -> int | None:
    """Parse a size in the units of redis.conf (250mb) or of the config file (250Mi)."""
    if not (text := environ.get(MAXMEMORY_ENV_VAR, "").strip()):
        return None
    size = _REDIS_SIZE_PATTERN.fullmatch(text)
    try:
        limit = int(Decimal(size[1]) * UNITS[size[2].lower()]) if size else units.parse_bytes(text)
    except ValueError:
        limit = 0
    if limit < UNITS["m"]:  # probably a number without its unit
        raise UsageError(
            "usage",
            f"{MAXMEMORY_ENV_VAR} is not a valid memory limit",
            why=f"{units.truncate(repr(text))} is not a size of at least 1mb",
            do=f"set {MAXMEMORY_ENV_VAR} to your plan's memory limit, such as 250mb or 2.5gb",
        )
    return limit
