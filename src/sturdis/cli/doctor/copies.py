"""`sturdis doctor --copies`: compares kept copies with the master, and removes the redundant."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.access import system
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.progress import spinner
from sturdis.cli.shared.targets import announce
from sturdis.errors import CHECK_FAILED, OK
from sturdis.model.bullmq.text import escaped
from sturdis.text.units import printable

if TYPE_CHECKING:
    from sturdis.health.doctor.mend.copies import Compared
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest

SHOWN = 10
"""Most jobs or keys of a copy that are named; --json has all."""


def compare(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    folder: Path,
    *,
    yes: bool,
    dry_run: bool,
) -> int:
    """Run `--copies`, and return the exit status."""
    system.require_posix("comparing copies")
    from sturdis.access.local.temporary import temporary_folder
    from sturdis.access.reach.server import reach
    from sturdis.health.doctor.members import PUT_BACK
    from sturdis.health.doctor.mend import copies

    paths, results = copies.find(folder), []
    with reach(_without_dotenv(request), spec, reads_only=True) as server:
        server.require_master("doctor --copies")
        announce(output, server)
        for path in paths:
            with (
                spinner(f"comparing {path}"),
                temporary_folder("copy") as work,
                server.link() as master,
            ):
                results.append(copies.compare(path, master, work))
            output.text(_text(results[-1]), err=output.json)
    redundant = [result.path for result in results if result.is_redundant]
    removed = [path for path in redundant if copies.is_kept_by(server, path)]
    if dry_run:
        removed = []
    if removed:
        again = server.commands.sturdis("doctor", "--copies", str(folder), "--yes")
        question = "Delete the copies whose data is all on the master?"
        do = f"to delete them without being asked, run:\n  {again}"
        cli_output.ask(question, yes=yes, refused="nothing was removed", do=do)
    for path in removed:
        copies.remove(path)
    if output.json:
        values = [_values(result) | {"removed": result.path in removed} for result in results]
        output.value({"target": server.name, "dry_run": dry_run, "copies": values})
    else:
        output.text(f"removed {len(removed)} of {len(results)} kept copies")
        if any(result.jobs for result in results):
            output.text(
                f"those jobs may have run and been removed since; to put them back: {PUT_BACK}"
            )
    return OK if all(result.is_redundant for result in results) else CHECK_FAILED


def _keys(copy: "Compared") -> list[str]:
    return [key.decode(errors="backslashreplace") for key in copy.keys]


def _values(copy: "Compared") -> dict[str, object]:
    jobs = [
        {"queue": str(job.queue), "id": escaped(job.id), "state": job.state} for job in copy.jobs
    ]
    return {
        "path": str(copy.path),
        "redundant": copy.is_redundant,
        "jobs": jobs,
        "keys": _keys(copy),
        "unknown": copy.unknown or None,
    }


def _without_dotenv(request: "TargetRequest | ClusterRequest") -> "TargetRequest | ClusterRequest":
    """Rule `.env` out for `--copies`, which only reads the server, but then deletes files."""
    from sturdis.model.target import TargetRequest

    return replace(request, on_dotenv=None) if isinstance(request, TargetRequest) else request


def _text(copy: "Compared") -> str:
    if copy.is_redundant:
        return f"{copy.path} holds nothing more than the master"
    lines = [f"{copy.path} stays"]
    if copy.jobs:
        jobs = [f"{job.queue} {job.id} ({job.state})" for job in copy.jobs]
        lines.append(f"jobs that only it has: {_first_names(jobs)}")
    elif copy.keys:
        lines.append(f"keys that differ on the master: {_first_names(_keys(copy))}")
    if copy.unknown:
        lines.append(f"unknown: {copy.unknown}")
    return "\n  ".join(map(escaped, lines))


def _first_names(names: Sequence[str]) -> str:
    more = f", and {len(names) - SHOWN:,} more" if len(names) > SHOWN else ""
    return ", ".join(map(printable, names[:SHOWN])) + more
