"""Reads `usage.toml`: each command's examples, its guide, and the order of its options."""

import functools
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import click


class HelpEntry(NamedTuple):
    """Help metadata for one command. The fields are documented in `usage.toml`."""

    guide: str = ""
    examples: Sequence[Sequence[str]] = ()
    usual: str = ""
    changing: str = ""
    changes_data: bool = False


@functools.cache
def load_usage_entries() -> Mapping[str, HelpEntry]:
    """Load the usage entries, keyed by command path without the `sturdis` prefix."""
    import tomllib
    from importlib import resources

    text = resources.files(__package__).joinpath("usage.toml").read_text("utf-8")
    return {path: HelpEntry(**entry) for path, entry in tomllib.loads(text).items()}


def get_command_usage(ctx: click.Context) -> HelpEntry:
    """Return the usage entry for the current command."""
    root = ctx.find_root().command_path
    return load_usage_entries().get(ctx.command_path.removeprefix(root).strip(), HelpEntry())
