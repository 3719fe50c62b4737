"""How every verb takes its target, as an argument or as `--target`, and says which it reached."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from sturdis import address as addresses
from sturdis.cli.output import Output
from sturdis.errors import UsageError

if TYPE_CHECKING:
    from sturdis.reach.reached import Reached

OPTION = "--target"


class TargetCommand(click.Command):
    """A command with the option `--target`, whose value may also be typed as an argument.

    Among other arguments, only a word with a Redis scheme is the target. A command without
    other arguments takes any word. After `--` no word is an optional target among others.
    """

    def __init__(self, *arguments: Any, needs_target: bool = False, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._needs_target = needs_target
        text = f"The server, as TARGET: {addresses.FORMS}"
        self.params.insert(0, click.Option([OPTION], metavar="ADDRESS", help=text))

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        """Show the target before the other arguments."""
        options, *arguments = super().collect_usage_pieces(ctx)
        return [options, "TARGET" if self._needs_target else "[TARGET]", *arguments]

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Turn a positional target into the option.

        Raises:
            UsageError: `usage`: more than one target is named.
        """
        takes_any = not any(isinstance(one, click.Argument) for one in self.params)
        words, named = list(args), 0
        if "--" in words[:-1] and (takes_any or self._needs_target):
            at = words.index("--")
            if takes_any or addresses.has_scheme(words[at + 1]):
                words[at : at + 2] = f"{OPTION}={words[at + 1]}", "--"
        for position in self.own_words(ctx, words):
            word = words[position]
            if not is_option(word):
                if takes_any or addresses.has_scheme(word):
                    words[position] = f"{OPTION}={word}"
                elif not ctx.allow_interspersed_args:
                    break
            named += words[position].partition("=")[0] == OPTION
        if named > 1 and not ctx.resilient_parsing:
            raise several_targets(ctx)
        rest = super().parse_args(ctx, words)
        if self._needs_target and not named and not ctx.resilient_parsing:
            raise click.MissingParameter(ctx=ctx, param_hint="'TARGET'", param_type="argument")
        return rest

    def own_words(self, ctx: click.Context, words: Sequence[str]) -> Iterator[int]:
        """Yield the positions of options and arguments before `--`, without the options' values."""
        options = (one for one in self.get_params(ctx) if isinstance(one, click.Option))
        with_value = {name for one in options if not one.is_flag for name in one.opts}
        is_value = False
        for position, word in enumerate(words):
            if is_value:
                is_value = False
            elif word == "--":
                return
            else:
                is_value = word in with_value
                yield position


def is_option(word: str) -> bool:
    """Return whether a word is an option; `-` alone is standard input."""
    return word.startswith("-") and word != "-"


def several_targets(ctx: click.Context) -> UsageError:
    """Return the error that a command line names more than one server."""
    return UsageError(
        "usage",
        "more than one target is named",
        why=f"`{ctx.command_path}` works on one server",
        do=f"name it once; {ctx.command_path} --help",
    )


def announce(output: Output, server: "Reached") -> None:
    """Print to stderr which server is about to be changed, and where its name came from."""
    output.aside(f"server   {server.described}")
