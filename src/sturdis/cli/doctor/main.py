"""`sturdis doctor`: diagnose problems and suggest fixes."""

from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from sturdis.cli.doctor import copies as doctor_copies
from sturdis.cli.doctor import kubernetes as doctor_kubernetes
from sturdis.cli.doctor import logs as doctor_logs
from sturdis.cli.doctor import server_fixes
from sturdis.cli.shared import backup_env
from sturdis.cli.shared.expect import collect_queue_rules, expect_option, warn_about_typos
from sturdis.cli.shared.ignore import collect_ignore_rules, ignore_option, warn_about_unused_rules
from sturdis.cli.shared.live import spinner
from sturdis.cli.shared.options import (
    ClusterOptions,
    ConnectionOptions,
    cluster_options,
    connection_options,
    dry_run_option,
    json_option,
    key_option,
    load_explicit_spec,
    make_command_builder,
    spec_option,
    yes_option,
)
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.targets import TargetCommand
from sturdis.errors import UsageError
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    from sturdis.model.spec import Spec
    from sturdis.model.target import ClusterRequest, TargetRequest


@click.command(cls=TargetCommand)
@spec_option("the local server's config")
@click.option(
    "--logs",
    metavar="FILE",
    multiple=True,
    help="Also explain the errors in this log file, or - for stdin. Can be repeated.",
)
@click.option(
    "--queue",
    "queues",
    metavar="NAME",
    multiple=True,
    help="Check only this queue and the server, more thoroughly. Can be repeated.",
)
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Check the files in this data directory instead of a running server.",
)
@click.option(
    "--archive",
    metavar="STORE",
    help="Also check that this backup is current, and look for lost jobs (default: "
    "$STURDIS_BACKUP, unless you pass another server).",
)
@key_option
@ignore_option
@expect_option
@click.option(
    "--now", is_flag=True, help="Base the exit code only on problems that are happening now."
)
@click.option(
    "--html",
    metavar="FILE",
    help="Also save the result as an HTML page, for example to attach to a ticket.",
)
@click.option(
    "--append-only", is_flag=True, help="Enable the append-only file on the running server."
)
@click.option(
    "--heal",
    is_flag=True,
    help="Clear the MISCONF error after a failed fsync, so that writes work again.",
)
@click.option(
    "--free-memory", is_flag=True, help="If memory is full, delete completed jobs and old events."
)
@click.option(
    "--copies",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    metavar="DIR",
    help="Delete data saved during a failover, if the master has all of it.",
)
@cluster_options
@click.option(
    "--node-is-off", metavar="NODE", help="Move the Redis pod off a node that is powered off."
)
@click.option(
    "--node-returned", metavar="NODE", help="Allow pods on a node again after it is back online."
)
@click.option(
    "--promote", metavar="POD", help="Make this pod the master when Sentinel cannot elect one."
)
@yes_option
@dry_run_option
@connection_options
@click.option(
    "-v",
    "--verbose",
    is_flag=True,
    help="Explain every finding and note in full, and show the timeline and the passed checks.",
)
@json_option
@click.pass_obj
def command(
    output: Output,
    spec_file: Path | None,
    environment: str | None,
    data: Path | None,
    append_only: bool,
    heal: bool,
    free_memory: bool,
    where: ClusterOptions,
    node_is_off: str | None,
    node_returned: str | None,
    yes: bool,
    verbose: bool,
    target: str | None,
    reach: ConnectionOptions,
    promote: str | None = None,
    *,
    dry_run: bool = False,
    archive: str | None = None,
    copies: Path | None = None,
    ignore: tuple[str, ...] = (),
    logs: tuple[str, ...] = (),
    html: str | None = None,
    expect: tuple[str, ...] = (),
    now: bool = False,
    queues: tuple[str, ...] = (),
) -> int:
    """Find out why jobs are stuck, failing or missing.

    Reports whether jobs are being processed, and explains each problem with its fix. It only
    reads, unless you pass one of the options that change data.

    The exit code is 0 if there are no problems, 1 if there are, and 3 if that is unknown.
    """
    nodes = (node_is_off, node_returned)
    options = DoctorOptions(*nodes, data, append_only, heal, free_memory, promote, copies, logs)
    options.reject_conflicts(html=html is not None, target=target)
    if queues:
        options.validate_queue_filter(html=html is not None)
    spec = load_explicit_spec(spec_file, environment)
    commands = make_command_builder(spec_file, environment)
    if archive is None and data is None and where.context is None:
        archive = backup_env.find_backup_of(target)
        reach = replace(reach, prefers_env=archive is not None)
    request = (
        _make_placeholder_target()
        if data
        else reach.build_request(output, target, where, "doctor", typed=commands)
    )
    if node_is_off is not None:
        return doctor_kubernetes.mark_node_off(
            output, request, spec, node_is_off, yes=yes, dry_run=dry_run
        )
    if node_returned is not None:
        return doctor_kubernetes.mark_node_online(
            output, request, spec, node_returned, dry_run=dry_run
        )
    if promote is not None:
        return doctor_kubernetes.promote(output, request, spec, promote, dry_run=dry_run)
    if copies is not None:
        return doctor_copies.compare(output, request, spec, copies, yes=yes, dry_run=dry_run)
    if append_only or heal or free_memory:
        return _run_fix(output, request, spec, options, yes=yes, dry_run=dry_run)
    examine = partial(_run_diagnosis, output, request, spec, options.folder(target, where), archive)
    rules = collect_queue_rules(expect, spec)
    return examine(ignore, rules, queues=queues, logs=logs, html=html, verbose=verbose, now=now)


