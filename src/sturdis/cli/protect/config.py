"""Validates the options of `protect`, and translates them for `archive run` and `watch`."""

import math
import os
from collections.abc import Callable
from dataclasses import dataclass

from msgspec.structs import replace

from sturdis.access.connect.server import locate
from sturdis.access.local import memory_guard
from sturdis.cli import watch
from sturdis.cli.protect.environment import describe_misspelled_variables
from sturdis.cli.protect.options import ProtectOptions
from sturdis.cli.shared.expect import collect_queue_rules
from sturdis.cli.shared.options import ConnectionOptions
from sturdis.cli.shared.output import Output
from sturdis.data.archive import lease
from sturdis.data.archive.stores.opening import open_store
from sturdis.data.archive.stores.store import Store, is_unused
from sturdis.errors import UsageError, suppress_codes
from sturdis.health.verify.memory_limit import read_env_limit
from sturdis.health.watch.settings import WatchSettings
from sturdis.model.bullmq import expectations
from sturdis.model.commands import Commands
from sturdis.model.target import ORIGIN_LOCAL_SERVER, TargetRequest
from sturdis.text import units
from sturdis.text.env_values import unwrap
from sturdis.text.invocation import COMMAND_ENV_VAR

NEW_BACKUP_RETENTION_SECONDS = 30 * 86_400.0

MIN_INHERITED_RETENTION_SECONDS = 86_400.0
"""A shorter recorded period may be a typo: version 0.6.0 read `3m` as three minutes."""

COMMAND_HINT = "Run commands in the Sturdis container, or with the same environment variables."


@dataclass(frozen=True, repr=False)
class ProtectConfig:
    """Everything that the parts of `protect` need to start."""

    options: ProtectOptions
    target: TargetRequest
    store: Store | None
    backup_arguments: list[str]
    """The arguments for `archive run`, except `--keep`. The address may contain a password."""
    watch_settings: WatchSettings
    state_location: str | None


def build_config(
    output: Output, options: ProtectOptions, address: str | None, reach: ConnectionOptions
) -> ProtectConfig:
    """Check everything that needs no network, so that a mistake fails the deployment at once.

    Raises:
        SturdisError: An option is invalid or has no effect, or no server is configured.
    """
    for warning in describe_misspelled_variables(os.environ):
        output.warning(warning)
    _reject_invalid_options(options, reach)
    target = reach.server(output, address, "protect")
    resolved = locate(target, reads_only=True)
    if resolved.origin == ORIGIN_LOCAL_SERVER:
        address = str(resolved.address)
    expectations.parse(options.expect)
    read_env_limit(os.environ)
    memory_guard.parse_configured_limit()
    notify_urls, heartbeat_url = watch.resolve_destinations(options.notify, options.heartbeat)
    state_folder, state_location = watch.parse_state_option(options.state)
    deployment = watch.build_deployment_info(None, options.name, options.link, options.board)
    # A command with arguments, such as `docker compose exec …`, enters the container by itself.
    if " " not in unwrap(os.environ.get(COMMAND_ENV_VAR, "")):
        deployment = replace(deployment, command_hint=COMMAND_HINT)
    settings = WatchSettings(
        every=options.every,
        notify=notify_urls,
        heartbeat=heartbeat_url,
        state=state_folder,
        archive=options.backup,
        ignore=watch.load_ignore_rules(output, options.ignore, None),
        repeat=options.repeat,
        error_texts=options.error_texts,
        deployment=deployment,
        expect=collect_queue_rules(options.expect, None),
        spec_error=watch.describe_spec_error(),
    )
    settings.create_destinations()
    settings.create_heartbeat_webhook()
    return ProtectConfig(
        options=options,
        target=target,
        store=open_store(options.backup) if options.backup else None,
        backup_arguments=_build_backup_arguments(options, address, reach),
        watch_settings=settings,
        state_location=state_location if options.state else options.backup,
    )


def _reject_invalid_options(options: ProtectOptions, reach: ConnectionOptions) -> None:
    if not (options.backup or options.notify):
        raise UsageError(
            "usage",
            "neither a backup nor notifications are configured",
            why="STURDIS_BACKUP and STURDIS_NOTIFY are both unset or empty",
            do="set STURDIS_BACKUP to a location such as s3://BUCKET/PREFIX, and STURDIS_NOTIFY "
            "to a webhook URL. See docs/protect.md",
        )
    if options.auto_restore and not options.backup:
        raise UsageError(
            "usage",
            "automatic restores need a backup",
            why="STURDIS_BACKUP is unset or empty",
            do="set STURDIS_BACKUP, or remove STURDIS_AUTO_RESTORE",
        )
    if options.max_unobserved is not None and not options.auto_restore:
        raise UsageError(
            "usage",
            "STURDIS_MAX_UNOBSERVED would have no effect",
            why="automatic restores are off",
            do="set STURDIS_AUTO_RESTORE=true, or remove STURDIS_MAX_UNOBSERVED",
        )
    if reach.password_file == "-":  # noqa: S105  a file name
        raise UsageError(
            "usage",
            "a service cannot prompt for the password",
            why="its backup process has to log in again whenever it restarts",
            do="put the password in REDIS_URL, REDIS_PASSWORD or a file",
        )


def _build_backup_arguments(
    options: ProtectOptions, address: str | None, reach: ConnectionOptions
) -> list[str]:
    connection = Commands(
        password_file=reach.password_file, tls=reach.tls, master_name=reach.master_name
    )
    flags = {
        "--auto-restore": options.auto_restore,
        "--exports": options.exports,
        "--adopt": options.adopt,
        "--thrifty": options.thrifty is True,
        "--no-thrifty": options.thrifty is False,
    }
    texts = {"--target": address, "--server": options.server}
    durations = {
        "--max-unobserved": options.max_unobserved,
        "--snapshot-every": options.snapshot_every,
    }
    return [
        *connection.archive_options(),
        *(flag for flag, is_set in flags.items() if is_set),
        *(f"{name}={text}" for name, text in texts.items() if text),
        *(f"{name}={seconds:f}s" for name, seconds in durations.items() if seconds is not None),
        *(f"--expect={rule}" for rule in options.expect),
        "--",
        options.backup or "",
    ]


def choose_retention(
    store: Store, chosen: float | None, warn: Callable[[str], None] = lambda _text: None
) -> float:
    """Return the retention period in seconds. The default never applies to an existing backup.

    Raises:
        ArchiveError: `archive.store`.
    """
    if chosen is not None:
        return chosen
    with suppress_codes("archive.key"):  # the backup process reports a wrong key
        if (record := lease.read(store)) and record.proofs:
            recorded = record.proofs.keep_ms / 1000 or math.inf
            if recorded >= MIN_INHERITED_RETENTION_SECONDS:
                return recorded
            warn(
                f"the backup's previous retention of {units.format_duration(recorded)} is less "
                "than a day, so all restore points are kept. To prune them, set STURDIS_KEEP."
            )
            return math.inf
    return NEW_BACKUP_RETENTION_SECONDS if is_unused(store) else math.inf


def describe_retention(seconds: float) -> str:
    """Return a phrase such as `kept for 30 days`."""
    return "kept forever" if math.isinf(seconds) else f"kept for {units.format_duration(seconds)}"
