"""The kinds of problem that `queues check` finds, with their effects and fixes."""

from collections.abc import Mapping
from enum import Enum
from typing import NamedTuple

from msgspec import Struct

from sturdis.model.bullmq.queues import Queue
from sturdis.model.commands import is_misread, literally


class Severity(Enum):
    """How much a problem matters, the worst first."""

    JOBS = "jobs"
    """Jobs are stuck, lost, dropped or run twice."""
    LEAK = "leak"
    """Memory is never freed."""
    NOTE = "note"
    """May be intended; does not make a check fail."""


class Kind(Enum):
    """A broken invariant of a queue's keys; docs/queue-repair.md."""

    KEY_TYPE = "key.type"
    JOB_CONFLICT = "job.conflict"
    JOB_SHARED = "job.shared"
    JOB_DISPLACED = "job.displaced"
    JOB_MISSING = "job.missing"
    JOB_LOST = "job.lost"
    FAILED_ORPHAN = "job.failed_unlisted"
    JOB_STRANDED = "job.stranded"
    JOB_TWICE = "job.twice"
    COUNTER_BEHIND = "counter.behind"
    CHILD_FAILED = "flow.child_failed"
    CHILD_GONE = "flow.child_gone"
    CHILD_COMPLETED = "flow.child_completed"
    NO_CHILDREN = "flow.no_children"
    PARENT_GONE = "flow.parent_gone"
    SCHEDULER_DEAD = "scheduler.dead"
    SCHEDULER_OVERDUE = "scheduler.overdue"
    SCHEDULER_DUPLICATE = "scheduler.duplicate"
    SCHEDULER_STRAY = "scheduler.stray_job"
    DEDUPLICATION_STALE = "deduplication.stale"
    FINISHED_ORPHAN = "leak.finished"
    REMNANT = "leak.remnant"
    JOB_PARTS = "leak.parts"
    DANGLING = "leak.entry"
    QUEUE_REMAINS = "leak.queue"
    SCHEDULER_SIMILAR = "scheduler.similar"
    SCHEDULER_ENDING = "scheduler.ending"
    SCHEDULER_STOPPED = "scheduler.stopped"
    JOB_GROUPED = "job.grouped"
    DEDUPLICATION_UNPROVEN = "deduplication.unproven"
    UNPROVEN = "key.unproven"
    UNKNOWN_KEYS = "key.unknown"
    QUEUE_ABANDONED = "queue.abandoned"
    SCHEDULER_RANDOM_IDS = "scheduler.random_ids"


FINDING_IDS: Mapping[Kind, str] = {
    Kind.KEY_TYPE: "keys.type",
    Kind.JOB_CONFLICT: "jobs.conflict",
    Kind.JOB_SHARED: "jobs.conflict",
    Kind.JOB_DISPLACED: "jobs.displaced",
    Kind.JOB_MISSING: "jobs.missing",
    Kind.JOB_LOST: "jobs.orphaned",
    Kind.FAILED_ORPHAN: "jobs.failed_unlisted",
    Kind.JOB_STRANDED: "jobs.stranded",
    Kind.JOB_TWICE: "jobs.twice",
    Kind.COUNTER_BEHIND: "ids.behind",
    Kind.CHILD_FAILED: "flows.stuck",
    Kind.CHILD_GONE: "flows.stuck",
    Kind.CHILD_COMPLETED: "flows.stuck",
    Kind.NO_CHILDREN: "flows.stuck",
    Kind.PARENT_GONE: "flows.orphaned",
    Kind.SCHEDULER_DEAD: "schedulers.dead",
    Kind.SCHEDULER_OVERDUE: "schedulers.overdue",
    Kind.SCHEDULER_DUPLICATE: "schedulers.duplicate",
    Kind.SCHEDULER_STRAY: "schedulers.duplicate",
    Kind.DEDUPLICATION_STALE: "deduplication.stale",
    Kind.FINISHED_ORPHAN: "keys.leaked",
    Kind.REMNANT: "keys.leaked",
    Kind.JOB_PARTS: "keys.leaked",
    Kind.DANGLING: "keys.leaked",
    Kind.QUEUE_REMAINS: "keys.leaked",
}
"""The id under which `doctor` reports a kind; the other kinds are notes there."""


