"""Describes which job fields use a queue's memory, and whether the figures are from a sample."""

from sturdis.health.doctor.facts import QueueSamples
from sturdis.model.bullmq.job_sizes import FieldSize, JobSizes
from sturdis.text.units import human_bytes, make_printable


def get_largest_field(queue: QueueSamples) -> FieldSize | None:
    """Return the largest field that either of the queue's measurements found."""
    fields = queue.largest, queue.sizes.largest if queue.sizes else None
    return max((FieldSize(*field) for field in fields if field), default=None)


def describe_largest_field(queue: QueueSamples, largest: FieldSize) -> str:
    """Describe a queue's largest field and its job."""
    if queue.sizes:
        scope = _format_sample(queue.sizes)
    else:
        scope = "" if sum(queue.after.counts.values()) == 1 else " in a sample of a few jobs"
    return (
        f"the largest field{scope} is {largest.field} of job {make_printable(largest.job)} "
        f"({human_bytes(largest.size)})"
    )


def describe_field_share(sizes: JobSizes) -> str:
    """Describe the field that takes the most bytes over all measured jobs."""
    field, size = max(sizes.bytes_by_field.items(), key=lambda item: item[1])
    share = size / sum(sizes.bytes_by_field.values())
    return (
        f"the {field} field holds {share:.0%} of the job contents ({human_bytes(size)})"
        f"{_format_sample(sizes)}"
    )


def _format_sample(sizes: JobSizes) -> str:
    if not sizes.is_sample:
        return ""
    return f" in a sample of {sizes.measured_jobs:,} of {sizes.total_jobs:,} jobs"
