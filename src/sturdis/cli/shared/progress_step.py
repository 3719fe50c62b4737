"""The state that the progress line displays."""

from typing import NamedTuple


class ProgressStep(NamedTuple):
    """The description and progress of the current operation."""

    text: str
    completed: float = 0
    total: float = 0
    """The total amount of work, or 0 if unknown."""
    unit: str = ""
    """The unit for `completed`: "bytes" or a plural such as "jobs". If empty, no rate is shown."""
