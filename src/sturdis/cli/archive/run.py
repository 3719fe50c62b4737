"""`sturdis archive run`: start the backup process."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from sturdis.cli.archive.options import HEARTBEAT_ENV_VAR, BackupSourceArgs, source_options
from sturdis.cli.shared.durations import Seconds
from sturdis.cli.shared.expect import expect_option
from sturdis.cli.shared.options import AGE, json_option, parse_listen_address
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import UsageError


@click.command("run", cls=TargetCommand, needs_target=True, uses_env_server=True)
@click.option(
    "--exports",
    is_flag=True,
    help="Use export mode, which saves the queues periodically and logs their changes. This mode "
    "is chosen automatically for a new backup if the server does not allow replication, "
    "has too little memory for it, or would be left with a stale dump.rdb, or if this "
    "machine could not restore jobs in replication mode.",
)
@click.option(
    "--every",
    type=Seconds(min=0.05, max=86_400),
    metavar="SECONDS",
    help="Maximum seconds before a write is backed up (default: 1, at most 60). In export mode, "
    "the seconds between exports (default: 600, or 3600 with --thrifty).",
)
@click.option(
    "--full-every",
    type=AGE,
    metavar="AGE",
    help="In export mode, the time between full exports. The exports in between read only the "
    "jobs that changed (default: 1h, or 6h with --thrifty).",
)
@click.option(
    "--thrifty/--no-thrifty",
    default=None,
    help="Save changes every 15s. This option costs far less, but can lose up to 15s of changes "
    "(default: only in export mode, on providers that bill per command).",
)
@click.option(
    "--heartbeat",
    metavar="URL",
    help="Ping this URL regularly while the backup is current. Also accepts @FILE (default: "
    f"${HEARTBEAT_ENV_VAR}).",
)
@click.option(
    "--auto-restore",
    is_flag=True,
    help="Restore the jobs automatically if the server loses them in a restart or failover. Jobs "
    "that were active may run again. Requires a Redis user that may write the queues.",
)
@click.option(
    "--max-unobserved",
    type=AGE,
    metavar="AGE",
    help="With --auto-restore, how long the server may have worked without being backed up. After "
    "a longer period, jobs that may have run in it are left for you to restore. Raise this only "
    "if your jobs can safely run twice (default: 5s, at most 15m).",
)
@expect_option
@click.option(
    "--metrics",
    callback=parse_listen_address,
    metavar="[HOST:]PORT",
    help="In export mode, serve the backup's metrics on this port (default host: 127.0.0.1).",
)
@click.option(
    "--keep",
    type=AGE,
    metavar="AGE",
    help="After each restore test, delete restore points older than this (default: keep "
    "everything).",
)
@click.option(
    "--snapshot-every",
    type=AGE,
    metavar="AGE",
    help="How often to run a restore test and take a snapshot (default: 1d, or --keep if that is "
    "shorter).",
)
@click.option("--no-snapshots", is_flag=True, help="Turn off restore tests, snapshots and pruning.")
@click.option(
    "--server",
    metavar="PATH",
    help="Binary for the temporary Redis server of restore tests (default: an installed one).",
)
@click.option(
    "--max-loss",
    type=Seconds(min=5, max=999),
    metavar="SECONDS",
    help="Make the server refuse writes before the backup falls this far behind. Requires "
    "min-replicas-to-write and min-replicas-max-lag (default: no limit).",
)
@click.option(
    "--adopt",
    is_flag=True,
    help="Continue an existing backup after TARGET has replaced the original server.",
)
@click.option(
    "--serve",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="In Kubernetes, serve the backup on this port for the nightly restore test, and for a "
    "server that lost its volume. Both download the backup from this port.",
)
@click.option(
    "--cluster-ca",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="CA certificate that identifies this Kubernetes cluster, so that backups of other "
    "clusters are refused. Requires --serve.",
)
@click.option(
    "--sentinel",
    metavar="ADDRESS",
    help="Back up a replica of the master that this Sentinel monitors. Requires --serve.",
)
@source_options(needs_store=True, in_cluster=False)
@json_option
@click.pass_obj
def run_command(output: Output, /, source: BackupSourceArgs, **options: Any) -> None:
    """Back up a server continuously until you press Ctrl-C.

    By default, Sturdis connects as a replica and saves every write. After an interruption, it
    resumes where it stopped if the server's replication backlog allows. It runs a restore test on
    this machine and adds a snapshot once a day, and after many writes.

    The Redis user needs the permissions +psync +replconf +ping +info. Restore tests also need
    +@read +@transaction +select +time ~*. If another backup process is using STORE, this one waits
    up to 3 minutes for it to exit.

    In export mode (--exports), Sturdis only reads, and backs up the queues on all masters. Sturdis
    follows the queues' events, and saves each new job within a second. Such a backup can restore
    queues, but not other data.
    """
    from sturdis.cli.archive.backup_process import BackupProcess
    from sturdis.data.archive.process.settings import BackupSettings

    _reject_ineffective_options(options)
    settings = BackupSettings(store=source.store, **options)
    BackupProcess(output, source.server(output, "run"), settings).run()


OPTION_DEPENDENCIES = {
    "cluster_ca": "serve",
    "sentinel": "serve",
    "metrics": "exports",
    "full_every": "exports",
    "max_unobserved": "auto_restore",
}
"""Maps each option to the option it depends on."""

CONFLICTING_OPTIONS = {
    "exports": ("serve",),
    "serve": ("adopt", "snapshot_every", "no_snapshots", "server", "heartbeat", "auto_restore"),
    "no_snapshots": ("keep", "snapshot_every", "server"),
}
"""Maps an option to the options that it makes ineffective."""


def _reject_ineffective_options(values: Mapping[str, object]) -> None:
    passed_options = {
        name for name, value in values.items() if value is not None and value is not False
    }
    if {"exports", "max_loss"} <= passed_options:
        raise UsageError(
            "usage",
            "--max-loss cannot be combined with --exports",
            why="only a replica can make the server refuse writes, so export mode cannot limit "
            "the loss",
            do="remove --max-loss, and use --every to set the time between exports",
        )
    reasons = {
        option: f"it requires {_format_flag(required)}"
        for option, required in OPTION_DEPENDENCIES.items()
        if required not in passed_options
    }
    for name in passed_options & CONFLICTING_OPTIONS.keys():
        reasons |= dict.fromkeys(CONFLICTING_OPTIONS[name], f"{_format_flag(name)} was also given")
    reasons |= {
        name: "its value is zero" for name in ("keep", "snapshot_every") if values[name] == 0
    }
    if ineffective := sorted(passed_options & reasons.keys()):
        flag = _format_flag(ineffective[0])
        why = reasons[ineffective[0]]
        raise UsageError("usage", f"{flag} would have no effect", why=why, do=f"remove {flag}")


def _format_flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
