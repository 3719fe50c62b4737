"""What the rules know about one queue in one round, and what they note beside their findings."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import Client, QueueSamples
from sturdis.health.watch.activity import QueueActivity
from sturdis.health.watch.stats.tally import Record
from sturdis.health.watch.stats.traffic_baseline import late_seconds
from sturdis.model.commands import Commands

MAX_NAMES_SHOWN = 3


@dataclass
class QueueContext:
    """The rules' input for one queue. They update `record`, and add to the last three fields."""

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

    @property
    def late_seconds(self) -> float:
        """The wait from which a job counts as late."""
        return late_seconds(self.every)
