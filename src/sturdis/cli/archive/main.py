"""`sturdis archive`: continuous backup to a folder or a bucket."""

from typing import TYPE_CHECKING

import click

from sturdis.cli.archive import missing as archive_missing
from sturdis.cli.archive.log import log_command
from sturdis.cli.archive.options import Source, source_options, store_options
from sturdis.cli.archive.run import run_command
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.durations import Days
from sturdis.cli.shared.help import FoldingGroup
from sturdis.cli.shared.options import AGE, dry_run_option, json_option, yes_option
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import show_copying
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import UsageError
from sturdis.model.commands import PLAIN
from sturdis.text import units

if TYPE_CHECKING:
    from sturdis.data.archive.prune import Expired


@click.group(cls=FoldingGroup)
def command() -> None:
    """Continuous backup to a folder or a bucket.

    STORE is a folder, s3://BUCKET/PREFIX, az://CONTAINER/PREFIX or gs://BUCKET/PREFIX (default:
    the store of the running `up`). A bucket takes its provider's variables: AWS_…,
    AZURE_STORAGE_… or GOOGLE_…. AWS_ENDPOINT_URL names another provider of S3.
    """


command.add_command(run_command)


@command.command("status", cls=TargetCommand)
@source_options()
@json_option
@click.pass_obj
def status_command(output: Output, source: Source) -> int:
    """Check that the archive is restorable and current.

    Exit status 1: objects are missing or were found damaged, the store lacks writes of TARGET,
    TARGET is a replica without its master, unfinished jobs that the server has lost are not back,
    it came back with far fewer keys, the last proof failed, or a scheduled proof is overdue or
    cannot run. It waits as long as the archiver's --every may hold a write. Without TARGET only the
    store is checked.

    With exports: the last one is missing, the next is overdue, or lost jobs are not back.
    """
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.kinds import open_backup

    target = source.server_if_known(output, "status")
    return backup.status(output, open_backup(source.store), target)


@command.command("accept")
@click.option(
    "--queue", multiple=True, metavar="QUEUE", help="Only the lost jobs of this queue; repeatable."
)
@click.option(
    "--to", "point", metavar="TIME", help="Only the loss that `status` shows with this --to."
)
@json_option
@store_options
@click.pass_obj
def accept_command(output: Output, store: str, queue: tuple[str, ...], point: str | None) -> None:
    """Give up the lost jobs that `status` reports.

    Without an option it accepts every loss.
    `status` and `prove` pass again. Nothing is removed now, but the restore points that have the
    jobs are pruned once they leave the retention.
    """
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.kinds import open_backup

    backup.accept(output, open_backup(store), queue, point)


@command.command("list")
@json_option
@store_options
@click.pass_obj
def list_command(output: Output, store: str) -> None:
    """List the time ranges that can be restored."""
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.kinds import open_backup

    backup.list_points(output, open_backup(store))


@command.command("verify")
@json_option
@store_options
@click.pass_obj
def verify_command(output: Output, store: str) -> int:
    """Read every object, and fail on damage or gaps.

    Damage that affects the latest point is recorded in the store: `status` fails until the
    archiver has taken a new snapshot, which it does by itself. Exit status 3: no damage was found,
    but some objects need a key that was not given.
    """
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.kinds import open_backup

    return backup.verify(output, open_backup(store))


@command.command("prove", cls=TargetCommand, needs_target=True)
@click.option(
    "--server",
    metavar="PATH",
    help="Scratch server program (default: an installed one that reads the snapshot).",
)
@source_options(needs_store=True)
@json_option
@click.pass_obj
def prove_command(output: Output, source: Source, server: str | None) -> int:
    """Test-restore the archive and compare it with the server.

    Both are counted at the same replication offset: keys without an expiry, and jobs by queue and
    state. Exit status 1: they differ. The result is stored for `archive status`. Of exports, the
    last is restored and compared with its own counts.
    """
    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.kinds import open_backup

    target = source.server(output, "prove")
    return backup.prove(output, open_backup(source.store), target, server)


@command.command("snapshot")
@click.option(
    "--server",
    metavar="PATH",
    help="Scratch server program (default: an installed one of the archived release).",
)
@json_option
@store_options
@click.pass_obj
def snapshot_command(output: Output, store: str, server: str | None) -> None:
    """Add a snapshot, so that restores are faster.

    It is made on this machine from the archive; the live server is not involved.
    """
    from sturdis.data.archive.layout import shown_time
    from sturdis.data.restore import snapshot

    stored = snapshot.make(store, server, show_copying)
    if output.json:
        output.value({"time_ms": stored.time_ms, "size": stored.size, "segments": stored.segments})
    elif stored.segments:
        size = units.human_bytes(stored.size)
        output.text(f"stored   {size}, the state of {shown_time(stored.time_ms)}")
    else:
        output.text("nothing was written since the last snapshot")


@command.command("prune")
@click.option(
    "--keep", type=AGE, metavar="AGE", help="Keep every restore point of the last AGE, such as 30d."
)
@click.option(
    "--days", type=Days(min=0, min_open=True), metavar="N", help="The same, as a number of days."
)
@dry_run_option
@yes_option
@json_option
@store_options
@click.pass_obj
def prune_command(
    output: Output, store: str, *, keep: float | None, days: float | None, dry_run: bool, yes: bool
) -> None:
    """Remove restore points that are older than the retention.

    The snapshot that the oldest kept point starts from stays, with everything after it.
    """
    import msgspec

    from sturdis.cli.archive import results as backup
    from sturdis.data.archive.kinds import open_backup
    from sturdis.data.archive.layout import shown_time
    from sturdis.data.archive.prune import DAY_MS

    if (keep is None) == (days is None) or keep == 0:
        why = "exactly one of --keep and --days is needed, with a time above zero"
        do = PLAIN.sturdis("archive", "prune", "--keep", "30d", "--dry-run", store)
        raise UsageError("usage", "the retention is not clear", why=why, do=do)
    retention_option = (
        ("--days", f"{days:g}")
        if keep is None
        else ("--keep", f"{keep:f}".rstrip("0").rstrip(".") + "s")
    )

    def plan(expired: "Expired") -> str:
        size, since = units.human_bytes(expired.size), shown_time(expired.since_ms)
        return f"{len(expired.objects)} objects, {size}, only serve restore points before {since}"

    def agree(expired: "Expired") -> None:
        output.aside(plan(expired))
        do = PLAIN.sturdis("archive", "prune", *retention_option, "--yes", store)
        cli_output.ask("Remove them?", yes=yes, refused="nothing was removed", do=do)

    days = days or (keep or 0) * 1000 / DAY_MS
    expired = backup.prune(output, open_backup(store), days, agree, dry_run=dry_run)
    if output.json:
        removed = {"removed": len(expired.objects), "bytes": expired.size}
        kept = msgspec.to_builtins(expired.kept)
        output.value(removed | {"since_ms": expired.since_ms, "dry_run": dry_run, "kept": kept})
        return
    for group in expired.kept:
        output.text(f"kept     {len(group.objects)} older objects: {group.why}; --json lists them")
    if dry_run:
        output.text(f"{plan(expired)}; nothing was removed")
    else:
        output.text(f"removed  {len(expired.objects)} objects, {units.human_bytes(expired.size)}")


command.add_command(archive_missing.command)
command.add_command(log_command)
