"""A parsed Sturdis command line, which can be changed and printed again."""

from dataclasses import dataclass, replace
from typing import NamedTuple

from sturdis.model.address import has_scheme
from sturdis.model.commands import is_ambiguous_argument, render_command


class Option(NamedTuple):
    """An option under its long name. A flag has no value."""

    name: str
    value: str | None = None


@dataclass(frozen=True)
class CommandLine:
    """What the user typed, without secrets."""

    verb: str
    """The command and its subcommand, such as `queues clean`."""
    arguments: tuple[str, ...] = ()
    options: tuple[Option, ...] = ()

    def without(self, *names: str) -> "CommandLine":
        """Return this command without some options."""
        return replace(self, options=tuple(item for item in self.options if item.name not in names))

    def with_option(self, name: str, value: str | None = None) -> "CommandLine":
        """Return this command with an option added, or with another value for it."""
        return replace(self, options=(*self.without(name).options, Option(name, value)))

    def render(self) -> str:
        """Return the command for the user's shell."""
        words: list[str] = []
        options: list[str] = []
        for name, value in self.options:
            if name == "--target" and value and has_scheme(value):
                words.append(value)
            else:
                options += [name] if value is None else [name, value]
        runs_program = self.verb == "up" and self.arguments
        if runs_program or any(map(is_ambiguous_argument, self.arguments)):
            words += (*options, "--", *self.arguments)
        else:
            words += (*self.arguments, *options)
        return render_command(self.verb, words)
