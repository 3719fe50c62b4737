"""Former names of options and subcommands. They keep working, but are not shown or suggested."""

import click

FORMER_SUBCOMMANDS = {"archive": {"prove": "test"}}
"""For each command group, maps former subcommand names to current ones."""


class RenamedOption(click.Option):
    """An option that is declared with its current name, followed by its former name."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        """Return the help without the former name."""
        row = super().get_help_record(ctx)
        return row and (row[0].replace(f", {self.opts[-1]}", ""), row[1])


def list_current_names(option: click.Parameter) -> list[str]:
    """Return an option's names, except a former name."""
    return option.opts[:-1] if isinstance(option, RenamedOption) else option.opts


def get_current_name(option: click.Parameter) -> str:
    """Return the long name to show for an option."""
    return max(list_current_names(option), key=len)


def get_oldest_name(option: click.Parameter) -> str:
    """Return the long name that older versions of Sturdis also accept."""
    return option.opts[-1] if isinstance(option, RenamedOption) else get_current_name(option)


def get_oldest_path(path: list[str]) -> list[str]:
    """Return the words for a subcommand that older versions of Sturdis also accept."""
    renamed = FORMER_SUBCOMMANDS.get(path[0], {})
    former_names = {current: former for former, current in renamed.items()}
    return [path[0], *(former_names.get(name, name) for name in path[1:])]
