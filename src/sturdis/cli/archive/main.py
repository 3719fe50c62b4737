"""`sturdis archive`: continuous backup to a directory or a bucket."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.archive import missing as archive_missing
from sturdis.cli.archive.log import log_command
from sturdis.cli.archive.options import BackupSourceArgs, source_options, store_options
from sturdis.cli.archive.run import run_command
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.durations import Days
from sturdis.cli.shared.help import SturdisGroup
from sturdis.cli.shared.options import AGE, dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copy_progress
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import UsageError
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.data.archive.stream.prune import ExpiredObjects


@click.group("archive", cls=SturdisGroup)
def command() -> None:
    """Back up continuously to a directory or a bucket.

    STORE is the backup location: a directory, s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or
    gs://BUCKET/PREFIX. It defaults to $STURDIS_BACKUP, and then to the local server's backup.
    With $STURDIS_BACKUP, TARGET defaults to $STURDIS_TARGET, $REDIS_URL or $REDIS_HOST.

    Credentials come from the provider's usual environment variables: AWS_*, AZURE_STORAGE_* or
    GOOGLE_*. For other S3-compatible providers, set AWS_ENDPOINT_URL.
    """


command.add_command(run_command)


@command.command("status", cls=TargetCommand)
@source_options()
@click.option(
    "--loss", metavar="ID", help="Show only this loss, and list its jobs by their outcome."
)
@json_option
@click.pass_obj
def status_command(output: Output, source: BackupSourceArgs, loss: str | None) -> int:
    """Check that the backup is current and can be restored.

    With TARGET, the backup is compared with that server. The command waits for recent writes for
    up to the --every interval of the backup process. Without TARGET, only the backup is checked.

    \b
    The exit code is 1 if any of these is true:
    - Files are missing from the backup, or were found damaged.
    - The backup is missing writes that TARGET has.
    - TARGET is a replica that has lost its master.
    - The server lost unfinished jobs, and they have not been restored.
    - A restore left a parent job or a scheduler that can never run.
    - The server restarted with far fewer keys.
    - The last restore test failed, or the next one is overdue or cannot run.
    - In export mode, the last export is missing or the next one is overdue.
    """  # noqa: D301  click needs the real backspace character
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.status.kinds import open_backup

    if loss is not None:
        from sturdis.cli.archive.account import print_account

        return print_account(output, open_backup(source.store), loss)
    target = source.resolve_optional_server(output, "status")
    return backup.print_status(output, open_backup(source.store), target, source.store)


@command.command("accept")
@click.option(
    "--loss",
    multiple=True,
    metavar="ID",
    help="Acknowledge only the loss with this ID from `status`, or all for every loss that raises "
    "an alert. Can be repeated.",
)
@click.option(
    "--queue",
    multiple=True,
    metavar="QUEUE",
    help="Acknowledge only the lost jobs of this queue. Can be repeated.",
)
@click.option(
    "--to",
    "point",
    metavar="TIME",
    help="Acknowledge only the loss at this restore point (`to` in `status --json`).",
)
@json_option
@store_options
@click.pass_obj
def accept_command(
    output: Output, store: str, loss: tuple[str, ...], queue: tuple[str, ...], point: str | None
) -> None:
    """Acknowledge lost jobs without restoring them.

    This command clears the alert, so `status` and `test` pass again. Without options, it
    acknowledges every loss, and the jobs that a restore left stuck. Nothing is deleted now, but
    the restore points that contain the jobs are pruned when their retention period ends.
    """
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.status.kinds import open_backup

    if not loss:
        backup.accept(output, open_backup(store), queue, point)
        return
    if queue or point is not None:
        option = "--queue" if queue else "--to"
        raise UsageError(
            "usage",
            f"--loss cannot be combined with {option}",
            why="--loss acknowledges exactly the jobs of a listed loss",
            do=f"remove either --loss or {option}",
        )
    backup.accept_losses(output, open_backup(store), store, loss)


@command.command("list")
@json_option
@store_options
@click.pass_obj
def list_command(output: Output, store: str) -> None:
    """List the time ranges that can be restored."""
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.status.kinds import open_backup

    backup.list_points(output, open_backup(store))


@command.command("verify")
@json_option
@store_options
@click.pass_obj
def verify_command(output: Output, store: str) -> int:
    """Read the whole backup, and check it for damage and gaps.

    If damage affects the latest restore point, `status` fails until the backup process has taken
    a new snapshot, which it does automatically.

    The exit code is 3 if no damage was found, but some files need a key that was not given.
    """
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.status.kinds import open_backup

    return backup.verify(output, open_backup(store))


@command.command("test", cls=TargetCommand, needs_target=True)
@click.option(
    "--server",
    metavar="PATH",
    help="Binary for the temporary Redis server (default: an installed one that can read the "
    "snapshot).",
)
@source_options(needs_store=True)
@json_option
@click.pass_obj
def prove_command(output: Output, source: BackupSourceArgs, server: str | None) -> int:
    """Test a restore, and compare the result with the server.

    Restores the backup into a temporary Redis server. Then it compares the number of keys without
    an expiry, and the number of jobs in each queue and state, at the same replication offset. In
    export mode, the last export is restored and compared with the counts recorded in it.

    The result is saved for `archive status`. The exit code is 1 if the counts differ.
    """
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.status.kinds import open_backup

    target = source.server(output, "test")
    return backup.run_restore_test(output, open_backup(source.store), target, server)


@command.command("snapshot")
@click.option(
    "--server",
    metavar="PATH",
    help="Binary for the temporary Redis server (default: an installed one of the version that "
    "was backed up).",
)
@json_option
@store_options
@click.pass_obj
def snapshot_command(output: Output, store: str, server: str | None) -> None:
    """Add a snapshot to the backup, to make restores faster.

    The snapshot is built on this machine from the backup, without using the live server.
    """
    from sturdis.data.archive.layout import format_time_ms
    from sturdis.data.restore import snapshot

    result = snapshot.create_snapshot(store, server, show_copy_progress)
    if output.json:
        output.print_json(
            {"time_ms": result.time_ms, "size": result.size, "segments": result.segments}
        )
    elif result.segments:
        size = units.human_bytes(result.size)
        text = f"Stored a snapshot of {size}, as of {format_time_ms(result.time_ms)}"
        output.text(screen.format_headline(text, "green"))
    else:
        output.text(
            screen.format_headline("No snapshot is needed: nothing was written since the last one")
        )


@command.command("prune")
@click.option(
    "--keep", type=AGE, metavar="AGE", help="Keep all restore points from this period, such as 30d."
)
@click.option(
    "--days",
    type=Days(min=0, min_open=True),
    metavar="N",
    help="Keep all restore points from this many days.",
)
@dry_run_option
@yes_option
@json_option
@store_options
@click.pass_obj
def prune_command(
    output: Output, store: str, *, keep: float | None, days: float | None, dry_run: bool, yes: bool
) -> None:
    """Delete restore points older than the retention period.

    Keeps the snapshot that the oldest remaining restore point needs, and everything after it.
    """
    import msgspec

    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.layout import format_time_ms
    from sturdis.data.archive.status.kinds import open_backup
    from sturdis.data.archive.stream.prune import DAY_MS

    if (keep is None) == (days is None) or keep == 0:
        why = "exactly one of --keep and --days is required, with a value greater than zero"
        preview = DEFAULT_COMMANDS.sturdis("archive", "prune", "--keep", "30d", "--dry-run", store)
        advice = f"pass how long to keep restore points, for example:\n  {preview}"
        raise UsageError("usage", "the retention period is missing or invalid", why=why, do=advice)

    def format_plan(expired: "ExpiredObjects") -> str:
        size = units.human_bytes(expired.size)
        since = format_time_ms(expired.since_ms)
        if not expired.objects:
            return screen.format_headline(
                f"Nothing to remove: no restore point before {since} can be pruned"
            )
        return screen.join_lines(
            screen.format_headline(
                f"{units.pluralize(len(expired.objects), 'file')} ({size}) will be removed"
            ),
            screen.wrap_paragraph(f"Only restore points before {since} need them."),
        )

    def confirm(expired: "ExpiredObjects") -> None:
        output.info(format_plan(expired))
        rerun_command = rerun.suggest_rerun("--yes")
        advice = f"to remove them without being asked, run:\n  {rerun_command}"
        cli_output.confirm("Remove them?", yes=yes, refused="nothing was removed", do=advice)

    days = days or (keep or 0) * 1000 / DAY_MS
    expired = backup.prune(output, open_backup(store), days, confirm, dry_run=dry_run)
    if output.json:
        removed = {"removed": len(expired.objects), "bytes": expired.size}
        retained_groups = msgspec.to_builtins(expired.kept)
        output.print_json(
            removed | {"since_ms": expired.since_ms, "dry_run": dry_run, "kept": retained_groups}
        )
        return
    files = units.pluralize(len(expired.objects), "file")
    size = units.human_bytes(expired.size)
    removed_text = screen.format_headline(f"Removed {files} ({size})", "green")
    notes = (
        f"Kept {units.pluralize(len(group.objects), 'older file')}: {group.why}. "
        "Use --json to list all."
        for group in expired.kept
    )
    output.text(
        screen.join_sections(
            removed_text if expired.objects and not dry_run else format_plan(expired),
            screen.join_lines(*map(screen.wrap_paragraph, notes)),
            screen.DRY_RUN_MESSAGE if dry_run else "",
        )
    )


command.add_command(archive_missing.command)
command.add_command(log_command)