def _run_fix(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    options: "DoctorOptions",
    *,
    yes: bool,
    dry_run: bool,
) -> int:
    fix = server_fixes.enable_aof if options.switches else server_fixes.free_memory
    return (server_fixes.repair_aof if options.heal else fix)(
        output, request, spec, yes=yes, dry_run=dry_run
    )


def _run_diagnosis(
    output: Output,
    request: "TargetRequest | ClusterRequest",
    spec: "Spec | None",
    data: Path | None,
    archive: str | None,
    ignore: tuple[str, ...],
    expect: tuple[str, ...],
    *,
    queues: tuple[str, ...],
    logs: tuple[str, ...],
    html: str | None,
    verbose: bool,
    now: bool,
) -> int:
    from sturdis.access.local import files
    from sturdis.cli.doctor import diagnoses
    from sturdis.health.doctor import run, selection
    from sturdis.health.doctor.observe.routine import DoctorSession

    if logs:
        result = doctor_logs.diagnose(
            output,
            request,
            spec,
            paths=logs,
            store=archive,
            ignore=ignore,
            expect=expect,
            queues=queues,
        )
    else:
        rules = collect_ignore_rules(output, ignore, spec)
        examine = partial(
            run.doctor, request, spec, data=data, store=archive, ignore=rules, expect=expect
        )
        with spinner("Checking (this takes a few seconds)"):
            if html is None:
                result = examine(routine=DoctorSession(repeats=False, queue_names=queues))
            else:
                from sturdis.health.watch.page import snapshot

                result, page = snapshot.build_html_report(
                    examine, None if data else request, spec, archive
                )
    warn_about_unused_rules(output, ignore, diagnoses.iter_ignore_subjects(result))
    warn_about_typos(output, expect, result)
    if queues:
        result = selection.filter_by_queues(result, queues)
    status = diagnoses.print_result(output, result, verbose=verbose, now=now)
    if html is not None:  # last, so that a write error does not hide the result
        files.write_atomically(html, page)
        output.info(f"Saved the report to {html}")
    return status


@dataclass(frozen=True)
class DoctorOptions:
    """Mutually exclusive options that select a task other than diagnosing a server."""

    node_is_off: str | None
    node_returned: str | None
    data: Path | None
    switches: bool
    heal: bool
    frees: bool
    promote: str | None = None
    copies: Path | None = None
    logs: tuple[str, ...] = ()

    def _get_passed_options(self, *, html: bool) -> list[str]:
        """Return the names of the options that were passed."""
        flags = {
            "--node-is-off": self.node_is_off is not None,
            "--node-returned": self.node_returned is not None,
            "--promote": self.promote is not None,
            "--append-only": self.switches,
            "--heal": self.heal,
            "--free-memory": self.frees,
            "--copies": self.copies is not None,
            "--data": self.data is not None,
            "--logs": bool(self.logs),
            "--html": html and self.data is None,
        }
        return [option for option, is_given in flags.items() if is_given]

    def reject_conflicts(self, *, html: bool = False, target: str | None = None) -> None:
        """Reject mutually exclusive options.

        Raises:
            UsageError: `usage`.
        """
        if self.logs:
            doctor_logs.reject_file_as_target(target)
        passed_options = self._get_passed_options(html=html)
        if len(passed_options) > 1:
            raise UsageError(
                "usage",
                f"{passed_options[0]} cannot be combined with {passed_options[1]}",
                why="each of these options runs a different task",
                do="run the command once for each option",
            )

    def validate_queue_filter(self, *, html: bool) -> None:
        """Reject `--queue` when combined with an option that applies to the whole server.

        Raises:
            UsageError: `usage`.
        """
        if passed_options := [
            option for option in self._get_passed_options(html=html) if option != "--logs"
        ]:
            raise UsageError(
                "usage",
                f"--queue cannot be combined with {passed_options[0]}",
                why=f"{passed_options[0]} covers the whole server, "
                "and --queue only limits the diagnosis",
                do="remove --queue",
            )

    def folder(self, target: str | None, where: ClusterOptions) -> Path | None:
        """Return the data directory to check, or None if `--data` was not passed.

        Raises:
            UsageError: `usage`: a server was also specified, or the directory does not exist.
        """
        if self.data is None:
            return None
        if target is not None or where.context is not None:
            raise UsageError(
                "usage",
                "both a data directory and a server were given",
                why="--data checks files instead of a running server",
                do="remove either --data or the server",
            )
        if not self.data.is_dir():
            raise UsageError(
                "usage",
                f"the directory {self.data} does not exist",
                why="--data expects a Redis data directory, which contains appendonlydir/",
                do="pass the path of the data directory:\n"
                f"  {DEFAULT_COMMANDS.sturdis('doctor', '--data', 'DIR')}",
            )
        return self.data


def _make_placeholder_target() -> "TargetRequest":
    """Return a placeholder target for `--data`, which connects to no server."""
    from sturdis.model.target import TargetRequest

    return TargetRequest()
