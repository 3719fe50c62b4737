"""`sturdis archive`: every moment of a server, in a folder or a bucket."""

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis import units
from sturdis.cli import archive_missing
from sturdis.cli import output as cli_output
from sturdis.cli.archive_log import log_command
from sturdis.cli.archive_options import Source, source_options, store_options
from sturdis.cli.options import AGE, json_option
from sturdis.cli.output import Output, is_terminal, paint
from sturdis.cli.progress import Days, LiveLine, Seconds, show_copying
from sturdis.cli.targets import TargetCommand
from sturdis.commands import PLAIN
from sturdis.errors import CHECK_FAILED, OK

if TYPE_CHECKING:
    from sturdis.archive.layout import Proof
    from sturdis.archive.run import ArchivedChain, Expired, Status, Verified

SHOWN = 10
"""Chains that people see unasked; JSON has all."""


@click.group
def command() -> None:
    """Keep every moment of a server in a folder or bucket.

    STORE is file:///FOLDER, or s3://BUCKET/PREFIX with the AWS_… variables set; default: where
    the running `sturdis up` keeps its archive.
    """


@command.command("run", cls=TargetCommand, needs_target=True)
@click.option(
    "--every",
    type=Seconds(min=0.05, max=60),
    default=1.0,
    metavar="SECONDS",
    help="Longest time that a write waits to be stored; default: 1.",
)
@click.option(
    "--adopt", is_flag=True, help="TARGET has replaced the server that was archived there before."
)
@click.option(
    "--serve",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="Let the server get its data back from here when its volume is lost (in a cluster).",
)
@click.option(
    "--cluster-ca",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="With --serve: tells this cluster from others, whose archives are left alone.",
)
@click.option(
    "--keep",
    type=AGE,
    metavar="AGE",
    help="With --serve: after each proof, remove what only older moments need. Default: nothing.",
)
@click.option(
    "--max-loss",
    type=Seconds(min=5, max=999),
    metavar="SECONDS",
    help="Let the server refuse writes before the archive is further behind. Default: never.",
)
@source_options(needs_store=True)
@json_option
@click.pass_obj
def run_command(
    output: Output,
    source: Source,
    *,
    every: float,
    adopt: bool,
    serve: int | None,
    cluster_ca: Path | None,
    keep: float | None,
    max_loss: float | None,
) -> None:
    """Archive all that the server at TARGET writes, until Ctrl-C.

    It follows the server as a replica does, needs no access to its files, and goes on where it
    ended. What is written while it does not run is fetched later, as far as the server has it.
    """
    import threading

    from sturdis.archive import run
    from sturdis.cli.archive_notices import printing
    from sturdis.local import signals

    stop = threading.Event()
    request, store = source.server(output, "run"), source.store
    tell = printing(output, segments=True)
    with signals.stopping(stop):
        if serve is None:
            run.run(request, store, tell, stop, every=every, adopt=adopt, max_loss=max_loss)
        else:
            from sturdis.restore import serving

            serving.run(
                request, store, tell, stop, port=serve, authority=cluster_ca, every=every,
                keep=keep, max_loss=max_loss,
            )  # fmt: skip


@command.command("status", cls=TargetCommand)
@source_options()
@json_option
@click.pass_obj
def status_command(output: Output, source: Source) -> int:
    """Fail if the archive is not up to date, or could not be restored.

    Only with a TARGET can it be known whether the server wrote something since; without STORE it
    is the running `sturdis up`.
    """
    from sturdis.archive import run

    found = run.status(source.store, source.server_if_known(output, "status"))
    if output.json:
        chain = None if found.chain is None else _chain_values(found.chain)
        proof = None if found.proof is None else _proof_values(found.proof)
        output.value(
            {"chain": chain, "behind": found.behind, "proof": proof, "problems": found.problems}
        )
    else:
        output.text(_status_text(found))
    return CHECK_FAILED if found.problems else OK


def _status_text(found: "Status") -> str:
    from sturdis.archive import run
    from sturdis.archive.layout import shown_time

    lines = []
    if found.chain is not None and found.chain.server:
        age = units.lasting(run.age_seconds(found.chain.end_ms))
        lines.append(f"stored   up to {shown_time(found.chain.end_ms)}, {age} ago")
    if found.behind is not None:
        lines.append(f"behind   {units.human_bytes(found.behind)} that the server wrote since")
    if found.proof is None:
        lines.append("proven   never; `sturdis archive prove` restores it and compares")
    elif not found.proof.differences:
        lines.append(f"proven   {units.lasting(run.age_seconds(found.proof.time_ms))} ago")
    lines += [f"{paint('problem', 'red')}  {problem}" for problem in found.problems]
    return "\n".join(lines)


