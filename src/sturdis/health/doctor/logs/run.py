"""Reads logs and compares their errors with the server state, if a server is specified."""

import time
from collections.abc import Iterable, Sequence
from io import BufferedReader

from msgspec.structs import replace

from sturdis.access.connect.server import locate
from sturdis.errors import OUTAGE_CODES, AccessError, ClusterError, SturdisError, TargetError
from sturdis.health.doctor.conflicts import defer_conflicting_steps
from sturdis.health.doctor.diagnosis import Diagnoses, apply_ignore_rules, rank_diagnoses
from sturdis.health.doctor.logs import files, findings, job_links, merging, observe
from sturdis.health.doctor.logs.scan import LogScan, scan_logs
from sturdis.model import ignore as ignoring
from sturdis.model.address import TARGET_ENV_VAR
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.facts import Unavailable
from sturdis.model.spec import Spec
from sturdis.model.target import ORIGIN_COMMAND_LINE, ClusterRequest, ResolvedTarget, TargetRequest

NO_TARGET_ERROR_CODES = ("target.none", "target.ambiguous")


def examine_logs(
    logs: Iterable[tuple[str, BufferedReader]],
    title: str,
    target: TargetRequest | ClusterRequest | str | None = None,
    spec: Spec | None = None,
    *,
    store: str | None = None,
    ignore: Sequence[str] = (),
    expect: Sequence[str] = (),
    queues: Sequence[str] = (),
) -> Diagnoses:
    """Diagnose the logs, and also the server if one is available.

    Args:
        logs: The name and open file of each log. Files may be compressed or archived.
        title: The display name for the logs in the result.
        target: Same as in `doctor`. May be unreachable, as after a failed startup.
        spec: Same as in `doctor`.
        store: Same as in `doctor`. Requires a server.
        ignore: Same as in `doctor`.
        expect: Same as in `doctor`.
        queues: The names of the queues to examine on the server. Defaults to all.

    Raises:
        UsageError: `usage` if a log is unreadable, or an address or rule is invalid.
    """
    rules = ignoring.parse(ignore).with_rules(spec.ignore if spec else ())
    address = commands = None
    has_target = True
    if not isinstance(target, ClusterRequest):
        try:
            resolved_target = locate(target, reads_only=True)
            address = _get_explicit_address(resolved_target)
            commands = resolved_target.commands if address else None
        except TargetError as error:
            if error.code not in NO_TARGET_ERROR_CODES or store is not None:
                raise
            has_target = False
    scan = scan_logs((log for name, file in logs for log in files.unpack(file, name)), address)
    if not has_target:
        return apply_ignore_rules(
            _suggest_server_check(findings.diagnose_logs(title, scan, now=time.time())), rules
        )
    from sturdis.health.doctor.observe.routine import DoctorSession
    from sturdis.health.doctor.run import doctor

    session = DoctorSession(repeats=False, queue_names=queues)
    try:
        server_report = apply_ignore_rules(
            doctor(target, spec, store=store, expect=expect, routine=session), rules
        )
    except (TargetError, AccessError, ClusterError) as error:
        log_only_report = findings.diagnose_logs(
            title,
            scan,
            now=time.time(),
            commands=commands,
            is_unreachable=address is not None and error.code in OUTAGE_CODES,
        )
        return apply_ignore_rules(
            replace(
                log_only_report, unseen=(*log_only_report.unseen, _report_unchecked_server(error))
            ),
            rules,
        )
    is_explicit = address is not None or isinstance(target, ClusterRequest)
    server = observe.read_server_state(target, spec, server_report) if is_explicit else None
    log_report = findings.diagnose_logs(
        title,
        scan,
        server,
        time.time(),
        server_findings=server_report.found if is_explicit else (),
        commands=server_report.commands if is_explicit else None,
    )
    # Apply the rules before merging, so ignoring a server finding does not hide the log finding.
    log_report = apply_ignore_rules(log_report, rules)
    report = _combine_reports(log_report, server_report, scan, is_explicit=is_explicit)
    return defer_conflicting_steps(report) if is_explicit else report


def _get_explicit_address(resolved_target: ResolvedTarget) -> tuple[str, int] | None:
    """Return the host and port, or None if the user did not specify the server.

    An auto-detected server may be unrelated to the log.
    """
    is_explicit = resolved_target.origin in (ORIGIN_COMMAND_LINE, TARGET_ENV_VAR)
    return (
        (resolved_target.address.host.lower(), resolved_target.address.port)
        if is_explicit
        else None
    )


def _suggest_server_check(log_report: Diagnoses) -> Diagnoses:
    next_step = (
        "also check the server and its queues:\n"
        f"  {DEFAULT_COMMANDS.sturdis('doctor', 'ADDRESS', '--logs', 'FILE')}"
    )
    return replace(log_report, next_steps=(next_step,))


def _combine_reports(
    log_report: Diagnoses, server_report: Diagnoses, scan: LogScan, *, is_explicit: bool
) -> Diagnoses:
    if is_explicit:
        all_findings = merging.merge_findings(
            log_report.found,
            [*job_links.link_stuck_parents(scan, server_report)],
            job_links.locate_lock_errors(scan, server_report),
        )
        notes = []
    else:
        all_findings = rank_diagnoses((*server_report.found, *log_report.found))
        notes = [
            (
                "the log's errors were not compared with this server. If your application uses "
                "this server, pass its address on the command line"
            )
        ]
    return replace(
        server_report,
        target=f"{server_report.target}, and {log_report.target}",
        found=all_findings,
        accepted=(*log_report.accepted, *server_report.accepted),
        accepted_unseen=(*log_report.accepted_unseen, *server_report.accepted_unseen),
        unseen=(*log_report.unseen, *server_report.unseen),
        notes=(*log_report.notes, *notes, *server_report.notes),
        other_errors=log_report.other_errors,
        timeline=(*server_report.timeline, *log_report.timeline),
        has_logs=True,
    )


def _report_unchecked_server(error: SturdisError) -> Unavailable:
    return Unavailable(f"the server was not checked: {error.what}: {error.why}", ("server",))