class Cure(NamedTuple):
    """A suggested fix for a problem."""

    words: tuple[str, ...]
    """The arguments of `sturdis`, without the target; empty if the fix is in the application."""
    note: str


class Description(NamedTuple):
    """The messages for a kind of problem.

    In `summary`, `a|b` gives a word's singular and plural.
    """

    severity: Severity
    summary: str
    effect: str
    cures: tuple[tuple[str, str], ...]
    """The command after `sturdis queues`, and what it does."""


_REPAIR = "repair {queue}"
_RELEASE = (f"{_REPAIR} --stuck-parents release", "run the parents without those children")
_FAIL = (f"{_REPAIR} --stuck-parents fail", "or fail the parents")
_RETRY = (
    "retry {related} {children}",
    "retry these children, then run the check again to find any others",
)
_FOR_EVER = "The parents will stay in waiting-children forever."
_SWALLOWS = "Adding a job with one of these IDs as its jobId is silently ignored."
_OVERWRITES = (
    "The keyPrefix option of ioredis does not apply to job hashes, so queues that differ only in "
    "keyPrefix overwrite each other's jobs."
)
_IF_NOT_YOURS = (
    "",
    (
        "if you are sure that no other program wrote these keys, repair this queue with "
        "--unproven-keys drop"
    ),
)
OR_IN_BULLMQ = " or, in BullMQ, removeJobScheduler(id)"
"""The part of a fix that does not apply to a Bull queue."""
JOB_GONE = "is gone"
"""The evidence suffix for a stale deduplication key whose job no longer exists."""
_REMOVE_SCHEDULER = (
    "",
    f"remove the unwanted schedulers with queue.removeRepeatableByKey(key){OR_IN_BULLMQ}",
)

