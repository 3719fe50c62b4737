"""Rigs for tests: servers of a drill's own, each in a folder with a journal."""

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random

from sturdis.drill.fault_options import Fault
from sturdis.drill.faults import FAULTS
from sturdis.drill.faults.rig_fault import RigFault
from sturdis.drill.journal import Journal
from sturdis.drill.local.rig import Rig, RigPlan


@contextlib.contextmanager
def rigged(folder: Path, plan: RigPlan) -> Iterator[Rig]:
    """Give a rig that serves, and whose journal has nothing left at the end."""
    with Journal(folder) as journal, Rig(plan, folder / "rig", journal) as rig:
        rig.start()
        yield rig


@contextlib.contextmanager
def faulty(
    folder: Path,
    options: Fault,
    server: str,
    *,
    seed: int = 1,
    guarded: bool = True,
    settings: Mapping[str, str] | None = None,
) -> Iterator[RigFault]:
    """Give a fault that is prepared, of a rig that serves."""
    kind = FAULTS[type(options)]
    plan = kind.plan(options, RigPlan(server, guarded))
    plan = dataclasses.replace(plan, settings={**plan.settings, **(settings or {})})
    with Journal(folder) as journal, Rig(plan, folder / "rig", journal) as rig:
        rig.start()
        fault = kind(options, rig, Random(seed), folder)  # noqa: S311  not secret
        with contextlib.closing(fault):
            fault.prepare()
            yield fault


def figure(fault: RigFault, name: str) -> float:
    """Give a figure that was seen."""
    seen = fault.figures()[name]
    assert seen is not None, name
    return seen
