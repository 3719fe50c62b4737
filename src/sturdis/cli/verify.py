"""`sturdis verify`: check that a running server meets BullMQ's requirements."""

import functools
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING

import click

from sturdis.cli.queues.options import ServerOptions, pass_server_options
from sturdis.cli.shared import output as cli_output
from sturdis.cli.shared import rerun
from sturdis.cli.shared.ignore import collect_ignore_rules, ignore_option, warn_about_unused_rules
from sturdis.cli.shared.options import (
    cluster_options,
    connection_options,
    dry_run_option,
    json_option,
    spec_option,
    verbose_option,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import OK, OutputError, SturdisError, UsageError

if TYPE_CHECKING:
    from sturdis.health.verify.report import ServerReport
    from sturdis.health.verify.restart import RestartPlan


@click.command(cls=TargetCommand)
@spec_option("the local server's config; with --context, ./sturdis.yaml")
@click.option(
    "--metrics",
    "metrics_url",
    metavar="URL",
    help="Also check this metrics endpoint (default: the local server's endpoint).",
)
@click.option("--read-only", is_flag=True, help="Skip the checks that write temporary keys.")
@click.option("--write", is_flag=True, help="Also run the checks that write temporary keys.")
@click.option(
    "--restart",
    is_flag=True,
    help="Restart the server, or delete its pod, and check that the data survives.",
)
@yes_option
@dry_run_option
@click.option("--junit", metavar="FILE", help="Also write the report to this file as JUnit XML.")
@ignore_option
@cluster_options
@connection_options
@pass_server_options
@verbose_option
@json_option
@click.pass_obj
def command(
    output: Output,
    metrics_url: str | None,
    read_only: bool,
    write: bool,
    restart: bool,
    yes: bool,
    dry_run: bool,
    junit: str | None,
    verbose: bool,
    target: str | None,
    server_options: ServerOptions,
    ignore: tuple[str, ...] = (),
) -> int:
    """Check whether a Redis server can lose jobs.

    Compares the running server with what BullMQ needs. Three checks write temporary keys
    (sturdis:verify:*) and delete them again. They run by default on the local server and with
    --context. On other servers, pass --write.

    The exit code is 0 if no check fails, 1 if one fails, and 3 if a result is unknown.
    """
    from sturdis.health.verify import run

    _reject_conflicting_options(read_only=read_only, write=write)
    try:
        spec = server_options.spec
        report = run.verify(
            server_options.resolve_target(output, target, "verify"),
            spec=spec,
            metrics_url=metrics_url,
            read_only=read_only,
            write=write,
            dry_run=dry_run,
            confirm=functools.partial(_confirm_restart, output, yes, dry_run) if restart else None,
            announce=functools.partial(_announce_server, output, asks=restart),
            ignore=collect_ignore_rules(output, ignore, spec),
        )
    except _DryRunError:
        return OK
    except SturdisError as error:
        _write_junit_error(output, junit, error)
        raise
    if report.environment_notice:
        output.info(report.environment_notice)
    parts = (part for finding in report.findings for part in (finding, *finding.parts))
    warn_about_unused_rules(output, ignore, ((part.ids, part.queue, part.prefix) for part in parts))
    _print_report(output, report, junit, verbose=verbose, dry_run=dry_run)
    return report.exit_status


def _reject_conflicting_options(*, read_only: bool, write: bool) -> None:
    """Reject `--read-only` combined with `--write`.

    Raises:
        UsageError: `usage`.
    """
    if read_only and write:
        raise UsageError(
            "usage",
            "--read-only cannot be combined with --write",
            why="--read-only skips the checks that --write enables",
            do="remove one of the two options",
        )


def _print_report(
    output: Output, report: "ServerReport", junit: str | None, *, verbose: bool, dry_run: bool
) -> None:
    if output.json:
        output.print_json(asdict(_report_to_json(report, dry_run=dry_run)))
    else:
        from sturdis.cli import verify_screen

        output.text(verify_screen.render(report, verbose=verbose))
    if junit is not None:
        from sturdis.access.local import files
        from sturdis.cli.shared import junit as junit_xml

        files.write_atomically(junit, junit_xml.render_report(report))


def _write_junit_error(output: Output, junit: str | None, error: SturdisError) -> None:
    if junit is None:
        return
    from sturdis.access.local import files
    from sturdis.cli.shared import junit as junit_xml

    try:
        files.write_atomically(junit, junit_xml.render_error(error))
    except OutputError as write_error:
        output.warning(f"{write_error.what}: {write_error.why}")


def _announce_server(output: Output, server: str, *, asks: bool) -> None:
    """Print the server about to be changed. In JSON mode, do so only before a prompt."""
    if asks or not output.json:
        output.info(f"Server: {server}")


class _DryRunError(Exception):
    """Raised to stop `--restart --dry-run` after the plan is shown."""


def _confirm_restart(output: Output, yes: bool, dry_run: bool, plan: "RestartPlan") -> None:
    """Show the restart plan and ask the user to confirm it.

    Raises:
        UsageError: `usage.not_agreed` if the user does not confirm.
        _DryRunError: This is a dry run.
    """
    if dry_run:
        output.print_result(
            asdict(_VerifyJson(plan.target, dry_run=True, plan=str(plan))), str(plan)
        )
        raise _DryRunError
    output.text(str(plan), err=True)
    decline_message = "the server was not restarted"
    advice = f"to restart it without being asked, run:\n  {rerun.suggest_rerun('--yes')}"
    cli_output.confirm("Restart it?", yes=yes, refused=decline_message, do=advice)


@dataclass(frozen=True)
class _VerifyJson:
    """The JSON result. `--restart --dry-run` has a plan, and no verdict."""

    target: str
    origin: str | None = None
    verdict: str | None = None
    coverage: Mapping[str, object] | None = None
    nodes: Sequence[object] = ()
    checks: Sequence[object] = ()
    dry_run: bool = False
    plan: str | None = None


def _report_to_json(report: "ServerReport", *, dry_run: bool) -> _VerifyJson:
    return _VerifyJson(
        target=report.target,
        origin=report.origin,
        verdict=report.verdict.value,
        coverage=report.coverage.to_dict(),
        nodes=[{"target": node.target, "verdict": node.verdict.value} for node in report.nodes],
        checks=[
            {
                "id": finding.check,
                "promise": finding.promise,
                "seen": finding.seen,
                "verdict": finding.verdict.value,
                "why": finding.why,
                "do": finding.do,
                "title": finding.title,
                **finding.explanation.to_dict(),
                "accepted": finding.accepted,
                "queues": [
                    {
                        "prefix": part.prefix,
                        "queue": part.queue,
                        "db": part.db,
                        "accepted": part.accepted,
                    }
                    for part in finding.parts
                ],
            }
            for finding in report.findings
        ],
        dry_run=dry_run,
    )
