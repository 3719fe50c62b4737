"""`sturdis archive run`: the archiver."""

from collections.abc import Mapping
from pathlib import Path

import click

from sturdis.cli.archive_options import Source, source_options
from sturdis.cli.options import AGE, json_option
from sturdis.cli.output import Output
from sturdis.cli.progress import Seconds
from sturdis.cli.targets import TargetCommand
from sturdis.errors import UsageError


@click.command("run", cls=TargetCommand, needs_target=True)
@click.option(
    "--every",
    type=Seconds(min=0.05, max=60),
    default=1.0,
    metavar="SECONDS",
    help="Longest time that a write waits to be stored (default: 1).",
)
@click.option(
    "--keep",
    type=AGE,
    metavar="AGE",
    help="After each proof, prune restore points older than AGE (default: keep everything).",
)
@click.option(
    "--snapshot-every",
    type=AGE,
    metavar="AGE",
    help="Time between two proofs and snapshots (default: 1d, or --keep if that is shorter).",
)
@click.option("--no-snapshots", is_flag=True, help="Never prove, snapshot or prune.")
@click.option(
    "--server", metavar="PATH", help="Scratch server program (default: an installed one)."
)
@click.option(
    "--max-loss",
    type=Seconds(min=5, max=999),
    metavar="SECONDS",
    help="Make the server refuse writes before the archive lags more; it needs "
    "min-replicas-to-write and min-replicas-max-lag (default: unbounded).",
)
@click.option("--adopt", is_flag=True, help="TARGET has replaced the server archived in STORE.")
@click.option(
    "--serve",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="In a pod: serve the archive to a server that lost its volume, and to the nightly proof.",
)
@click.option(
    "--cluster-ca",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="With --serve: identifies this Kubernetes cluster; archives of others are refused.",
)
@click.option(
    "--sentinel",
    metavar="ADDRESS",
    help="With --serve: follow a replica of the master that these sentinels name.",
)
@source_options(needs_store=True, in_cluster=False)
@json_option
@click.pass_obj
def run_command(
    output: Output,
    source: Source,
    *,
    every: float,
    keep: float | None,
    snapshot_every: float | None,
    no_snapshots: bool,
    server: str | None,
    max_loss: float | None,
    adopt: bool,
    serve: int | None,
    cluster_ca: Path | None,
    sentinel: str | None,
) -> None:
    """Back up every write of a server, until Ctrl-C.

    It follows the server as a replica, and resumes where it stopped if the backlog allows. The user
    needs +psync +replconf +ping +info, and read access for proofs. Daily, and after many writes, it
    test-restores the archive into a scratch server on this machine and adds a snapshot.
    """
    import threading

    from sturdis.archive import run
    from sturdis.archive.maintenance import Policy
    from sturdis.cli.archive_notices import printing
    from sturdis.local import signals

    _refuse_ineffective(click.get_current_context().params)
    stop = threading.Event()
    request, store = source.server(output, "run"), source.store
    tell = printing(output, segments=True)
    with signals.stopping(stop):
        if serve is None:
            policy = None if no_snapshots else Policy(keep, snapshot_every, server)
            run.run(
                request, store, tell, stop, every=every, adopt=adopt, max_loss=max_loss,
                maintenance=policy,
            )  # fmt: skip
        else:
            from sturdis.restore import serving

            serving.run(
                request, store, tell, stop, port=serve, authority=cluster_ca, every=every,
                keep=keep, max_loss=max_loss, sentinel=sentinel,
            )  # fmt: skip


NEEDS = {"cluster_ca": "serve", "sentinel": "serve"}
"""Options that have no effect without another."""

EXCLUDES = {
    "serve": ("adopt", "snapshot_every", "no_snapshots", "server"),
    "no_snapshots": ("keep", "snapshot_every", "server"),
}
"""Options that leave others without effect."""


def _refuse_ineffective(values: Mapping[str, object]) -> None:
    given = {name for name, value in values.items() if value is not None and value is not False}
    reasons = {
        one: f"it needs {_flag(other)}" for one, other in NEEDS.items() if other not in given
    }
    for name in given & EXCLUDES.keys():
        reasons |= dict.fromkeys(EXCLUDES[name], f"{_flag(name)} is given too")
    reasons |= {name: "it is zero" for name in ("keep", "snapshot_every") if values[name] == 0}
    if ineffective := sorted(given & reasons.keys()):
        flag, why = _flag(ineffective[0]), reasons[ineffective[0]]
        raise UsageError("usage", f"{flag} would have no effect", why=why, do=f"leave {flag} out")


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
