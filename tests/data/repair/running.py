"""Evaluate repair cases in parallel, generating the source data once per server.

Processes and not threads: a server that one thread starts would hold the locks of all the others.
"""

import multiprocessing
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

from sturdis.data.repair import run
from tests import tiers
from tests.data.repair import damage, source
from tests.data.repair.judge import Case, Outcome, evaluate_case
from tests.data.repair.source import SHAPES, Source

MAX_WORKERS = 4
"""Cases spend half of their time waiting for servers, and CI has two cores."""

Sources = Mapping[str, Source]
"""Maps each shape name to its source data."""


def repair_folder(data: Path, server: str) -> object:
    """Repair as `sturdis repair --yes --server` does."""
    return run.repair(data, server=server, agree=lambda _plan: True)


ALL_SHAPES = (*damage.DEFAULT_SHAPES, *damage.SPECIAL_SHAPES.values())


def generate_sources(server: str, seed: int, only: Collection[str] = ALL_SHAPES) -> Sources:
    """Generate a data directory for each shape, using Python if Node is unavailable."""
    shapes = {shape.name: shape for shape in SHAPES}
    if tiers.lacks("node"):
        shapes["node-2"] = shapes["node-2"].of("python")
    by_shape: dict[str, Source] = {}
    with tempfile.TemporaryDirectory(prefix="rep-", dir="/tmp") as folder:
        for name in only:
            if name in source.RECORDED:
                by_shape[name] = source.load_recording(server, name, Path(folder) / name)
            elif name == "redis-6":
                intact = by_shape.get("rdb-1") or source.write(
                    server, shapes["rdb-1"], seed, Path(folder) / name
                )
                by_shape[name] = source.convert_to_redis_6(intact)
            else:
                by_shape[name] = source.write(server, shapes[name], seed, Path(folder) / name)
    return by_shape


def cases(seed: int, numbers: range, kinds: Sequence[str] = damage.KINDS) -> list[Case]:
    """Return a case for each combination of number and damage kind."""
    return [Case(seed, kind, number) for number in numbers for kind in kinds]


def format_rerun_command(case: Case, server: str) -> str:
    """Return the command that reproduces a single case."""
    return f"python -m tests.data.repair.case {case} --server {server}"


def run_case(case: Case, by_shape: Sources) -> Outcome:
    """Evaluate a case in a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="rep-", dir="/tmp") as folder:
        return evaluate_case(case, by_shape[case.shape], Path(folder), repair_folder)


def run_cases(by_shape: Sources, judged: Sequence[Case]) -> Iterator[Outcome]:
    """Evaluate cases in a process pool."""
    spawn = multiprocessing.get_context("spawn")
    with ProcessPoolExecutor(
        MAX_WORKERS, spawn, initializer=_init_worker, initargs=(by_shape,)
    ) as pool:
        yield from pool.map(_run_in_worker, judged)


_WORKER_SOURCES: dict[str, Source] = {}


def _init_worker(by_shape: Sources) -> None:
    _WORKER_SOURCES.update(by_shape)


def _run_in_worker(case: Case) -> Outcome:
    return run_case(case, _WORKER_SOURCES)
