"""Reports the actions of `archive run --auto-restore` as events."""

from collections.abc import Iterator, Sequence

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice
from sturdis.model.auto_restore import AutoRestore
from sturdis.model.commands import Commands
from sturdis.model.report import Severity
from sturdis.text.units import capitalize

RESTORED_ID = "jobs.restored"

NOT_RESTORED_ID = "jobs.not_restored"

MAX_AGE_SECONDS = 3600
"""Older records are skipped, so that a new watcher does not report old restores."""


def iter_unsent_notices(
    records: Sequence[AutoRestore], sent: Sequence[Notice], at: float, commands: Commands
) -> Iterator[Notice]:
    """Yield a notice for each recent restore or skipped restore not yet reported."""
    sent_times = {
        notice.finding.since
        for notice in sent
        if notice.finding.id in (RESTORED_ID, NOT_RESTORED_ID)
    }
    for record in records:
        since = record.time_ms / 1000
        if record.state != "started" and since not in sent_times and at - since <= MAX_AGE_SECONDS:
            yield Notice("event", at, _build_finding(record, commands))


def _build_finding(record: AutoRestore, commands: Commands) -> Diagnosis:
    evidence = f"the backup process {record.summary}"
    since = record.time_ms / 1000
    if record.may_have_run:
        evidence = " ".join((f"{capitalize(evidence)}.", *record.details))
    if record.needs_manual_action:
        return Diagnosis(
            id=NOT_RESTORED_ID,
            severity=Severity.CRITICAL,
            what="lost jobs were not restored automatically",
            seen=evidence,
            why="The backup still has the jobs.",
            do="check the reason, then restore them with the command that `archive status` shows",
            since=since,
        )
    return Diagnosis(
        id=RESTORED_ID,
        severity=Severity.SERIOUS,
        what="lost jobs were restored automatically",
        seen=" ".join((f"{capitalize(evidence)}.", *record.details)),
        why=f"Jobs that were added in the last second before the {record.cause} may be missing.",
        do="no restore is needed. To see why the server lost the jobs, run:\n"
        f"  {commands.sturdis('verify')}",
        since=since,
    )
