"""The kinds of problem that `queues check` finds, with their effects and cures."""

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
    """What follows `sturdis`, without the target; empty: the cure is in the application."""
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
_RELEASE = (f"{_REPAIR} --stuck-parents release", "runs the parents without those children")
_FAIL = (f"{_REPAIR} --stuck-parents fail", "fails the parents")
_RETRY = ("retry {related} {children}", "runs these children again; a new check names any others")
_FOR_EVER = "They stay in waiting-children for ever."
_SWALLOWS = "An add with one of these ids as its jobId is silently dropped."
_OVERWRITES = (
    "ioredis's keyPrefix does not apply to job hashes, so queues that differ only in it overwrite"
    " each other's jobs."
)
_IF_NOT_YOURS = (
    "",
    "only if no other program wrote them, repair this queue with --unproven-keys drop",
)
OR_IN_BULLMQ = " or, in BullMQ, removeJobScheduler(id)"
"""The part of a cure that does not apply to a queue of Bull."""
_REMOVE_SCHEDULER = (
    "",
    f"remove the unwanted ones with queue.removeRepeatableByKey(key){OR_IN_BULLMQ}",
)

DESCRIPTIONS: Mapping[Kind, Description] = {
    Kind.KEY_TYPE: Description(
        Severity.JOBS,
        "{count} key|keys of {queue} has|have the wrong Redis type",
        "BullMQ's scripts fail with WRONGTYPE. Another program or a jobId has taken the name.",
        (("", "find what writes the key, then move it away with RENAME"),),
    ),
    Kind.JOB_CONFLICT: Description(
        Severity.JOBS,
        "{count} job|jobs of {queue} is|are in conflict with another queue over a hash"
        " under {related}",
        f"{_OVERWRITES} Which queue's data a hash has is unknown, so it is never moved or removed."
        " If no client uses keyPrefix, this queue's own hashes are gone.",
        (
            ("", "replace keyPrefix by BullMQ's own option, prefix: '{prefix}'"),
            (
                "",
                "HGETALL shows whose data a hash has; if not this queue's, add its jobs again and:",
            ),
            (f"{_REPAIR} --conflicts unlist", "removes this queue's ids, and leaves the hashes"),
        ),
    ),
    Kind.JOB_SHARED: Description(
        Severity.JOBS,
        "{count} job|jobs of {queue} is|are in conflict with {related}, which lists the same"
        " id|ids and has no hash|hashes",
        f"{_OVERWRITES} If the other queue's clients use it, these jobs may have its data.",
        (("check {related}", "shows the other side, and how to end the conflict"),),
    ),
    Kind.JOB_DISPLACED: Description(
        Severity.JOBS,
        "{count} job|jobs of {queue} is|are intact, but stored under {related}",
        "The keyPrefix option of ioredis prefixes the lists but not the job hashes, so workers"
        ' fail with "Missing key for job".',
        (
            ("", "replace keyPrefix by BullMQ's own option, prefix: '{prefix}', and then:"),
            (f"{_REPAIR} --displaced-jobs move", "moves the hashes beside their lists"),
        ),
    ),
    Kind.JOB_MISSING: Description(
        Severity.JOBS,
        "{count} unfinished job|jobs of {queue} has|have no data",
        "A worker gets an empty job. The hash may have been deleted, evicted or given an expiry.",
        ((_REPAIR, "removes the ids; only a backup has the data"),),
    ),
    Kind.JOB_LOST: Description(
        Severity.JOBS,
        "{count} unfinished job|jobs of {queue} is|are in no state",
        f"The data is there, but no worker will fetch it. {_SWALLOWS}",
        (
            (f"{_REPAIR} --lost-jobs requeue", "runs them"),
            (f"{_REPAIR} --lost-jobs drop", "deletes them"),
        ),
    ),
    Kind.FAILED_ORPHAN: Description(
        Severity.JOBS,
        "{count} failed job|jobs of {queue} is|are in no state",
        f"Their work is not done, and they can be neither listed nor retried. {_SWALLOWS}",
        (
            (f"{_REPAIR} --failed-jobs relist", "puts them back into failed"),
            (f"{_REPAIR} --failed-jobs drop", "deletes them"),
        ),
    ),
    Kind.JOB_STRANDED: Description(
        Severity.JOBS,
        "{count} job|jobs of {queue} is|are in the list `paused`, but the queue is not paused",
        "Workers never look there.",
        (("resume {queue}", "moves them to the wait list"),),
    ),
    Kind.JOB_TWICE: Description(
        Severity.JOBS,
        "{count} job|jobs of {queue} is|are listed more than once",
        "Such a job runs twice, or is deleted by retention while it waits.",
        ((_REPAIR, "keeps one entry of each job that is not active"),),
    ),
    Kind.COUNTER_BEHIND: Description(
        Severity.JOBS,
        "{count} job|jobs of {queue} has|have an id above the id counter",
        "The counter was set back or lost, so new jobs will overwrite these.",
        ((_REPAIR, "raises the counter"),),
    ),
    Kind.CHILD_FAILED: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} waits|wait for a child that has failed",
        f"{_FOR_EVER} failParentOnFailure or ignoreDependencyOnFailure on a child prevents that.",
        (_RETRY, _RELEASE, _FAIL),
    ),
    Kind.CHILD_GONE: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} waits|wait for a child that is gone",
        _FOR_EVER,
        (_RELEASE, _FAIL),
    ),
    Kind.CHILD_COMPLETED: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} waits|wait for a child that has completed",
        _FOR_EVER,
        ((_REPAIR, "gives the parents the results"),),
    ),
    Kind.NO_CHILDREN: Description(
        Severity.JOBS,
        "{count} parent|parents in {queue} waits|wait with no pending child",
        _FOR_EVER,
        ((_RELEASE[0], "runs the parents"), _FAIL),
    ),
    Kind.PARENT_GONE: Description(
        Severity.JOBS,
        "{count} child|children in {queue} has|have lost its|their parent",
        "The children still run, but nothing uses their results.",
        (("", "add the flows again if their parents are still needed"),),
    ),
    Kind.SCHEDULER_DEAD: Description(
        Severity.JOBS,
        "{count} scheduler|schedulers of {queue} has|have no next job",
        "Only its next job makes a scheduler fire again, so it has stopped.",
        (
            (f"{_REPAIR} --dead-schedulers restart", "adds the next job, due now if overdue"),
            (f"{_REPAIR} --dead-schedulers remove", "removes them"),
            ("", "without its last job, only the application can restart a legacy repeatable"),
        ),
    ),
    Kind.SCHEDULER_OVERDUE: Description(
        Severity.JOBS,
        "{count} scheduler|schedulers of {queue} is|are overdue",
        "No worker has fetched the next job, and runs are skipped until one does.",
        (("show {queue}", "shows the workers and the backlog"),),
    ),
    Kind.SCHEDULER_DUPLICATE: Description(
        Severity.JOBS,
        "{count} schedulers of {queue} have the same name, data and schedule as another",
        "Their ids are missing, or differ only in a time. The work is done once for each of them.",
        (_REMOVE_SCHEDULER,),
    ),
    Kind.SCHEDULER_STRAY: Description(
        Severity.JOBS,
        "{count} delayed job|jobs of {queue} is|are left from a removed or changed scheduler",
        "Such a job still runs at the old time.",
        (("remove {queue} {id}", "removes the first of them"),),
    ),
    Kind.DEDUPLICATION_STALE: Description(
        Severity.JOBS,
        "{count} deduplication key|keys of {queue} has|have no expiry and no unfinished job",
        "Every add with that deduplication id is silently dropped.",
        ((_REPAIR, "deletes the keys"),),
    ),
    Kind.FINISHED_ORPHAN: Description(
        Severity.LEAK,
        "{count} finished job|jobs of {queue} is|are in no state",
        f"They have run; retention and clean never find them. {_SWALLOWS}",
        ((_REPAIR, "deletes them"),),
    ),
    Kind.REMNANT: Description(
        Severity.LEAK,
        "{count} hash|hashes of {queue} is|are left of removed jobs",
        f"Progress, an error or a result was written after the job was removed. {_SWALLOWS}",
        ((_REPAIR, "deletes them"),),
    ),
    Kind.JOB_PARTS: Description(
        Severity.LEAK,
        "{count} removed job|jobs of {queue} still has|have logs or flow keys",
        "Nothing ever deletes these keys.",
        ((_REPAIR, "deletes them"),),
    ),
    Kind.DANGLING: Description(
        Severity.LEAK,
        "{count} finished job|jobs of {queue} is|are listed without data",
        "Counts are too high, and getJobs returns empty entries.",
        ((_REPAIR, "removes the ids"),),
    ),
    Kind.QUEUE_REMAINS: Description(
        Severity.LEAK,
        "{count} key|keys is|are left of {queue}, which is no longer a queue",
        "Nothing ever deletes these keys.",
        ((_REPAIR, "checks and repairs them like those of a queue"),),
    ),
    Kind.SCHEDULER_SIMILAR: Description(
        Severity.NOTE,
        "{count} repeatables of {queue} have the same name and data, on different schedules",
        "Changing the schedule of a repeatable adds a new one, and the old one keeps firing.",
        (_REMOVE_SCHEDULER,),
    ),
    Kind.SCHEDULER_RANDOM_IDS: Description(
        Severity.NOTE,
        "{count} schedulers of {queue} differ only in an id with a UUID",
        "That is right if each id stands for something, such as a tenant. If the application makes"
        " a new id at each start, the work is done once for every start.",
        (),
    ),
    Kind.SCHEDULER_ENDING: Description(
        Severity.NOTE,
        "{count} scheduler|schedulers of {queue} has|have no next job, and an end date ahead",
        "That is right only if the pattern has no further match before that date.",
        (("", "upsert it again if it should still fire"),),
    ),
    Kind.SCHEDULER_STOPPED: Description(
        Severity.NOTE,
        "{count} scheduler|schedulers of {queue} has|have no next job, perhaps by a limit",
        "Only the last job had its `limit`, if any, so it is unknown whether that was planned. A"
        " restart would lose the limit, so repair leaves them.",
        (("", "add it again in the application if it should still fire"),),
    ),
    Kind.JOB_GROUPED: Description(
        Severity.NOTE,
        "{count} unfinished job|jobs of {queue} is|are in groups of BullMQ Pro",
        "Sturdis does not understand groups, so it cannot tell whether these jobs will run.",
        (("", "queue.getGroups() shows the status of each group"),),
    ),
    Kind.DEDUPLICATION_UNPROVEN: Description(
        Severity.NOTE,
        "{count} key|keys under {queue} may be left of deduplicated jobs",
        "Nothing in the queue shows that a job wrote them. If one did, adds with that"
        " deduplication id are dropped.",
        (_IF_NOT_YOURS,),
    ),
    Kind.UNPROVEN: Description(
        Severity.NOTE,
        "{count} name|names under {queue} has|have keys like those of a removed job",
        "Nothing in the queue shows that a job had such an id, so they may be another program's."
        " Where such a name is a hash, an add with it as its jobId is silently dropped.",
        (_IF_NOT_YOURS,),
    ),
    Kind.UNKNOWN_KEYS: Description(
        Severity.NOTE,
        "{count} key|keys under {queue} is|are unknown to Sturdis",
        "BullMQ Pro, a fork or another program wrote them. Sturdis never changes them.",
        (),
    ),
    Kind.QUEUE_ABANDONED: Description(
        Severity.NOTE,
        "{queue} looks abandoned",
        "Its keys never expire.",
        ((f"{_REPAIR} --abandoned", "exports the queue and deletes it"),),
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
    """Bytes that are held outside any state; 0: none, or not measured."""
    related: Queue | None = None
    """The queue of the first failed child, or the other name in a problem with `keyPrefix`."""
    children: tuple[str, ...] = ()
    """Ids of the failed children in `related` that the examples wait for."""
    first: str = ""
    """The unescaped name of the first example, which may not be safe to print."""

    @property
    def ids(self) -> tuple[str, str]:
        """The names by which `--ignore` accepts it: its kind, and its id in `doctor`."""
        return self.kind.value, FINDING_IDS.get(self.kind, self.kind.value)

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
    def cure(self) -> tuple[Cure, ...]:
        """The suggested fixes, with queue names and job ids filled in."""
        values = {
            "{queue}": [_argument(self.queue)],
            "{related}": [_argument(self.related or self.queue)],
            "{id}": literally([self.first or next(iter(self.examples), "")]),
            "{children}": literally(self.children),
        }
        cures = []
        for command, note in DESCRIPTIONS[self.kind].cures:
            words = ["queues"] if command else []
            for word in command.split():
                words += values.get(word, [word])
            cures.append(Cure(tuple(words), note.format(prefix=self.queue.prefix)))
        return tuple(cures)


def _argument(queue: Queue) -> str:
    """Return the shortest name of a queue that cannot be taken for an option."""
    short = queue.base.removeprefix("bull:")
    return queue.base if ":" in short or is_misread(short) else short
