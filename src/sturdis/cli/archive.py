"""`sturdis archive`: continuous backup to a folder or a bucket."""

import sys
from typing import TYPE_CHECKING

import click

from sturdis import units
from sturdis.cli import archive_missing
from sturdis.cli import output as cli_output
from sturdis.cli.archive_log import log_command
from sturdis.cli.archive_options import Source, source_options, store_options
from sturdis.cli.archive_run import run_command
from sturdis.cli.options import AGE, dry_run_option, json_option, yes_option
from sturdis.cli.output import Output, hanging, is_terminal, paint
from sturdis.cli.progress import Days, LiveLine, show_copying, shown_meanwhile
from sturdis.cli.targets import TargetCommand
from sturdis.commands import PLAIN
from sturdis.errors import CHECK_FAILED, OK, UNDETERMINED, UsageError
from sturdis.exports.detect import store_of_exports

if TYPE_CHECKING:
    from collections.abc import Callable

    from msgspec import Struct

    from sturdis.archive.run import ArchivedChain, Expired, Status, Verified

SHOWN = 10
"""Chains in the text output; JSON has all."""


@click.group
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
    TARGET is a replica without its master, jobs that the server lost in a restart or a flush are
    not back, it came back with far fewer keys, the last proof failed, or a scheduled proof is
    overdue or cannot run. It waits as long as the archiver's --every may hold a write. Without
    TARGET only the store is checked.

    With exports: the last one is missing, the next is overdue, or lost jobs are not back.
    """
    from sturdis.archive import run
    from sturdis.archive.store import open_store
    from sturdis.cli import archive_encryption

    server = source.server_if_known(output, "status")
    if exports := store_of_exports(source.store):
        from sturdis.cli import archive_exports

        return archive_exports.status(output, exports, server)
    with shown_meanwhile("comparing the store with the server" if server else "reading the store"):
        found = run.status(source.store, server)
    if output.json:
        chain = None if found.chain is None else _fields(found.chain)
        proof = None if found.proof is None else _fields(found.proof)
        values: dict[str, object] = {"chain": chain, "behind": found.behind, "proof": proof}
        values |= archive_encryption.values(open_store(source.store))
        values["losses"] = [_fields(one) for one in found.losses]
        values["notes"] = found.notes
        output.value(values | {"problems": found.problems, "server_checked": server is not None})
    else:
        keys = archive_encryption.lines(open_store(source.store))
        text = _status_text(found, source.store, has_server=server is not None)
        output.text("\n".join((*keys, text)))
    return CHECK_FAILED if found.problems else OK


def _status_text(found: "Status", store: str, *, has_server: bool) -> str:
    from sturdis.archive import run
    from sturdis.archive.advice import Advice
    from sturdis.archive.layout import shown_time

    lines, advice = [], found.advice or Advice(store)
    prove = advice.archive("prove")
    if found.chain is not None and found.chain.server:
        age = units.lasting(run.age_seconds(found.chain.end_ms))
        lines.append(f"stored   up to {shown_time(found.chain.end_ms)}, {age} ago")
    if found.behind is not None:
        lines.append(f"behind   {units.human_bytes(found.behind)} that the server wrote since")
    elif not has_server:
        lines.append(f"behind   unknown; name the server to compare: {advice.archive('status')}")
    if found.proof is None:
        lines.append(f"proven   never; `{prove}` restores it and compares")
    elif not found.proof.differences:
        lines.append(f"proven   {units.lasting(run.age_seconds(found.proof.time_ms))} ago")
    elif found.proof.damaged_chain:
        lines.append(f"proven   not since damage was found; `{prove}` tries again")
    lines += [f"unknown  {one}; {one.advice(advice.store)}" for one in found.losses if one.unknown]
    lines += [f"note     {note}" for note in found.notes]
    lines += [f"{paint('problem', 'red')}  {problem}" for problem in found.problems]
    return hanging(lines)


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
    from sturdis.archive import run

    if exports := store_of_exports(store):
        from sturdis.cli import archive_exports

        archive_exports.accept(output, exports, queue, point)
        return
    found = run.accept_losses(store, queue, point)
    if output.json:
        losses = [_fields(one) for one in found]
        output.value({"accepted": losses[-1] if losses else None, "losses": losses})
    else:
        output.text("\n".join(f"accepted: {one}" for one in found) or "nothing to accept")


@command.command("list")
@json_option
@store_options
@click.pass_obj
def list_command(output: Output, store: str) -> None:
    """List the time ranges that can be restored."""
    from sturdis.archive import run

    if exports := store_of_exports(store):
        from sturdis.cli import archive_exports

        archive_exports.list_exports(output, exports)
        return
    chains = run.list_chains(store)
    if output.json:
        output.value([_fields(chain) for chain in chains])
        return
    if len(chains) > SHOWN:
        output.text(f"{len(chains) - SHOWN} earlier; --json shows all")
    for chain in chains[-SHOWN:]:
        output.text(_chain_text(chain))


def _chain_text(chain: "ArchivedChain", shown: tuple[str, ...] = ()) -> str:
    from sturdis.archive.layout import shown_time

    size = units.human_bytes(chain.size)
    head = f"{shown_time(chain.begin_ms)} to {shown_time(chain.end_ms)}"
    text = f"{head}  {chain.segments} segments, {size}, {chain.server}, from {chain.keys} keys on"
    problems = (one for one in chain.problems if one not in shown)
    return "\n".join((text, *(f"  {paint('problem', 'red')}  {one}" for one in problems)))


def _fields(found: "Struct") -> dict[str, object]:
    import msgspec

    values: dict[str, object] = msgspec.to_builtins(found)
    return values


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
    from sturdis.archive import run

    if exports := store_of_exports(store):
        from sturdis.cli import archive_exports

        return archive_exports.list_exports(output, exports, verify=True)
    line, is_whole, results = LiveLine(), True, []

    def tell(done: int, total: int) -> None:
        if is_terminal(sys.stderr):
            line.show(f"reading segment {done} of {total}")

    for found in run.verify(store, tell):
        line.end()
        problems = (*found.chain.problems, *found.damage)
        is_whole &= bool(found.unknown) or not problems
        results.append(_verified_values(found))
        if not output.json:
            output.text(_verified_text(found))
    if output.json:
        output.value(results)
    if not is_whole:
        return CHECK_FAILED
    return UNDETERMINED if any(one["unknown"] for one in results) else OK


def _verified_values(found: "Verified") -> dict[str, object]:
    verified = {"read": found.size, "damage": list(found.damage), "advice": found.advice}
    return _fields(found.chain) | verified | {"unknown": found.unknown or None}


def _verified_text(found: "Verified") -> str:
    from sturdis.archive.layout import shown_time

    if found.unknown:
        begin = shown_time(found.chain.begin_ms)
        return f"unknown  the chain from {begin} was not read: {found.unknown}"
    verdict = paint("damaged", "red") if found.damage else paint("whole  ", "green")
    damage = (f"  {paint('damage', 'red')}  {one}" for one in found.damage)
    advice = [f"  next    {found.advice}"] if found.advice else []
    return "\n".join((f"{verdict}  {_chain_text(found.chain, found.damage)}", *damage, *advice))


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
    from sturdis.restore.prove import prove

    target = source.server(output, "prove")
    if exports := store_of_exports(source.store):
        from sturdis.cli import archive_exports

        return archive_exports.prove(output, exports, target, server)
    proof = prove(target, source.store, server, show_copying)
    if output.json:
        output.value(_fields(proof))
    elif proof.differences:
        head = paint("not what the server has", "red")
        output.text("\n".join((head, *(f"  {one}" for one in proof.differences))))
    else:
        counted = f"{proof.keys} keys, {proof.jobs} jobs in {proof.queues} queues"
        output.text(f"{paint('proven', 'green')}   {counted}, at {proof.position}")
    return CHECK_FAILED if proof.differences else OK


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
    from sturdis.archive.layout import shown_time
    from sturdis.restore import snapshot

    made = snapshot.make(store, server, show_copying)
    if output.json:
        output.value({"time_ms": made.time_ms, "size": made.size, "segments": made.segments})
    elif made.segments:
        size = units.human_bytes(made.size)
        output.text(f"stored   {size}, the state of {shown_time(made.time_ms)}")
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
    from sturdis.archive import run
    from sturdis.archive.layout import shown_time

    if (keep is None) == (days is None) or keep == 0:
        why = "exactly one of --keep and --days is needed, with a time above zero"
        do = PLAIN.sturdis("archive", "prune", "--keep", "30d", "--dry-run", store)
        raise UsageError("usage", "the retention is not clear", why=why, do=do)
    typed = (
        ("--days", f"{days:g}")
        if keep is None
        else ("--keep", f"{keep:f}".rstrip("0").rstrip(".") + "s")
    )

    def plan(found: "Expired") -> str:
        size, since = units.human_bytes(found.size), shown_time(found.since_ms)
        return f"{len(found.objects)} objects, {size}, only serve restore points before {since}"

    def agree(found: "Expired") -> None:
        output.aside(plan(found))
        do = PLAIN.sturdis("archive", "prune", *typed, "--yes", store)
        cli_output.ask("Remove them?", yes=yes, refused="nothing was removed", do=do)

    found = _prune(output, store, days or (keep or 0) * 1000 / run.DAY_MS, agree, dry_run=dry_run)
    if output.json:
        removed = {"removed": len(found.objects), "bytes": found.size}
        kept = [*map(_fields, found.kept)]
        output.value(removed | {"since_ms": found.since_ms, "dry_run": dry_run, "kept": kept})
        return
    for one in found.kept:
        output.text(f"kept     {len(one.objects)} older objects: {one.why}; --json lists them")
    if dry_run:
        output.text(f"{plan(found)}; nothing was removed")
    else:
        output.text(f"removed  {len(found.objects)} objects, {units.human_bytes(found.size)}")


def _prune(
    output: Output, store: str, days: float, agree: "Callable[[Expired], None]", *, dry_run: bool
) -> "Expired":
    from sturdis.archive import run

    if exports := store_of_exports(store):
        from sturdis.cli import archive_exports

        return archive_exports.prune(output, exports, days, agree, dry_run=dry_run)
    found = run.prune(store, days, agree, dry_run=dry_run)
    if found.held_by is not None:
        output.warning(f"more is kept: {found.held_by}: {found.held_by.advice(store)}")
    return found


command.add_command(archive_missing.command)
command.add_command(log_command)
