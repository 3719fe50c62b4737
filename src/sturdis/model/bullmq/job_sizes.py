"""The measured sizes of job fields."""

from collections.abc import Mapping
from typing import NamedTuple

from msgspec import Struct


class FieldSize(NamedTuple):
    """The size in bytes of one field of a job."""

    size: int
    field: str
    job: str


class JobSizes(Struct, frozen=True):
    """The field sizes of a queue's measured jobs."""

    largest: FieldSize
    bytes_by_field: Mapping[str, int]
    """Totals for the measured jobs. Logs are left out if MEMORY USAGE is refused."""
    measured_jobs: int
    total_jobs: int

    @property
    def is_sample(self) -> bool:
        """Whether some of the queue's jobs were not measured."""
        return self.measured_jobs < self.total_jobs
