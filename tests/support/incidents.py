"""The incidents that the tests cause, and the finding that each must produce."""

from tests.support.servers import Server, wait_until
from tests.support.worker_connections import worker_connections

INCIDENTS = {
    "other-prefix": ("workers.none", "another prefix"),
    "other-database": ("workers.none", "another database"),
    "invoices": ("workers.none", "another queue name"),
    "key-prefix": ("workers.prefix", "keyPrefix"),
    "old-worker": ("workers.release", "BullMQ 1 to 3"),
    "never-run": ("workers.idle", "one of these connections has asked for a job"),
    "rate-limited": ("queue.backlog", "is the bottleneck"),
    "few-workers": ("queue.backlog", "Likely cause: there are too few workers"),
    "capped-backlog": ("queue.backlog", "global concurrency limit of 1"),
    "capped": ("queue.concurrency", "free slots: 1 of 1"),
    "manual-limit": ("queue.limited", "rateLimit()"),
    "paused": ("queue.paused", "3 jobs are waiting"),
    "stranded": ("jobs.stranded", "3 jobs in"),
    "starved": ("jobs.starved", "Job 2 has waited"),
    "hanging": ("jobs.overlong", "1 of 1 active job"),
    "long-lock": ("jobs.locked", "lockDuration"),
    "unchecked": ("jobs.stalled", "skipStalledCheck"),
    "stalling": ("jobs.stalling", "3 failed as a result"),
    "no-handler": ("jobs.aborted", "Missing process handler"),
    "only-producer": ("workers.none", "none asked for a job"),
    "moves-itself": ("jobs.moved", "Missing lock for job"),
    "failing": ("jobs.failing", "no such mailbox"),
    "retrying": ("jobs.retrying", "no such mailbox"),
    "same-id": ("jobs.ignored", "finished job: sync"),
    "postponed": ("jobs.postponed", "milliseconds from now"),
    "fast-clock": ("clients.clock", "a producer wrote"),
    "expiring": ("jobs.expiring", "have a TTL"),
    "looping": ("jobs.looping", "job 1 was picked up"),
    "flow": ("flows.stuck", "child that has failed"),
    "scheduler": ("schedulers.dead", "tick"),
    "deduplicated": ("deduplication.stale", "user1"),
    "displaced": ("jobs.displaced", "keyPrefix"),
}
"""Maps each queue to its only expected diagnosis and a phrase in the evidence or cause."""

COMMAND_FIRST_QUEUES = {
    "manual-limit",
    "same-id",
    "long-lock",
    "expiring",
    "deduplicated",
    "displaced",
}
"""Queues whose advice has the command before the change to the application."""

CHOICES = {"flows.stuck", "schedulers.dead"}
"""Diagnoses whose commands are alternatives, so only the first is run."""

BACKLOGS = ("rate-limited", "few-workers", "capped-backlog")
"""Queues that start with 100 jobs, and get more than their workers can process."""

MISDIRECTED_WORKERS = ("other-database", "key-prefix", "old-worker")
"""Queues whose worker has the expected name, but blocks on a key that gets no jobs."""


def wait_for_incidents(server: Server, suffix: str = "") -> None:
    """Wait for the incidents that are still developing when incidents.mjs prints "ready".

    `suffix` is the one that the script appends to each queue's name.
    """

    def is_blocked(queue: str) -> bool:
        return any("b" in client["flags"] for client in worker_connections(server, queue + suffix))

    def has_doubled(queue: str) -> bool:
        return server.call("LLEN", f"bull:{queue}{suffix}:wait") >= 200

    wait_until(lambda: all(map(has_doubled, BACKLOGS)), "growing backlogs")
    wait_until(lambda: all(map(is_blocked, MISDIRECTED_WORKERS)), "blocked workers")
    wait_until(lambda: not server.call("EXISTS", f"bull:unchecked{suffix}:1:lock"), "a lost lock")
