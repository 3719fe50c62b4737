"""Per-queue input and output state for the alert rules during one check."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ClientConnection, QueueSamples
from sturdis.health.doctor.history import DAY
from sturdis.health.watch.activity import AffectedJobs, QueueActivity
from sturdis.health.watch.notices import FAILING_SYMPTOM
from sturdis.health.watch.stats.record import QueueStatsRecord
from sturdis.health.watch.stats.traffic_baseline import get_late_threshold
from sturdis.model.bullmq import n8n
from sturdis.model.commands import Commands
from sturdis.text.units import make_printable

MAX_NAMES_SHOWN = 3

WHOLE_QUEUE_SUBJECT = "its jobs"
"""The subject of an incident that is not specific to one job name. Stored, but never displayed."""

INCIDENT_EXPIRY_SECONDS = 2 * DAY
"""An incident expires after this long with no job runs, or at a persistently raised level."""


@dataclass
class QueueContext:
    """Alert rule state for one queue. Rules update `record` and add to the last four fields."""

    queue: QueueSamples
    record: QueueStatsRecord
    activity: QueueActivity
    now: float
    every: float
    """The check interval in seconds."""
    commands: Commands
    notified: Mapping[str, Diagnosis]
    """The queue's open findings that have already been sent, keyed by `notices.get_symptom`."""
    workers: Sequence[ClientConnection] | None
    """The connected workers, or None if they cannot be listed."""
    is_server_stopped: bool
    unusual: list[Diagnosis] = field(default_factory=list)
    """Findings to include in the daily digest."""
    certain: set[str] = field(default_factory=set)
    """Symptoms that can be reported without confirmation by a second check."""
    lapsed: set[str] = field(default_factory=set)
    """Symptoms that have lasted long enough to be considered intentional."""
    affected: list[AffectedJobs] = field(default_factory=list)
    """The jobs affected by current incidents, including incidents that have just ended."""

    @property
    def late_seconds(self) -> float:
        """How long a job can wait before it counts as late."""
        return get_late_threshold(self.every)

    @property
    def lacks_workers(self) -> bool:
        """Whether jobs are waiting and the queue's required workers are not connected."""
        is_unserved = self.workers is not None and not self.workers
        return (
            is_unserved and self.queue.expected.workers == "always" and self.queue.after.waiting > 0
        )

    @property
    def has_queue_wide_alert(self) -> bool:
        """Whether a queue-wide failure alert is open."""
        notified = self.notified.get(FAILING_SYMPTOM)
        return notified is not None and WHOLE_QUEUE_SUBJECT in notified.subjects

    def get_job_label(self, name: str) -> str:
        """Return the label for a job name in alerts, using its scheduler if it has one."""
        for schedule in reversed(self.record.schedules.values()):
            if schedule.job_name == name:
                return f"scheduler {schedule.title}"
        return make_printable(name if n8n.is_workflow_name(name) else f"job {name}")
