"""Reads `usage.toml`: each command's examples, its guide, and the order of its options."""

import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import click


class Usage(NamedTuple):
    """An entry of `usage.toml`, which explains the fields."""

    guide: str = ""
    examples: Sequence[Sequence[str]] = ()
    usual: str = ""
    changing: str = ""
    changes_data: bool = False


@functools.cache
def usages() -> Mapping[str, Usage]:
    """Return the entries, by the command's words after `sturdis`."""
    import tomllib
    from importlib import resources

    text = resources.files(__package__).joinpath("usage.toml").read_text("utf-8")
    return {path: Usage(**entry) for path, entry in tomllib.loads(text).items()}


def usage_of(ctx: click.Context) -> Usage:
    """Return the entry of a context's command."""
    root = ctx.find_root().command_path
    return usages().get(ctx.command_path.removeprefix(root).strip(), Usage())
