"""Findings as they are stored: whoever reads them may start Sturdis in another way."""

from typing import TypeVar

from msgspec.structs import replace

from sturdis.doctor.diagnosis import Diagnosis
from sturdis.invocation import PLAIN_NAME, sturdis
from sturdis.watch.notices import Notice
from sturdis.watch.tracking import Tracked

_Holder = TypeVar("_Holder", Notice, Tracked)

PLACEHOLDER = "\0sturdis "
"""Stands for what starts Sturdis. No command holds a NUL."""


def stored(holder: _Holder) -> _Holder:
    """Return it with the placeholder for this process's `npx sturdis`.

    The plain name stays, and so does all of a finding whose queue or evidence holds the same words:
    a name that was taken for a command would come back as another name.
    """
    found, typed = holder.finding, f"{sturdis()} "
    if sturdis() == PLAIN_NAME or typed in f"{found.prefix}:{found.queue} {found.seen} ":
        return holder
    return replace(holder, finding=_replaced(found, typed, PLACEHOLDER))


def loaded(holder: _Holder) -> _Holder:
    """Return what was stored, with advice that runs as this process was started."""
    return replace(holder, finding=_replaced(holder.finding, PLACEHOLDER, f"{sturdis()} "))


def _replaced(found: Diagnosis, old: str, new: str) -> Diagnosis:
    return replace(found, why=found.why.replace(old, new), do=found.do.replace(old, new))
