"""Rigs for tests: servers of a drill's own, each in a folder with a journal."""

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping
from pathlib import Path
from random import Random

from sturdis.drill.fault_options import Fault
from sturdis.drill.faults import FAULTS
from sturdis.drill.faults.rig_fault import LocalServerFault
from sturdis.drill.journal import Journal
from sturdis.drill.local.rig import RigConfig, ServerRig


@contextlib.contextmanager
def start_rig(folder: Path, plan: RigConfig) -> Iterator[ServerRig]:
    """Yield a running rig, and clean it up afterwards."""
    with Journal(folder) as journal, ServerRig(plan, folder / "rig", journal) as rig:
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
) -> Iterator[LocalServerFault]:
    """Yield a prepared fault on a running rig."""
    kind = FAULTS[type(options)]
    plan = kind.plan(options, RigConfig(server, guarded))
    plan = dataclasses.replace(plan, settings={**plan.settings, **(settings or {})})
    with Journal(folder) as journal, ServerRig(plan, folder / "rig", journal) as rig:
        rig.start()
        fault = kind(options, rig, Random(seed), folder)  # noqa: S311  not secret
        with contextlib.closing(fault):
            fault.prepare()
            yield fault


def figure(fault: LocalServerFault, name: str) -> float:
    """Return a fault's measurement, asserting that it was recorded."""
    seen = fault.figures()[name]
    assert seen is not None, name
    return seen
