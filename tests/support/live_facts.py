"""Facts of a healthy running server, to vary and pass to `doctor`'s rules."""

from typing import Any

from msgspec.structs import replace

from sturdis.health.doctor import run
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import (
    ClientConnection,
    DiskSample,
    QueueSample,
    QueueSamples,
    ServerActivity,
    ServerLoadSample,
)
from sturdis.health.doctor.history import HistoryEvent, RecentQueueHistory
from sturdis.health.doctor.rules.redis.server import InspectedServer
from sturdis.model.bullmq.queues import MemoryShare, Queue
from sturdis.model.bullmq.signature import signature_id
from sturdis.model.facts import SKIPPED_WRITE_CHECK, NotVisible
from sturdis.model.spec import Spec
from tests.support import healthy_facts as healthy
from tests.support.answers import require_nothing_hidden, require_true_first_line

MAILS = Queue("bull", "mails")
NAME = "bull:bWFpbHM="
ELSEWHERE = NotVisible("elsewhere")
HEALTHY_SAMPLE = QueueSample(
    MAILS,
    {"waiting": 3, "active": 1, "completed": 5},
    next_jobs=("7",),
    counter=9,
    highest=9,
    active=frozenset({"6"}),
)

IDLE = replace(HEALTHY_SAMPLE, active=frozenset())
MEMORY_SHARES = (
    MemoryShare("completed of bull:mails", MAILS, "completed", 90_000, 40 << 20, 1 << 20),
    MemoryShare("failed of bull:mails", MAILS, "failed", 900, 4 << 20, 0, children=2),
    MemoryShare("waiting of bull:mails", MAILS, "waiting", 90_000, 50 << 20),
    MemoryShare("events of bull:mails", MAILS, "events", 10_000, 54 << 20),
    MemoryShare("keys of no queue", None, "keys", 3, 30 << 20),
)


def client(name: str = "", **overrides: Any) -> ClientConnection:
    defaults: dict[str, Any] = {
        "address": "10.0.0.7:4000",
        "idle": 1,
        "command": "get",
        "flags": "N",
        "library": "",
        "pending": 0,
    }
    return ClientConnection(name=name, **(defaults | overrides))


WORKER = client(NAME, command="bzpopmin", flags="b", library="ioredis")


def disk_samples(syncing: int, count: int) -> list[DiskSample]:
    return [DiskSample(number / 10, None, 0, number < syncing) for number in range(count)]


def make_load(share: float, command: str = "evalsha") -> ServerLoadSample:
    """Return a sample in which one command kept the server busy for a share of the time."""
    before = {"used_cpu_user": "0", "used_cpu_sys": "0"}
    stats = f"calls=500,usec={share * 2e6:.0f}"
    return ServerLoadSample(
        2, before, before | {"used_cpu_user": str(2 * share), f"cmdstat_{command}": stats}
    )


def make_running_server(**live: Any) -> InspectedServer:
    info = dict(healthy.INFO)
    defaults: dict[str, Any] = {
        "seconds": 2.0,
        "before": info,
        "after": info,
        "disk_samples": disk_samples(1, 20),
    }
    facts = replace(
        healthy.HEALTHY,
        round_trip=SKIPPED_WRITE_CHECK,
        features=SKIPPED_WRITE_CHECK,
        job=SKIPPED_WRITE_CHECK,
    )
    return InspectedServer("x", facts, ServerActivity(**(defaults | live)), ELSEWHERE)


def get_diagnoses(seen: InspectedServer) -> list[Diagnosis]:
    result = run.diagnose_server(Spec(), seen)
    require_nothing_hidden(result)
    require_true_first_line(result)
    return list(result.found)


def get_diagnosis_ids(seen: InspectedServer) -> list[str]:
    return [diagnosis.id for diagnosis in get_diagnoses(seen)]


def get_only_diagnosis(seen: InspectedServer) -> Diagnosis:
    (diagnosis,) = get_diagnoses(seen)
    return diagnosis


def queue(
    before: QueueSample, after: QueueSample | None = None, **overrides: Any
) -> tuple[QueueSamples]:
    return (QueueSamples(before, after or before, **overrides),)


def make_info_change(**fields: str) -> dict[str, object]:
    return {"before": dict(healthy.INFO), "after": healthy.INFO | fields}


def get_notes(seen: InspectedServer) -> tuple[str, ...]:
    return tuple(run.diagnose_server(Spec(), seen).notes)


def diagnose_full_memory(**live: Any) -> Diagnosis:
    server = make_running_server(memory=MEMORY_SHARES, **live)
    info = healthy.INFO | {"used_memory": "640000000"}
    (diagnosis,) = get_diagnoses(replace(server, server=replace(server.server, info=info)))
    return diagnosis


def make_outcomes(failed, finished, age=1, error="Timeout"):
    """Return a history in which failures are spread evenly, from the first job to the last."""
    positions = {n * (finished - 1) // (failed - 1) for n in range(failed)}
    events = (
        HistoryEvent(age + n / 10, "failed", f"job-{n}", error, signature=signature_id(error))
        if n in positions
        else HistoryEvent(age + n / 10, "completed", f"job-{n}")
        for n in reversed(range(finished))
    )
    return RecentQueueHistory([*events])
