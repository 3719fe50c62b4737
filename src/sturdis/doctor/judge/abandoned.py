"""Finds the thousands of unused queues that a queue per order, user or request leaves behind."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from sturdis.bullmq.keys import STATES
from sturdis.bullmq.queues import unfinished
from sturdis.commands import Commands
from sturdis.doctor.diagnosis import Diagnosis
from sturdis.doctor.facts import QueueSamples, ServerActivity
from sturdis.doctor.judge.advice import in_code, queue_task
from sturdis.facts import ServerFacts, Unseen
from sturdis.report import Severity

MIN_QUEUES = 1_000
"""Fewer unused queues cost too little to be reported."""

MIN_QUEUES_READ = 250
"""If the search ran out of time, so many unused queues stand for the unread ones too."""

KEYS_PER_CALL = 20_000
"""SCAN's COUNT in `DELETE_EMPTY`, which bounds how long the script blocks the server."""

_SIGNS_OF_USE = (
    *(state.part for state in STATES), "repeat", "groups", "meta-paused", "stalled-check",
)  # fmt: skip

DELETE_EMPTY = (
    f'local r=redis.call local s=r("scan",ARGV[2],"match",ARGV[1].."*:id","count",{KEYS_PER_CALL},'
    '"type","string") for _,k in ipairs(s[2]) do local q=k:sub(1,-3) '
    'local used=k:sub(#ARGV[1]+1,-4):find(":") '
    f'for p in ("{" ".join(_SIGNS_OF_USE)} 1 "..(r("get",k) or "")):gmatch("%S+") do '
    'used=used or r("exists",q..p)>0 end '
    'local m=used or r("hmget",q.."meta","paused","concurrency","max") '
    'if not (used or m[1] or m[2] or m[3]) then r("unlink",k,q.."meta",q.."events",q.."marker") '
    "end end return s[1]"
)
"""Deletes the counter, `meta`, events and marker of queues without a job, worker, pause or limit.
It takes the start of their keys and a SCAN cursor, and returns the next cursor. As a script it is
atomic, so no job can be added between the check and the deletion."""

NO_EXPIRY = "give these keys no expiry, and do not let the server evict them: that also hits jobs"
ONE_QUEUE = "use one queue for all of them, and put the order or user into the job's data"


def unused_queues(activity: ServerActivity) -> list[QueueSamples]:
    """Return the queues without a worker or an unfinished job; empty unless there are very many."""
    if isinstance(activity.queues, Unseen) or len(activity.queues) < MIN_QUEUES_READ:
        return []
    if isinstance(activity.clients, Unseen) or activity.after.get("role") == "slave":
        return []
    unused = [queue for queue in activity.queues if _is_unused(queue, activity)]
    count = len(unused) - activity.nameless_workers
    estimate = count + activity.coverage.unread * count / len(activity.queues)
    return unused if count >= MIN_QUEUES_READ and estimate >= MIN_QUEUES else []


def _is_unused(queue: QueueSamples, activity: ServerActivity) -> bool:
    if unfinished(queue.after.counts) or queue.expected.workers != "always":
        return False
    return not (queue.after.is_checked or activity.named_for(queue.queue))


def diagnose(activity: ServerActivity, commands: Commands) -> Iterator[Diagnosis]:
    """Yield one diagnosis for all unused queues."""
    if not (unused := unused_queues(activity)):
        return
    empty = [queue for queue in unused if not any(queue.after.counts.values())]
    evidence = (
        f"{len(unused):,} queues have no worker and no unfinished job, such as {unused[0].name} "
        f"and {unused[-1].name}; {len(empty):,} of them are empty"
    )
    if activity.coverage.unread:
        evidence += f"; {activity.coverage.unread:,} more names were not read"
    steps = [NO_EXPIRY, *_delete_empty(empty, unused, activity, commands)]
    if with_jobs := [queue for queue in unused if any(queue.after.counts.values())]:
        repair = queue_task(commands, "repair", with_jobs[0].queue, "--abandoned")
        steps.append(f"{repair}    saves and deletes a queue that has been unused for a week")
    yield Diagnosis(
        "queues.abandoned",
        Severity.MINOR,
        "very many queues look abandoned",
        evidence,
        "A queue's keys stay after close(). An application that opens a queue for each order, user "
        "or request fills the memory with them.",
        "\n".join((*steps, in_code(ONE_QUEUE))),
    )


def _delete_empty(
    empty: Sequence[QueueSamples],
    unused: Sequence[QueueSamples],
    activity: ServerActivity,
    commands: Commands,
) -> Iterator[str]:
    """Yield the command for the largest family of empty queues, if it is safe to offer."""
    if not empty or activity.after.get("cluster_enabled") == "1":  # the script crosses slots
        return
    stems = Counter((_stem(queue), queue.queue.db) for queue in empty)
    ((stem, db), _count), *_others = stems.most_common(1)
    if not re.fullmatch(r"[\w{][\w:{}./-]*", stem):  # it becomes part of a SCAN pattern
        return
    queues = () if isinstance(activity.queues, Unseen) else activity.queues
    in_use = {queue.queue for queue in queues} - {queue.queue for queue in unused}
    # A bare prefix would also match the application's permanent queues while they are idle.
    if stem.endswith(":") and any(queue.base.startswith(stem) for queue in in_use):
        return
    yield (
        f"if the empty queues {stem}* will not be used again, this deletes their counters and "
        "events, and never a job. Repeat it with its reply as the last argument, until that is 0:"
    )
    yield commands.redis("eval", DELETE_EMPTY, "0", stem, "0", db=db)


def _stem(queue: QueueSamples) -> str:
    """Return the start of a queue's keys before the id in its name: `bull:order-`."""
    words = re.match(r"\D*[-_./]|\D{3,}(?=\d+$)", queue.queue.name)
    return f"{queue.queue.prefix}:{words[0] if words else ''}"


def without_expiry_advice(diagnosis: Diagnosis, facts: ServerFacts) -> Diagnosis:
    """Correct `keys.expiry` if the keys look like id counters of Bull under a custom prefix."""
    examples = () if isinstance(facts.sample, Unseen) else facts.sample.examples
    if not examples or not all(key.endswith(":id") for key in examples):
        return diagnosis
    return replace(
        diagnosis,
        why=f"{diagnosis.why} These look like the id counters that abandoned queues of Bull leave.",
        do=f"if they are, {NO_EXPIRY}\n{in_code(ONE_QUEUE)}",
    )
