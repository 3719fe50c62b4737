"""Reasons a backup is out of date or not restorable, excluding data loss on the server."""

from typing import Literal

from msgspec import Struct

from sturdis.text.units import capitalize

FaultCode = Literal[
    "empty",  # nothing is stored yet
    "damaged",  # an object is corrupt or missing
    "other_server",  # the backup is of another server or database, or predates a restart
    "no_archiver",
    "behind",  # the backup lags behind the server by more than the expected delay
    "unproven",  # a test restore has failed, cannot run, or is overdue
    "no_reader",  # no server on this machine can load the archive
    "unknown",  # something could not be checked
]

UNREADABLE_FAULT_CODES: frozenset[FaultCode] = frozenset({"empty", "damaged"})
"""With these faults, the backup's list of losses may be incomplete."""


class BackupFault(Struct, frozen=True):
    """A reason why `archive status` fails."""

    code: FaultCode
    message: str
    fix: str = ""
    """The suggested fix, with each command on its own indented line."""

    def __str__(self) -> str:
        return f"{self.message}. {capitalize(self.fix)}" if self.fix else self.message
