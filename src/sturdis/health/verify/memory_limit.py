"""Finds the memory limit of a server whose INFO hides `maxmemory`, such as Redis Cloud."""

from collections.abc import Mapping

from msgspec.structs import replace

from sturdis.model import spec as specs
from sturdis.model.facts import ServerFacts, Unavailable
from sturdis.model.providers import MAXMEMORY_ENV_VAR
from sturdis.model.spec import Spec
from sturdis.text.env_values import parse_size, read_variable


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
    return read_variable(environ, MAXMEMORY_ENV_VAR, parse_size)
