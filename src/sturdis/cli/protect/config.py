"""Validates the options of `protect`, and builds the settings of its parts."""

import os

from msgspec.structs import replace

from sturdis.access.connect.server import locate
from sturdis.access.local import memory_guard
from sturdis.cli import watch
from sturdis.cli.protect import backup_child
from sturdis.cli.protect.environment import describe_misspelled_variables
from sturdis.cli.shared.expect import collect_queue_rules
from sturdis.cli.shared.options import ConnectionOptions
from sturdis.cli.shared.output import Output
from sturdis.data.archive.process.settings import BackupSettings
from sturdis.data.archive.stores.opening import open_store
from sturdis.errors import UsageError
from sturdis.health.verify.memory_limit import read_env_limit
from sturdis.health.watch.settings import WatchSettings
from sturdis.model import commands
from sturdis.model.bullmq import expectations
from sturdis.model.target import ORIGIN_LOCAL_SERVER
from sturdis.protect.config import ProtectConfig
from sturdis.protect.messages import BackupRequest
from sturdis.protect.options import ProtectOptions
from sturdis.text.env_values import unwrap
from sturdis.text.invocation import COMMAND_ENV_VAR, sturdis

COMMAND_HINT = "Run commands in the Sturdis container, or with the same environment variables."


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
        backup_module=backup_child.__name__,
        backup_request=_build_backup_request(output, options, address, reach),
        watch_settings=settings,
        state_location=state_location if options.state else options.backup,
        make_alert_printer=lambda watcher: (
            watch.AlertPrinter(output, watcher, settings.ignore).show
        ),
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


def _build_backup_request(
    output: Output, options: ProtectOptions, address: str | None, reach: ConnectionOptions
) -> BackupRequest:
    return BackupRequest(
        settings=BackupSettings(
            store=options.backup or "",
            exports=options.exports,
            thrifty=options.thrifty,
            auto_restore=options.auto_restore,
            max_unobserved=options.max_unobserved,
            expect=tuple(options.expect),
            snapshot_every=options.snapshot_every,
            server=options.server or None,
            adopt=options.adopt,
        ),
        address=address or None,
        password_file=reach.password_file,
        tls=reach.tls,
        master_name=reach.master_name,
        json=output.json,
        command=sturdis(),
        key_options=tuple(commands.key_options),
    )
