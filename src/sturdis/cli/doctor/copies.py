"""`sturdis doctor --copies`: compare saved copies with the master and delete redundant ones."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.access import system
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import rerun, screen
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import announce_server
from sturdis.errors import CHECK_FAILED, OK
from sturdis.model.bullmq.text import escape_unprintable
from sturdis.text.units import make_printable, pluralize

if TYPE_CHECKING:
    from sturdis.health.doctor.fixes.copies import CopyComparison
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest

MAX_ITEMS_SHOWN = 10
"""Maximum number of jobs or keys listed per copy. JSON output is not truncated."""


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
    from sturdis.access.connect.server import open_server
    from sturdis.access.local.temporary import temporary_folder
    from sturdis.health.doctor.fixes import copies

    paths = copies.find_copies(folder)
    results = []
    with open_server(_disable_dotenv(request), spec, reads_only=True) as server:
        server.require_master("doctor --copies")
        announce_server(output, server)
        for path in paths:
            with (
                spinner(f"Comparing {path} with the master"),
                temporary_folder("copy") as work_dir,
                server.link() as master,
            ):
                results.append(copies.compare_copy(path, master, work_dir))
            output.text(_format_comparison(results[-1]) + "\n", err=output.json)
    redundant = [result.path for result in results if result.is_redundant]
    removed = [path for path in redundant if copies.is_owned_by_server(server, path)]
    if dry_run:
        removed = []
    if removed:
        rerun_command = rerun.suggest_rerun("--yes")
        question = "Delete the copies whose data is all on the master?"
        advice = f"to delete them without being asked, run:\n  {rerun_command}"
        cli_output.confirm(question, yes=yes, refused="nothing was deleted", do=advice)
    for path in removed:
        copies.remove_copy(path)
    if output.json:
        values = [
            _comparison_to_dict(result) | {"removed": result.path in removed} for result in results
        ]
        output.print_json({"target": server.name, "dry_run": dry_run, "copies": values})
    else:
        output.text(_format_summary(results, len(removed), dry_run=dry_run))
    return OK if all(result.is_redundant for result in results) else CHECK_FAILED


def _decode_keys(copy: "CopyComparison") -> list[str]:
    return [key.decode(errors="backslashreplace") for key in copy.keys]


def _comparison_to_dict(copy: "CopyComparison") -> dict[str, object]:
    jobs = [
        {"queue": str(job.queue), "id": escape_unprintable(job.id), "state": job.state}
        for job in copy.jobs
    ]
    return {
        "path": str(copy.path),
        "redundant": copy.is_redundant,
        "jobs": jobs,
        "keys": _decode_keys(copy),
        "unknown": copy.unknown or None,
    }


def _disable_dotenv(request: "TargetRequest | ClusterRequest") -> "TargetRequest | ClusterRequest":
    """Disable the `.env` fallback, because `--copies` deletes files based on what it reads."""
    from sturdis.model.target import TargetRequest

    return replace(request, on_dotenv=None) if isinstance(request, TargetRequest) else request


def _format_summary(results: Sequence["CopyComparison"], removed: int, *, dry_run: bool) -> str:
    from sturdis.health.doctor.members import RECOVER_JOBS_DOC

    copy_count = pluralize(len(results), "saved copy", "saved copies")
    outcome = f"Compared {copy_count}, and deleted {removed or 'nothing'}"
    missing = (
        "Jobs that are missing from the master may have been processed and removed since the "
        f"failover. To restore them, see {RECOVER_JOBS_DOC}"
    )
    return screen.join_lines(
        screen.DRY_RUN_MESSAGE
        if dry_run
        else screen.format_headline(outcome if results else "No saved copies found"),
        screen.wrap_paragraph(missing) if any(result.jobs for result in results) else "",
    )


def _format_comparison(copy: "CopyComparison") -> str:
    path = escape_unprintable(str(copy.path))
    if copy.is_redundant:
        return screen.format_headline(f"The master has all the data in {path}", "green")
    title = f"{path} could not be fully compared with the master"
    details = ""
    if copy.jobs:
        title = f"{path} has {pluralize(len(copy.jobs), 'job')} that the master does not have"
        rows = [
            (str(job.queue), make_printable(escape_unprintable(job.id)), job.state)
            for job in copy.jobs[:MAX_ITEMS_SHOWN]
        ]
        details = screen.format_table(("queue", "id", "state"), rows, indent=screen.INDENT)
    elif copy.keys:
        keys = pluralize(len(copy.keys), "key that differs", "keys that differ")
        title = f"{path} has {keys} from the master"
        details = screen.format_bullets(map(make_printable, _decode_keys(copy)[:MAX_ITEMS_SHOWN]))
    hidden_count = len((copy.jobs or copy.keys)[MAX_ITEMS_SHOWN:])
    remarks = (
        f"Not shown: {hidden_count:,} more. Use --json to list all of them."
        if hidden_count
        else "",
        f"The comparison is incomplete: {escape_unprintable(copy.unknown)}" if copy.unknown else "",
        "This copy will not be deleted.",
    )
    return screen.join_lines(
        screen.format_headline(title, "yellow"),
        details,
        *(screen.wrap_paragraph(remark, screen.INDENT) for remark in remarks),
    )