DESCRIPTIONS: Mapping[Kind, Description] = {
    Kind.KEY_TYPE: Description(
        Severity.JOBS,
        "{count} key|keys in {queue} has|have the wrong Redis type",
        "BullMQ's scripts fail with WRONGTYPE. Another program or a custom jobId is using the "
        "key name.",
        (("", "find out what writes the key, then move it out of the way with RENAME"),),
    ),
    Kind.JOB_CONFLICT: Description(
        Severity.JOBS,
        "{count} job|jobs in {queue} conflicts|conflict with another queue over a hash under "
        "{related}",
        f"{_OVERWRITES} Sturdis cannot determine which queue a hash belongs to, so it never "
        "moves or deletes it. If no client uses keyPrefix, this queue's own hashes have been "
        "lost.",
        (
            ("", "replace keyPrefix with BullMQ's prefix option (prefix: '{prefix}')"),
            (
                "",
                (
                    "inspect the hashes with HGETALL. If they contain another queue's data, add "
                    "this queue's jobs again"
                ),
            ),
            (
                f"{_REPAIR} --conflicts unlist",
                "then remove the IDs from this queue, which keeps the hashes",
            ),
        ),
    ),
    Kind.JOB_SHARED: Description(
        Severity.JOBS,
        "{count} job|jobs in {queue} conflicts|conflict with {related}, which lists the same "
        "ID|IDs without the hash|hashes",
        f"{_OVERWRITES} If the other queue's clients use keyPrefix, these jobs may contain its "
        "data.",
        (("check {related}", "check the other queue to see how to resolve the conflict"),),
    ),
    Kind.JOB_DISPLACED: Description(
        Severity.JOBS,
        "{count} job|jobs in {queue} is|are intact, but stored under {related}",
        "The keyPrefix option of ioredis prefixes the lists but not the job hashes, so workers"
        ' fail with "Missing key for job".',
        (
            ("", "replace keyPrefix with BullMQ's prefix option (prefix: '{prefix}')"),
            (f"{_REPAIR} --displaced-jobs move", "then move the hashes to the correct prefix"),
        ),
    ),
    Kind.JOB_MISSING: Description(
        Severity.JOBS,
        "{count} unfinished job|jobs in {queue} has|have no data",
        "Workers receive an empty job. The job's hash may have been deleted or evicted, or it "
        "may have expired.",
        ((_REPAIR, "remove the IDs (the data can only be recovered from a backup)"),),
    ),
    Kind.JOB_LOST: Description(
        Severity.JOBS,
        "{count} unfinished job|jobs in {queue} is|are not in any state",
        f"The job data exists, but no worker will pick up these jobs. {_SWALLOWS}",
        (
            (f"{_REPAIR} --lost-jobs requeue", "requeue the jobs"),
            (f"{_REPAIR} --lost-jobs drop", "or delete them"),
        ),
    ),
    Kind.FAILED_ORPHAN: Description(
        Severity.JOBS,
        "{count} failed job|jobs in {queue} is|are missing from the failed set",
        f"These jobs never completed, and BullMQ cannot list or retry them. {_SWALLOWS}",
        (
            (f"{_REPAIR} --failed-jobs relist", "move the jobs back to failed"),
            (f"{_REPAIR} --failed-jobs drop", "or delete them"),
        ),
    ),
    Kind.JOB_STRANDED: Description(
        Severity.JOBS,
        "{count} job|jobs in {queue} is|are in the `paused` list, but the queue is not paused",
        "Workers never pick up jobs from that list.",
        (("resume {queue}", "move the jobs to the wait list"),),
    ),
    Kind.JOB_TWICE: Description(
        Severity.JOBS,
        "{count} job|jobs in {queue} is|are listed more than once",
        "These jobs can run twice, or be removed automatically while they are still waiting.",
        ((_REPAIR, "remove the duplicate entries (active jobs are skipped)"),),
    ),
    Kind.COUNTER_BEHIND: Description(
        Severity.JOBS,
        "{count} job|jobs in {queue} has|have an ID above the queue's ID counter",
        "The counter was reset or lost, so new jobs will overwrite these jobs.",
        ((_REPAIR, "raise the counter"),),
    ),
    Kind.CHILD_FAILED: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} is|are waiting for a child that has failed",
        f"{_FOR_EVER} To prevent this, set failParentOnFailure or ignoreDependencyOnFailure on "
        "the children.",
        (_RETRY, (_RELEASE[0], f"or {_RELEASE[1]}"), _FAIL),
    ),
    Kind.CHILD_GONE: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} is|are waiting for a child that no longer exists",
        _FOR_EVER,
        (_RELEASE, _FAIL),
    ),
    Kind.CHILD_COMPLETED: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} is|are waiting for a child that has already completed",
        _FOR_EVER,
        ((_REPAIR, "pass the children's results to the parents"),),
    ),
    Kind.NO_CHILDREN: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} is|are waiting, but no children are pending",
        _FOR_EVER,
        ((_RELEASE[0], "run the parents"), _FAIL),
    ),
    Kind.PARENT_GONE: Description(
        Severity.JOBS,
        "{count} child|children in {queue} has|have lost its|their parent",
        "The children still run, but nothing uses their results.",
        (("", "if you still need the parents, add the flows again"),),
    ),
    Kind.SCHEDULER_DEAD: Description(
        Severity.JOBS,
        "{count} scheduler|schedulers in {queue} has|have no next job",
        "Each run schedules the next one, so a scheduler without a next job never fires again.",
        (
            (
                f"{_REPAIR} --dead-schedulers restart",
                "schedule the next job (it runs immediately if it is overdue)",
            ),
            (f"{_REPAIR} --dead-schedulers remove", "or remove the schedulers"),
            (
                "",
                (
                    "if the last job of a legacy repeatable job is gone, add it again from your "
                    "application"
                ),
            ),
        ),
    ),
    Kind.SCHEDULER_OVERDUE: Description(
        Severity.JOBS,
        "{count} scheduler|schedulers in {queue} is|are overdue",
        "No worker has picked up the next job. Runs are skipped until a worker does.",
        (("show {queue}", "check the queue's workers and backlog"),),
    ),
    Kind.SCHEDULER_DUPLICATE: Description(
        Severity.JOBS,
        "{count} scheduler|schedulers in {queue} has|have the same name, data and schedule as "
        "another scheduler",
        "Their IDs are missing, or differ only in a timestamp. Each duplicate runs the job again.",
        (_REMOVE_SCHEDULER,),
    ),
    Kind.SCHEDULER_STRAY: Description(
        Severity.JOBS,
        "{count} delayed job|jobs in {queue} is|are left over from a removed or changed scheduler",
        "These jobs will still run at the old time.",
        (("remove {queue} {id}", "remove the jobs, starting with this one"),),
    ),
    Kind.DEDUPLICATION_STALE: Description(
        Severity.JOBS,
        "{count} deduplication key|keys in {queue} has|have no expiry and no unfinished job",
        "Every new job with that deduplication ID is silently ignored.",
        ((_REPAIR, "delete the keys"),),
    ),
    Kind.FINISHED_ORPHAN: Description(
        Severity.LEAK,
        "{count} finished job|jobs in {queue} is|are not in any state",
        "These jobs have run, but automatic removal and queue.clean() will never delete them. "
        f"{_SWALLOWS}",
        ((_REPAIR, "delete the leaked jobs"),),
    ),
    Kind.REMNANT: Description(
        Severity.LEAK,
        "{count} hash|hashes in {queue} is|are left over from removed jobs",
        f"Progress, an error or a result was written after the job was removed. {_SWALLOWS}",
        ((_REPAIR, "delete the leftover hashes"),),
    ),
    Kind.JOB_PARTS: Description(
        Severity.LEAK,
        "{count} removed job|jobs in {queue} still has|have logs or flow keys",
        "BullMQ never deletes these keys.",
        ((_REPAIR, "delete the leftover keys"),),
    ),
    Kind.DANGLING: Description(
        Severity.LEAK,
        "{count} finished job|jobs in {queue} is|are listed without data",
        "Job counts are too high, and getJobs() returns empty entries.",
        ((_REPAIR, "remove the IDs"),),
    ),
    Kind.QUEUE_REMAINS: Description(
        Severity.LEAK,
        "{count} key|keys is|are left over from the deleted queue {queue}",
        "BullMQ never deletes these keys.",
        ((_REPAIR, "check and repair the leftover keys"),),
    ),
    Kind.SCHEDULER_SIMILAR: Description(
        Severity.NOTE,
        "{count} repeatable job|jobs in {queue} has|have the same name and data, but different "
        "schedules",
        "Changing the schedule of a repeatable job adds a new one, and the old one keeps firing.",
        (_REMOVE_SCHEDULER,),
    ),
    Kind.SCHEDULER_RANDOM_IDS: Description(
        Severity.NOTE,
        "{count} schedulers in {queue} differ only by a UUID in their IDs",
        "This is fine if each ID identifies something, such as a tenant. If your application "
        "generates a new ID on every start, each start adds a duplicate scheduler.",
        (),
    ),
    Kind.SCHEDULER_ENDING: Description(
        Severity.NOTE,
        "{count} scheduler|schedulers in {queue} has|have no next job, although the "
        "end date is "
        "in the future",
        "This is expected only if the cron pattern does not match again before that date.",
        (("", "if the scheduler should still fire, upsert it again"),),
    ),
    Kind.SCHEDULER_STOPPED: Description(
        Severity.NOTE,
        "{count} scheduler|schedulers in {queue} has|have no next job, possibly "
        "because a limit "
        "was reached",
        "The `limit` option was stored only on the last job, so Sturdis cannot "
        "determine whether "
        "the stop was planned. Restarting would lose the limit, so `queues repair` skips these "
        "schedulers.",
        (("", "if the scheduler should still fire, add it again from your application"),),
    ),
    Kind.JOB_GROUPED: Description(
        Severity.NOTE,
        "{count} unfinished job|jobs in {queue} is|are in BullMQ Pro groups",
        "Sturdis does not support groups, so it cannot check whether these jobs will run.",
        (("", "call queue.getGroups() to see the status of each group"),),
    ),
    Kind.DEDUPLICATION_UNPROVEN: Description(
        Severity.NOTE,
        "{count} key|keys under {queue} may be left over from deduplicated jobs",
        "There is no evidence that BullMQ wrote these keys. If it did, new jobs with the same "
        "deduplication ID are ignored.",
        (_IF_NOT_YOURS,),
    ),
    Kind.UNPROVEN: Description(
        Severity.NOTE,
        "{count} ID|IDs under {queue} has|have keys that look like leftovers of a removed job",
        "There is no evidence that a job ever had these IDs, so the keys may belong to another "
        "program. If such a key is a hash, adding a job with that jobId is silently ignored.",
        (_IF_NOT_YOURS,),
    ),
    Kind.UNKNOWN_KEYS: Description(
        Severity.NOTE,
        "{count} key|keys under {queue} is|are not recognized",
        "BullMQ Pro, a fork or another program wrote these keys. Sturdis never changes them.",
        (),
    ),
    Kind.QUEUE_ABANDONED: Description(
        Severity.NOTE,
        "{queue} looks abandoned",
        "The queue's keys never expire, so they keep using memory.",
        ((f"{_REPAIR} --abandoned", "export the queue and delete it"),),
    ),
}


