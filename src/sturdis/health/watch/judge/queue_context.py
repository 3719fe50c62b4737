"""What the rules know about one queue in one round, and what they note beside their findings."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import Client, QueueSamples
from sturdis.health.doctor.history import DAY
from sturdis.health.watch.activity import AffectedJobs, QueueActivity
from sturdis.health.watch.notices import FAILING
from sturdis.health.watch.stats.record import Record
from sturdis.health.watch.stats.traffic_baseline import late_seconds
from sturdis.model.commands import Commands
from sturdis.text.units import printable

MAX_NAMES_SHOWN = 3

ALL_JOBS = "its jobs"
"""The subject of an incident that no one name accounts for. It is stored, and never shown."""

LAPSE = 2 * DAY
"""After this time without a run, or at a level that stays, an incident is dropped."""


@dataclass
class QueueContext:
    """The rules' input for one queue. They update `record`, and add to the last four fields."""

    queue: QueueSamples
    record: Record
    activity: QueueActivity
    now: float
    every: float
    """Seconds between two rounds."""
    commands: Commands
    notified: Mapping[str, Diagnosis]
    """The queue's open findings that have been notified, by `notices.symptom_of`."""
    workers: Sequence[Client] | None
    """None if they are not visible."""
    is_server_stopped: bool
    unusual: list[Diagnosis] = field(default_factory=list)
    """What belongs into the digest."""
    certain: set[str] = field(default_factory=set)
    """The symptoms that need no second round to confirm them."""
    lapsed: set[str] = field(default_factory=set)
    """The symptoms that have lasted so long that they are taken to be intended."""
    affected: list[AffectedJobs] = field(default_factory=list)
    """The jobs that the current incidents made fail, including any that has just ended."""

    @property
    def late_seconds(self) -> float:
        """The wait from which a job counts as late."""
        return late_seconds(self.every)

    @property
    def lacks_workers(self) -> bool:
        """Whether jobs are waiting, and the workers that the queue should have are gone."""
        is_unserved = self.workers is not None and not self.workers
        return (
            is_unserved and self.queue.expected.workers == "always" and self.queue.after.waiting > 0
        )

    @property
    def has_queue_wide_alert(self) -> bool:
        """Whether an alert is open on failures of the whole queue."""
        notified = self.notified.get(FAILING)
        return notified is not None and ALL_JOBS in notified.subjects

    def subject_of(self, name: str) -> str:
        """Return how alerts identify a job name: by its scheduler, if it has one."""
        for schedule in reversed(self.record.schedules.values()):
            if schedule.job_name == name:
                return f"scheduler {schedule.title}"
        return f"job {printable(name)}"
