"""Load processes of both languages, and the ledger of what they did."""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.drill import ledger
from sturdis.drill.events import AddOutcomeUnknown, AddRejected, Event, JobState
from sturdis.drill.ledger import JobLedger
from sturdis.drill.load import final_scan, log
from sturdis.drill.load import process as load_process
from sturdis.drill.load.plan import LoadPlan
from sturdis.drill.load.process import LoadProcess
from sturdis.model.address import Address
from tests.support.servers import LOOPBACK, Server, wait_until
from tests.tiers import ROOT

MODULES = ROOT / "examples/bullmq"
QUEUES = ("one", "two")

PYTHON = pytest.param("python", id="python")
NODE = pytest.param("node", id="node", marks=pytest.mark.tier("node"))


SHORT_LOCKS = {"lock_duration": 2000, "stalled_interval": 1000, "most_stalls": 100}
"""A stalled job is taken up again within seconds, not after a minute."""

PACKAGES = Path(__file__).parents[2] / "examples/bullmq/node_modules"


def get_load_command(language: str) -> Sequence[str]:
    return (
        load_process.PYTHON_LOAD_COMMAND
        if language == "python"
        else load_process.build_node_command(MODULES)
    )


def plan(server: Server | Address, folder: Path, language: str, **rest: Any) -> LoadPlan:
    address = server if isinstance(server, Address) else Address(LOOPBACK, server.port)
    writer = rest.pop("writer", language)
    return LoadPlan(writer, str(folder), address, QUEUES, **rest)


@contextlib.contextmanager
def load(
    server: Server | Address, folder: Path, language: str, **rest: Any
) -> Iterator[LoadProcess]:
    """Run a load with this plan until the block ends."""
    with LoadProcess(get_load_command(language), plan(server, folder, language, **rest)) as process:
        yield process


def count_events(folder: Path, kind: type[Event]) -> int:
    return log.LogFollower(folder).count(kind)


def get_unacknowledged_adds(folder: Path) -> list[Event]:
    """Return the events for job adds that were rejected or got no reply."""
    return [
        event
        for event in log.read_events(folder)
        if isinstance(event, AddOutcomeUnknown | AddRejected)
    ]


def wait_for_events(folder: Path, kind: type[Event], count: int) -> None:
    follower = log.LogFollower(folder)
    wait_until(lambda: follower.count(kind) >= count, f"{count} {kind.__name__}")


def drain(address: Address) -> None:
    """Wait until the load has no pending jobs."""
    with RedisConnection(address) as conn:
        try:
            wait_until(
                lambda: final_scan.count_pending_jobs(conn, "bull", QUEUES) == 0,
                "the queues are empty",
            )
        except AssertionError as error:
            jobs = final_scan.scan_jobs(address, "bull", QUEUES).jobs
            left = [job for job in jobs if job.state is not JobState.COMPLETED]
            error.add_note(f"{len(left)} jobs are not completed. The first are: {left[:10]}")
            raise


def account(address: Address, folder: Path) -> JobLedger:
    """Account for all jobs, as they are now."""
    return ledger.build_ledger(
        log.read_events(folder), final_scan.scan_jobs(address, "bull", QUEUES)
    )
