"""The BullMQ and Bull features that can overload a server, and how to avoid their cost."""

from collections.abc import Sequence
from typing import NamedTuple


class ExpensiveFeature(NamedTuple):
    """A BullMQ or Bull feature and the expensive Redis commands it runs."""

    commands: tuple[str, ...]
    states: tuple[str, ...]
    """Job states whose job counts determine the cost."""
    why: str
    do: str
    """The code change that avoids the cost."""


EXPENSIVE_FEATURES: Sequence[ExpensiveFeature] = (
    ExpensiveFeature(
        ("linsert", "lindex"),
        ("waiting", "paused"),
        "Bull and BullMQ 1 to 3 scan the waiting list to insert a job with a priority.",
        "add jobs without a priority, or upgrade to BullMQ 4 or later, which keeps prioritized "
        "jobs in a sorted set",
    ),
    ExpensiveFeature(
        ("lrem",),
        ("waiting", "paused", "active"),
        "job.remove() and job.changePriority() search the waiting list on every call.",
        "have the processor skip unwanted jobs instead of removing them, and reduce the backlog",
    ),
    ExpensiveFeature(
        ("lpos", "lrange"),
        ("waiting", "paused", "active"),
        "job.getState(), getJobs() and clean() read the waiting list. Dashboards often call them.",
        "pass a start and end index to getJobs(), and listen for events instead of polling "
        "getState()",
    ),
    ExpensiveFeature(
        ("zrange", "zrevrange", "zrangebyscore", "hgetall"),
        ("completed", "failed", "delayed"),
        "Methods such as getJobs() and clean() read every job in their range, including its data.",
        "pass a start and end index to getJobs(), pass a limit to clean(), and keep fewer finished "
        "jobs",
    ),
    ExpensiveFeature(
        ("smembers", "sscan", "hscan"),
        ("waiting-children",),
        "getDependencies() and getChildrenValues() read all children of a parent job.",
        "call getDependenciesCount() instead, or give each parent fewer children",
    ),
    ExpensiveFeature(
        ("hset", "hmset", "xadd", "xread", "publish"),
        (),
        "Job data, results or progress values are large. Results and progress are also sent as "
        "events.",
        "store large values outside Redis, and put only a reference in the job",
    ),
    ExpensiveFeature(
        ("keys",),
        (),
        "KEYS scans every key on the server, including all jobs. Dashboards and cache libraries "
        "often call it.",
        "change the client that calls KEYS to use SCAN, configure it with the queue names, or stop "
        "it",
    ),
    ExpensiveFeature(
        ("client|list",),
        (),
        "getWorkers() lists every connection to the server.",
        "call getWorkers() less often",
    ),
)

SLOW_SCRIPT_FEATURE = ExpensiveFeature(
    ("eval", "evalsha"),
    ("waiting", "paused", "delayed", "completed", "failed"),
    "A single script is handling a large number of jobs, or one very large job. This happens with "
    "clean() without a limit, drain(), obliterate() and getJobs(), and right after a retention "
    "limit is lowered.",
    "pass a limit of 1000 to clean(), pass a range to getJobs(), and store large values outside "
    "Redis",
)

OTHER_SCRIPT_FEATURE = ExpensiveFeature(
    (),
    (),
    "The script was not called with a queue's key, so it probably does not belong to BullMQ.",
    "make the script do less work per call, or move its application to another server",
)

BULK_OPERATION_ADVICE = {
    "clean()": "pass a limit of 1000 to clean(), and pause between the calls",
    "drain()": "instead of drain(), call clean() with a limit of 1000 until the queue is empty",
    "obliterate()": "pass a count of 1000 or less to obliterate()",
    "retryJobs()": "pass a count of 1000 or less to retryJobs()",
    "promoteJobs()": "pass a count of 1000 or less to promoteJobs()",
    "getJobs()": "pass a start and end index to getJobs(), and read at most 1000 jobs per call",
}

LONG_ACTIVE_LIST_FEATURE = ExpensiveFeature(
    ("lrem",),
    ("active",),
    "Finishing a job searches the active list, so the cost grows with the number of active jobs.",
    "lower the workers' total concurrency. More workers would make the server slower",
)
