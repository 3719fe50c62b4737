"""Reads `usage.toml`: each command's examples, its guide, and the order of its options."""

import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import click


class Usage(NamedTuple):
    """Help metadata for one command. The fields are documented in `usage.toml`."""

    guide: str = ""
    examples: Sequence[Sequence[str]] = ()
    usual: str = ""
    changing: str = ""
    changes_data: bool = False


@functools.cache
def usages() -> Mapping[str, Usage]:
    """Load the usage entries, keyed by command path without the `sturdis` prefix."""
    import tomllib
    from importlib import resources

    text = resources.files(__package__).joinpath("usage.toml").read_text("utf-8")
    return {path: Usage(**entry) for path, entry in tomllib.loads(text).items()}


def usage_of(ctx: click.Context) -> Usage:
    """Return the usage entry for the current command."""
    root = ctx.find_root().command_path
    return usages().get(ctx.command_path.removeprefix(root).strip(), Usage())
