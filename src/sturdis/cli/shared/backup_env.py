"""STURDIS_BACKUP: the default backup location, which belongs to the environment's server."""

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from sturdis.cli.shared.output import Output
from sturdis.errors import SturdisError, UsageError
from sturdis.model import address as addresses
from sturdis.model.address import BACKUP_ENV_VAR
from sturdis.model.commands import BackupDefaults, set_backup_defaults, shell_command
from sturdis.text.env_values import is_set, unwrap

if TYPE_CHECKING:
    from sturdis.model.target import TargetRequest


class StoreArgument(click.Argument):
    """The STORE argument, which defaults to STURDIS_BACKUP."""

    def resolve_envvar_value(self, ctx: click.Context) -> Any:
        """Return the default location."""
        return find_default_store(ctx)


def find_default_store(ctx: click.Context) -> str | None:
    """Return STURDIS_BACKUP, unless `--context` selects a deployment with its own backup."""
    is_in_cluster = ctx.get_parameter_source("context") is ParameterSource.COMMANDLINE
    return None if is_in_cluster or ctx.resilient_parsing else _read_location()


def _read_location() -> str | None:
    if not is_set(os.environ, BACKUP_ENV_VAR):
        return None
    from sturdis.data.archive.stores.location import resolve_location

    return resolve_location(os.environ[BACKUP_ENV_VAR], BACKUP_ENV_VAR, Output().warning)


def is_store_from_env(ctx: click.Context) -> bool:
    """Return whether STORE was omitted and taken from STURDIS_BACKUP."""
    return ctx.get_parameter_source("store") is ParameterSource.ENVIRONMENT


def has_env_server() -> bool:
    """Return whether an environment variable specifies a server."""
    from sturdis.model.target import find_server_env_var

    return find_server_env_var(os.environ) is not None


def has_default_server() -> bool:
    """Return whether there is a server to compare STURDIS_BACKUP with, if no address is passed."""
    from sturdis.access.local import server_registry

    return has_env_server() or bool(server_registry.find())


def find_backup_of(target: str | None) -> str | None:
    """Return STURDIS_BACKUP if it belongs to `target`, which is None for the default server.

    Raises:
        UsageError: `usage.address` or `usage.store`.
        ArchiveError: `archive.store`.
    """
    if not is_set(os.environ, BACKUP_ENV_VAR):
        return None
    if target is None:
        return _read_location() if has_default_server() else None
    from sturdis.model.target import find_env_server, is_env_server

    address = addresses.parse(target)
    server = find_env_server(os.environ)
    is_same = server and is_env_server(address, server) and address.db == server.db
    return _read_location() if is_same else None


def require_own_backup(target: "TargetRequest", store: str, flag: str = "--into") -> None:
    """Refuse to add jobs to a server that was not passed with `flag`, unless the backup is its own.

    Raises:
        UsageError: `usage`.
        SturdisError: The server or the backup cannot be read.
    """
    from sturdis.access.connect.server import at_address
    from sturdis.data.archive.process import lease
    from sturdis.data.archive.startup import admission, preflight
    from sturdis.data.archive.status import observing
    from sturdis.data.archive.stores.opening import open_store

    server = at_address(target)
    try:
        preflight.require_own_backup(server, open_store(store))
        labels = observing.read_labels(os.environ, None, adopt=False)
        admission.reject_copy(server, open_store(store), labels, may_ask=False)
    except SturdisError as error:
        if error.code not in lease.OTHER_SERVER_CODES:
            raise
        is_from_env = is_store_from_env(click.get_current_context())
        words = () if flag == "--into" else ("--archive", store)
        destination = shell_command(flag, server.commands.address or server.name, *words)
        raise UsageError(
            "usage",
            f"{BACKUP_ENV_VAR if is_from_env else store} is the backup of another server",
            why=f"{error.why}. The workers of this server would run the other server's jobs",
            do=f"only if this server has replaced the other one, add {destination}",
        ) from error


def shorten_suggested_commands() -> None:
    """Make suggested commands omit the backup location and server that the environment sets."""
    store = os.environ.get(BACKUP_ENV_VAR)
    # Resolving a value with spaces or quotes can take a request, so commands keep the location.
    set_backup_defaults(_read_defaults(store) if store and store == unwrap(store) else None)


def _read_defaults(store: str) -> BackupDefaults | None:
    from dataclasses import replace

    from sturdis.access.local import server_registry
    from sturdis.data.archive.stores.opening import is_bucket, open_store
    from sturdis.model.target import find_env_server

    if (server := find_env_server(os.environ)) is None:
        return None
    stores = {store}
    with suppress(SturdisError):  # reported by the commands that use the backup
        # Opening a bucket would load its credentials.
        stores.add(store.rstrip("/") if is_bucket(store) else str(open_store(store)))
    urls = {str(server), str(server.with_userinfo_as_username())}
    if server.username_offered:
        urls.add(str(replace(server, username=None)))
    return BackupDefaults(stores=stores, urls=urls, has_local_server=bool(server_registry.find()))
