"""Verbs, options and positional arguments, as the lines of `commands.txt`."""

import click

from sturdis.cli.main import group
from sturdis.cli.shared.output import Output

VALUES = dict.fromkeys(("TARGET", "ADDRESS"), "redis://127.0.0.1:1")
"""Placeholders that parse only as real values."""


def entries(command=group, path="sturdis", *, check=True):
    """Yield the entries of a command and of those below it; `check`: only lines that parse."""
    yield f"verb {path}"
    for option in (one for one in command.params if isinstance(one, click.Option)):
        for name in (*option.opts, *option.secondary_opts):
            yield f"option {path} {name}" + ("" if option.is_flag else " VALUE")
            for choice in getattr(option.type, "choices", ()):
                yield f"choice {path} {name} {choice}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from entries(command.get_command(context, name), f"{path} {name}", check=check)
    else:
        for words in _usages(command):
            entry = " ".join(("parses", path, *words))
            if not check or not _refusal(entry):
                yield entry


def _usages(command):
    """Yield the shortest and the longest command line, with and without a target."""
    arguments = [one for one in command.params if isinstance(one, click.Argument)]
    required = [one for one in command.params if one.required and one not in arguments]
    options = [word for one in required for word in (one.opts[0], "1")]
    shortest = [one.name.upper() for one in arguments if one.required]
    longest = [one.name.upper() for one in arguments for _ in range(1 + (one.nargs < 0))]
    for words in (shortest, longest):
        yield [*options, *words]
        yield [*options, "TARGET", *words]


def lost(promised):
    """Yield the promised entries that this build lacks."""
    present = set(entries(check=False))
    for entry in promised:
        if entry.startswith("parses "):
            if refusal := _refusal(entry):
                yield f"{entry}: {refusal}"
        elif entry not in present:
            yield f"{entry}: gone"


def _refusal(entry):
    """Return why a command line does not parse; empty if it does. No command is run."""
    from sturdis import errors  # noqa: PLC0415  71b5e86 had it elsewhere

    command, words = group, [VALUES.get(word, word) for word in entry.split()[2:]]
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    if command is None:
        return "gone"
    try:
        with command.make_context("sturdis", words, obj=Output()):
            return ""
    except (errors.TargetError, errors.ArchiveError):
        return ""  # a default was looked up in the running `up`, after parsing
    except click.UsageError as error:
        return error.format_message()
    except errors.UsageError as error:
        return error.what
