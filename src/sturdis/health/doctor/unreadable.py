"""Diagnoses a server that cannot be inspected because it is down or has hit a limit."""

from sturdis.access.redis.histograms import NearlyFullError
from sturdis.errors import OUTAGE_CODES, TargetError
from sturdis.health.doctor.diagnosis import Diagnoses, Diagnosis, rank_diagnoses
from sturdis.health.doctor.rules.clients import client_errors
from sturdis.health.doctor.rules.redis.server import diagnose_check, diagnose_quota
from sturdis.health.verify.checks import CHECKS
from sturdis.health.verify.nearly_full import SKIPPED_LOW_MEMORY, check_info
from sturdis.model.facts import Unavailable, failed_search_coverage
from sturdis.model.target import ResolvedTarget


def diagnose_refusal(target: ResolvedTarget, error: TargetError) -> Diagnoses | None:
    """Diagnose an exhausted command quota or connection limit. Return None for other errors."""
    if error.code == "target.quota":
        problem = diagnose_quota(error.why)
        resource = "commands"
    elif client_errors.TOO_MANY_CLIENTS in error.server_text:
        problem = client_errors.diagnose_max_clients(error.why, target.commands)
        resource = "a connection"
    else:
        return None
    gap = Unavailable(f"nothing else could be checked without {resource}", ("connection",))
    return Diagnoses(
        str(target.address),
        (problem,),
        (gap,),
        coverage=failed_search_coverage(gap),
        commands=target.commands,
    )


def add_restore_advice(target: ResolvedTarget, error: TargetError, store: str) -> None:
    """Add the restore command to an outage's error, since the backup process may be down too."""
    from sturdis.data.archive.advice import BackupCommandBuilder, build_list_losses_command

    advice = BackupCommandBuilder.from_commands(store, target.commands, str(target.address))
    if error.code in OUTAGE_CODES and (command := build_list_losses_command(advice)):
        error.do = (
            f"{error.do}\nIf Redis comes back without its data, restore it from the backup. "
            f"This command shows a plan, and asks first:\n  {command}"
        )


def diagnose_info(target: ResolvedTarget, error: NearlyFullError) -> Diagnoses:
    """Diagnose a server from INFO alone, marking everything else as not checked."""
    report = check_info(target, error)
    checks_by_id = {check.id: check for check in CHECKS}
    problems: list[Diagnosis] = []
    for finding in report.findings:
        problems += diagnose_check(checks_by_id[finding.check], finding)
    return Diagnoses(
        target=report.target,
        found=rank_diagnoses(problems),
        unseen=(Unavailable(SKIPPED_LOW_MEMORY.reason, ("server",)),),
        coverage=report.coverage,
        commands=target.commands,
    )
