"""Verbs, options and positional arguments, as the lines of `commands.txt`."""

import click

from sturdis.cli.main import group
from sturdis.cli.shared.output import Output

VALUES = dict.fromkeys(("TARGET", "ADDRESS"), "redis://127.0.0.1:1")
"""Placeholders that parse only as real values."""


def entries(command=group, path="sturdis", *, check=True):
    """Yield the entries of a command and of those below it; `check`: only lines that parse."""
    yield f"verb {path}"
    for option in (param for param in command.params if isinstance(param, click.Option)):
        for name in (*option.opts, *option.secondary_opts):
            yield f"option {path} {name}" + ("" if option.is_flag else " VALUE")
            for choice in getattr(option.type, "choices", ()):
                yield f"choice {path} {name} {choice}"
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in (*command.list_commands(context), *getattr(command, "former_names", ())):
            yield from entries(command.get_command(context, name), f"{path} {name}", check=check)
    else:
        for args in _usages(command):
            entry = " ".join(("parses", path, *args))
            if not check or not _get_parse_error(entry):
                yield entry


def _usages(command):
    """Yield the shortest and the longest command line, with and without a target."""
    arguments = [param for param in command.params if isinstance(param, click.Argument)]
    required = [param for param in command.params if param.required and param not in arguments]
    options = [word for param in required for word in (param.opts[0], "1")]
    shortest = [param.name.upper() for param in arguments if param.required]
    longest = [param.name.upper() for param in arguments for _ in range(1 + (param.nargs < 0))]
    for args in (shortest, longest):
        yield [*options, *args]
        yield [*options, "TARGET", *args]


def find_broken_entries(promised):
    """Yield the promised entries that this build lacks."""
    present = set(entries(check=False))
    for entry in promised:
        if entry.startswith("parses "):
            if refusal := _get_parse_error(entry):
                yield f"{entry}: {refusal}"
        elif entry not in present:
            yield f"{entry}: gone"


def _get_parse_error(entry):
    """Return why a command line does not parse; empty if it does. No command is run."""
    from sturdis import errors  # noqa: PLC0415  71b5e86 had it elsewhere

    command = group
    args = [VALUES.get(word, word) for word in entry.split()[2:]]
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), args.pop(0))
    if command is None:
        return "gone"
    try:
        with command.make_context("sturdis", args, obj=Output()):
            return ""
    except (errors.TargetError, errors.ArchiveError):
        return ""  # a default was looked up in the running `up`, after parsing
    except click.UsageError as error:
        return error.format_message()
    except errors.UsageError as error:
        return error.what