class Problem(Struct, frozen=True):
    """All findings of one kind in one queue."""

    kind: Kind
    queue: Queue
    count: int
    """Confirmed cases; a lower bound if the check was not complete."""
    examples: tuple[str, ...] = ()
    """Job ids, deduplication ids, key suffixes or schedulers, safe to print."""
    evidence: str = ""
    """The observed details of the first example."""
    size: int = 0
    """The size in bytes of data that is in no state, or 0 if none or not measured."""
    related: Queue | None = None
    """The queue of the first failed child, or the other name in a problem with `keyPrefix`."""
    children: tuple[str, ...] = ()
    """Ids of the failed children in `related` that the examples wait for."""
    first: str = ""
    """The unescaped name of the first example, which may not be safe to print."""

    @property
    def ids(self) -> tuple[str, str]:
        """The names that `--ignore` matches: its kind, and its id in `doctor`."""
        return self.kind.value, FINDING_IDS.get(self.kind, self.kind.value)

    @property
    def is_job_gone(self) -> bool:
        """Whether the first example is a stale deduplication key whose job no longer exists."""
        return self.kind is Kind.DEDUPLICATION_STALE and self.evidence.endswith(JOB_GONE)

    @property
    def severity(self) -> Severity:
        """The severity of this kind of problem."""
        return DESCRIPTIONS[self.kind].severity

    @property
    def summary(self) -> str:
        """One line: `50 parents in bull:reports wait for a child that has failed`."""
        words = DESCRIPTIONS[self.kind].summary.split(" ")
        template = " ".join(word.split("|")[0 if self.count == 1 else -1] for word in words)
        return template.format(count=f"{self.count:,}", queue=self.queue, related=self.related)

    @property
    def effect(self) -> str:
        """A description of the consequences for jobs or memory."""
        return DESCRIPTIONS[self.kind].effect

    @property
    def fixes(self) -> tuple[Cure, ...]:
        """The suggested fixes, with queue names and job ids filled in."""
        values = {
            "{queue}": [queue_argument(self.queue)],
            "{related}": [queue_argument(self.related or self.queue)],
            "{id}": literally([self.first or next(iter(self.examples), "")]),
            "{children}": literally(self.children),
        }
        fixes = []
        for command, note in DESCRIPTIONS[self.kind].cures:
            args = ["queues"] if command else []
            for word in command.split():
                args += values.get(word, [word])
            fixes.append(Cure(tuple(args), note.format(prefix=self.queue.prefix)))
        return tuple(fixes)


def queue_argument(queue: Queue) -> str:
    """Return the shortest name of a queue that cannot be taken for an option."""
    short = queue.base.removeprefix("bull:")
    return queue.base if ":" in short or is_misread(short) else short
