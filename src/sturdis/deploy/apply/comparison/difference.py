"""The result types of a comparison."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Difference:
    """Something that would change, or that would keep the new pod from starting."""

    id: str
    """The name to list in `takeover.accept`, such as `setting/appendfsync`."""
    description: str
    is_blocking: bool = True
    """Whether it is refused unless accepted. Only changes that are known to be safe are not."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """The config values that avoid the difference, by dotted key."""
    advice: str = ""
    """What to do if config values cannot avoid it."""
    is_accepted: bool = False
    can_accept: bool = True
    """False if it puts the data at risk, so that `takeover.accept` does not apply."""

    def __str__(self) -> str:
        return f"{self.id}{' (accepted)' if self.is_accepted else ''}: {self.description}"


@dataclass(frozen=True)
class Unchecked:
    """Something that could not be compared."""

    subject: str
    reason: str

    def __str__(self) -> str:
        return f"could not check {self.subject}: {self.reason}"


Outcome = Difference | Unchecked


@dataclass(frozen=True)
class Comparison:
    """All differences that are not known to be harmless."""

    differences: Sequence[Difference] = ()
    unchecked: Sequence[str] = ()

    @property
    def blocking(self) -> list[Difference]:
        """The differences that prevent the change."""
        return [item for item in self.differences if item.is_blocking and not item.is_accepted]