@command.command("list")
@json_option
@store_options
@click.pass_obj
def list_command(output: Output, store: str) -> None:
    """Show the times of which every moment can be restored."""
    from sturdis.archive import run

    chains = run.list_chains(store)
    if output.json:
        output.value([_chain_values(chain) for chain in chains])
        return
    if len(chains) > SHOWN:
        output.text(f"{len(chains) - SHOWN} earlier; --json shows all")
    for chain in chains[-SHOWN:]:
        output.text(_chain_text(chain))


def _chain_text(chain: "ArchivedChain") -> str:
    from sturdis.archive.layout import shown_time

    size = units.human_bytes(chain.size)
    head = f"{shown_time(chain.begin_ms)} to {shown_time(chain.end_ms)}"
    text = f"{head}  {chain.segments} segments, {size}, {chain.server}, from {chain.keys} keys on"
    return "\n".join((text, *(f"  {paint('problem', 'red')}  {one}" for one in chain.problems)))


def _chain_values(chain: "ArchivedChain") -> dict[str, object]:
    import msgspec

    values: dict[str, object] = msgspec.to_builtins(chain)
    return values


@command.command("verify")
@json_option
@store_options
@click.pass_obj
def verify_command(output: Output, store: str) -> int:
    """Read the whole archive, and fail if anything in it is damaged or missing."""
    from sturdis.archive import run

    line, is_whole, results = LiveLine(), True, []

    def tell(done: int, total: int) -> None:
        if is_terminal(sys.stderr):
            line.show(f"reading segment {done} of {total}")

    for found in run.verify(store, tell):
        line.end()
        problems = (*found.chain.problems, *found.damage)
        is_whole &= not problems
        results.append(_verified_values(found))
        if not output.json:
            output.text(_verified_text(found))
    if output.json:
        output.value(results)
    return OK if is_whole else CHECK_FAILED


def _verified_values(found: "Verified") -> dict[str, object]:
    return _chain_values(found.chain) | {"read": found.size, "damage": list(found.damage)}


def _verified_text(found: "Verified") -> str:
    verdict = paint("damaged", "red") if found.damage else paint("whole  ", "green")
    damage = (f"  {paint('damage', 'red')}  {one}" for one in found.damage)
    return "\n".join((f"{verdict}  {_chain_text(found.chain)}", *damage))


@command.command("prove", cls=TargetCommand, needs_target=True)
@click.option(
    "--server",
    metavar="PATH",
    help="Server to load it with; default: one at hand that reads the snapshot.",
)
@source_options(needs_store=True)
@json_option
@click.pass_obj
def prove_command(output: Output, source: Source, server: str | None) -> int:
    """Restore the archive into a scratch server, and compare it with the live one.

    Both are counted at the same position: keys without an expiry, and jobs by queue and state. The
    result is kept in the archive, where `archive status` finds it.
    """
    from sturdis.restore.prove import prove

    proof = prove(source.server(output, "prove"), source.store, server, show_copying)
    if output.json:
        output.value(_proof_values(proof))
    elif proof.differences:
        head = paint("not what the server has", "red")
        output.text("\n".join((head, *(f"  {one}" for one in proof.differences))))
    else:
        counted = f"{proof.keys} keys, {proof.jobs} jobs in {proof.queues} queues"
        output.text(f"{paint('proven', 'green')}   {counted}, at {proof.position}")
    return CHECK_FAILED if proof.differences else OK


def _proof_values(proof: "Proof") -> dict[str, object]:
    import msgspec

    values: dict[str, object] = msgspec.to_builtins(proof)
    return values


@command.command("snapshot")
@click.option(
    "--server",
    metavar="PATH",
    help="Server to make it with; default: one at hand of the release that was archived.",
)
@json_option
@store_options
@click.pass_obj
def snapshot_command(output: Output, store: str, server: str | None) -> None:
    """Add a snapshot of the last moment, so that restores take less time.

    It is made on this machine, from the archive: the live server is not asked.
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
    "--days",
    type=Days(min=0, min_open=True),
    required=True,
    metavar="DAYS",
    help="Keep every moment of the last DAYS, and all that they need.",
)
@click.option("--yes", is_flag=True, help="Remove the rest without being asked.")
@json_option
@store_options
@click.pass_obj
def prune_command(output: Output, store: str, *, days: float, yes: bool) -> None:
    """Remove moments that are older than some days."""
    from sturdis.archive import run
    from sturdis.archive.layout import shown_time

    def agree(found: "Expired") -> None:
        size = units.human_bytes(found.size)
        since = shown_time(found.since_ms)
        output.aside(f"{len(found.objects)} objects, {size}, are only of moments before {since}")
        do = PLAIN.sturdis("archive", "prune", "--days", f"{days:g}", "--yes", store)
        cli_output.ask("Remove them?", yes=yes, refused="nothing was removed", do=do)

    removed = run.prune(store, days, agree)
    if output.json:
        output.value({"removed": len(removed.objects), "bytes": removed.size})
    else:
        output.text(f"removed  {len(removed.objects)} objects, {units.human_bytes(removed.size)}")


command.add_command(archive_missing.command)
command.add_command(log_command)
