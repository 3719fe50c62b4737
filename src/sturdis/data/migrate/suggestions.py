"""Builds suggested commands for either server of the running `migrate`.

A library call has no command line, so its suggestions have placeholders.
"""

from typing import Literal

from sturdis.model import address, running_command
from sturdis.model.command_line import CommandLine
from sturdis.model.commands import DEFAULT_COMMANDS, Commands

_UNKNOWN_SERVER = Commands(address="ADDRESS")


def _find_migration() -> CommandLine | None:
    line = running_command.find_command_line()
    return line if line and line.verb == "migrate" else None


def get_server_commands(option: Literal["--from", "--to"]) -> Commands:
    """Return the builder for the old or the new server, with its own credentials."""
    if deployment := running_command.find_deployment():
        # The old address only works inside the cluster, and may already lead to the new server.
        return deployment if option == "--to" else _UNKNOWN_SERVER
    line = _find_migration()
    url = dict(line.options).get(option) if line else None
    return (running_command.find_server(address.parse(url)) if url else None) or _UNKNOWN_SERVER


def get_login_args() -> list[str]:
    """Return the password files and TLS options that the user typed."""
    line = _find_migration()
    names = {*DEFAULT_COMMANDS.connection_options(), "--to-password-file", "--tls-insecure"}
    options = line.options if line else ()
    return [word for option in options if option.name in names for word in option if word]


def suggest_start() -> str:
    """Return the command that starts or resumes the migration."""
    if line := _find_migration():
        return line.without("--confirm", "--yes").render()
    return DEFAULT_COMMANDS.sturdis("migrate", "--from", "ADDRESS", "--to", "ADDRESS")


def suggest_confirmation() -> str:
    """Return the command that makes the migration final."""
    if line := _find_migration():
        return line.without("--abort", "--copy", "--yes").with_option("--confirm").render()
    return DEFAULT_COMMANDS.sturdis("migrate", "--confirm")


def suggest_next_migration(source: str) -> str:
    """Return the command that moves the data on, to a server that only the user can choose."""
    login = running_command.get_commands_for(source).archive_options()
    return DEFAULT_COMMANDS.sturdis("migrate", "--from", source, "--to", "EMPTY", *login)
