"""`sturdis completion`: print the shell completion script."""

import click
from click.shell_completion import get_completion_class

from sturdis.cli.shared.completion import COMPLETE_ENV_VAR
from sturdis.cli.shared.help import SturdisCommand
from sturdis.cli.shared.options import json_option
from sturdis.cli.shared.output import Output
from sturdis.text.invocation import DEFAULT_COMMAND


@click.command(cls=SturdisCommand)
@json_option
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
@click.pass_context
def command(ctx: click.Context, shell: str) -> None:
    """Print the Tab completion script for your shell.

    Completion needs `sturdis` on your PATH, and never connects to a server. To enable it, add one
    line to your shell's startup file:

    \b
      ~/.bashrc                    eval "$(sturdis completion bash)"
      ~/.zshrc, after compinit     eval "$(sturdis completion zsh)"
      ~/.config/fish/config.fish   sturdis completion fish | source
    """  # noqa: D301  click needs the real backspace character
    completion_class = get_completion_class(shell)
    assert completion_class is not None  # noqa: S101  click supports all three shells
    script = completion_class(
        ctx.find_root().command, {}, DEFAULT_COMMAND, COMPLETE_ENV_VAR
    ).source()
    ctx.ensure_object(Output).print_result({"shell": shell, "script": script}, script.rstrip("\n"))
