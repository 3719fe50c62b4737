"""Builds suggested commands for the server and the backup of the command that is running.

This is for code that has no `Commands` at hand, such as an error deep in a restore. A value that is
unknown, as it is in a library call, appears as a placeholder.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from sturdis.model.address import Address, Tls, has_scheme
from sturdis.model.address import parse as parse_address
from sturdis.model.command_line import CommandLine
from sturdis.model.commands import DEFAULT_COMMANDS, Commands


@dataclass
class _RunningCommand:
    parse: Callable[[], CommandLine] | None = None
    store: str | None = None
    servers: dict[object, Commands] = field(default_factory=dict)
    """The builder for each server that the user has selected, by its endpoint."""


_stack = [_RunningCommand()]


@contextmanager
def running(parse: Callable[[], CommandLine], store: str | None) -> Iterator[None]:
    """Set the running command during the block, for all threads. Only the CLI calls this."""
    _stack.append(_RunningCommand(parse, store))
    try:
        yield
    finally:
        _stack.pop()


def note_server(address: Address | None, commands: Commands) -> None:
    """Record how to reach a server that the user has selected. In Kubernetes, it has no address."""
    if _stack[-1].parse:
        _stack[-1].servers[address and _get_endpoint(address)] = commands


def find_server(address: Address) -> Commands | None:
    """Return the builder for an address on the command line, once that has been resolved."""
    return _stack[-1].servers.get(_get_endpoint(address))


def _get_endpoint(address: Address) -> object:
    return address.host, address.port, address.path


def get_commands() -> Commands:
    """Return the builder for the running command's server."""
    first, *others = [*_stack[-1].servers.values()] or [DEFAULT_COMMANDS]
    return Commands(address="ADDRESS") if others else first


def get_store() -> str:
    """Return the running command's backup location."""
    return _stack[-1].store or "STORE"


def suggest(verb: str, *words: str) -> str:
    """Return a command for the same server, like `Commands.sturdis`."""
    commands = get_commands() if _stack[-1].servers else _get_typed_commands()
    return commands.sturdis(verb, *words)


def _get_typed_commands() -> Commands:
    """Return the builder for a server that is not resolved yet, as in an early usage error."""
    line = find_command_line()
    typed = dict(line.options if line else ())
    tls = Tls(
        ca=typed.get("--tls-ca"),
        cert=typed.get("--tls-cert"),
        key=typed.get("--tls-key"),
        server_name=typed.get("--tls-server-name"),
        insecure="--tls-insecure" in typed,
    )
    return Commands(
        address=typed.get("--target"),
        password_file=typed.get("--password-file"),
        tls=tls,
        context=typed.get("--context"),
        namespace=typed.get("--namespace") or "",
        spec_file=typed.get("--spec"),
        environment=typed.get("--env"),
        master_name=typed.get("--master-name"),
    )


def suggest_archive(task: str, *words: str, with_server: bool = False) -> str:
    """Return an `archive` command for the same backup, and optionally for the same server."""
    commands = get_commands()
    if commands.context:
        return commands.sturdis("archive", task, *words)
    server = get_server_args() if with_server else ()
    return DEFAULT_COMMANDS.sturdis("archive", task, *words, *server, get_store())


def find_command_line() -> CommandLine | None:
    """Return the running command, or None in a library call."""
    parse = _stack[-1].parse
    return parse() if parse else None


def suggest_again(verb: str, *words: str) -> str:
    """Return a command that ends with an option and its value, such as `up --data DIR`.

    If that subcommand is running, the option is added to what the user typed instead.
    """
    line = find_command_line()
    if line is None or line.verb != verb:
        return suggest(verb, *words)
    return line.with_option(*words[-2:]).render()


def get_commands_for(url: str) -> Commands:
    """Return the builder for a printed address, with its credentials if the user selected it."""
    known = find_server(parse_address(url)) if has_scheme(url) else None
    return replace(known or DEFAULT_COMMANDS, address=url, implied=None)


def get_server_args() -> tuple[str, ...]:
    """Return the server's address and connection options, for `archive` and `restore --into`."""
    commands = get_commands()
    return commands.address or "TARGET", *commands.archive_options()


def find_deployment() -> Commands | None:
    """Return the builder for the Kubernetes deployment that the user has selected."""
    return _stack[-1].servers.get(None)
