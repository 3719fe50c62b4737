"""Reports on the parts of `protect`: its backup process and its stored state."""

from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from sturdis.health.doctor.catalog import BACKUP_FAULT_TITLE
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.alerting.outages import DENIED_VARIANT
from sturdis.health.watch.alerting.tracking import TrackedFinding
from sturdis.health.watch.notices import Notice, is_problem
from sturdis.health.watch.rounds import UNREACHABLE_FINDING_ID, CheckRound
from sturdis.model.ignore import UNAVAILABLE_ID_PREFIX
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from sturdis.text.units import format_list, pluralize

UNREADABLE_BACKUP_ID = f"{UNAVAILABLE_ID_PREFIX}archive"

UNKNOWN_BACKUP_IDS = frozenset({UNREADABLE_BACKUP_ID, UNREACHABLE_FINDING_ID})

RECONNECT_SECONDS = 30
"""How long the backup process may take to catch up after either side has restarted."""

MAX_WARNINGS_SHOWN = 3


class ProcessFailure(Struct, frozen=True):
    """Why the backup process is not backing up."""

    code: str
    reason: str
    fix: str
    is_retrying: bool = False
    """Whether the process is still running."""


def explain_unreadable_backup(
    findings: Sequence[Diagnosis], status_command: str
) -> list[Diagnosis]:
    """Warn that the backup process is affected too, since it has the watcher's credentials."""
    purpose = "check the backup location, its credentials and its key. To test them, run"
    return [
        finding.revise(
            summary=f"{finding.explanation.summary}. New jobs are probably not being backed up",
            steps=make_step(purpose, status_command),
        )
        if finding.id == UNREADABLE_BACKUP_ID
        else finding
        for finding in findings
    ]


def explain_denied_login(finding: Diagnosis) -> Diagnosis:
    """Name the settings of `protect` in a login failure, and its effect on the backup."""
    if finding.id != UNREACHABLE_FINDING_ID or finding.variant != DENIED_VARIANT:
        return finding
    return finding.revise(
        summary=f"{finding.explanation.summary.rstrip('.')}. The backup process uses the same "
        "login, so new jobs are probably not being backed up",
        steps="check the user and password in REDIS_URL, REDIS_PASSWORD or STURDIS_PASSWORD_FILE",
    )


def add_process_failure(findings: Sequence[Diagnosis], failure: ProcessFailure) -> list[Diagnosis]:
    """Explain a backup that is not current with the error of its process."""
    if any(finding.id in UNKNOWN_BACKUP_IDS for finding in findings):
        return list(findings)
    if failure.is_retrying:
        cause = f"The backup process reports: {failure.reason}"
        return [
            finding.revise(summary=f"{finding.explanation.summary}. {cause}")
            if finding.faults
            else finding
            for finding in findings
        ]
    faults = tuple(fault for finding in findings for fault in finding.faults)
    if failure.code == "archive.other_writer" and not faults:
        return list(findings)  # another instance keeps the backup current
    finding = Diagnosis.create(
        id="archive",
        severity=Severity.SERIOUS,
        title=BACKUP_FAULT_TITLE,
        summary=f"the backup process failed, and is being restarted: {failure.reason}",
        impact="Jobs that are added now are not backed up.",
        steps=failure.fix,
    )
    others = (other for other in findings if not other.faults)
    return [*others, replace(finding, faults=faults or ("no_archiver",))]


def diagnose_refusal(refusal: ProcessFailure) -> Diagnosis:
    """Return the finding for a deployment that may not use its backup location."""
    return Diagnosis.create(
        id="archive",
        severity=Severity.SERIOUS,
        title="this deployment is not backed up",
        summary=refusal.reason,
        impact="Nothing is backed up, restored or pruned from here.",
        steps=refusal.fix,
    )


def postpone_backup_faults(
    tracked: Mapping[str, TrackedFinding], since: float, now: float
) -> dict[str, TrackedFinding]:
    """Keep a new backup fault unconfirmed until it has lasted for `RECONNECT_SECONDS`.

    Otherwise the first checks of two deployments would confirm each other.
    """
    if now - since >= RECONNECT_SECONDS:
        return dict(tracked)
    return {
        key: replace(entry, consecutive_rounds=0)
        if entry.finding.faults and not entry.notified_urgency
        else entry
        for key, entry in tracked.items()
    }


def is_backup_healthy(tracked: Iterable[TrackedFinding]) -> bool:
    """Return whether the last check found the backup current, and no open data loss."""
    detected = {entry.finding.id for entry in tracked if entry.consecutive_rounds}
    return not detected & {"archive", *UNKNOWN_BACKUP_IDS}


def diagnose_unsaved_state(reason: str) -> Diagnosis:
    """Return the finding for a state that does not reach its backup location."""
    return Diagnosis.create(
        id="watch.state",
        severity=Severity.SERIOUS,
        title="the alert state is not being saved",
        summary=reason,
        impact="Alerts continue, but may be sent again after a redeployment.",
        steps="check that the location is writable. If it belongs to another server, "
        "use a new prefix",
    )


def build_ready_notice(
    round_: CheckRound, tracked: Iterable[TrackedFinding], backup_settings: str
) -> Notice:
    """Return the one message that confirms a new setup."""
    test = round_.diagnoses.backup.restore_test if round_.diagnoses.backup else None
    scope = f", but {test.scope_note}" if test and test.left_out else ""
    sentences = [f"the first restore test passed{scope}", backup_settings]
    findings = [entry.finding for entry in tracked if entry.is_open]
    groups = {
        "Open problems": [finding for finding in findings if is_problem(finding)],
        "Configuration warnings": [finding for finding in findings if not is_problem(finding)],
    }
    for label, group in groups.items():
        if titles := [*dict.fromkeys(finding.title for finding in group)]:
            sentences.append(f"{label}: {format_list(titles, MAX_WARNINGS_SHOWN)}")
    queues = f" for {pluralize(len(round_.queues), 'queue')}"
    finding = Diagnosis.create(
        id="protect.ready",
        severity=Severity.MINOR,
        title="Backup and alerts are running"
        + (queues if round_.queues else ", but no queues were found"),
        summary=". ".join(sentences),
    )
    return Notice("ready", round_.at, finding)
