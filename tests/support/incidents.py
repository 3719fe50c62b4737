"""The incidents that the tests cause, and the finding that each must produce."""

INCIDENTS = {
    "other-prefix": ("workers.none", "another prefix"),
    "other-database": ("workers.none", "another database"),
    "invoices": ("workers.none", "another queue name"),
    "key-prefix": ("workers.prefix", "keyPrefix"),
    "old-worker": ("workers.release", "BullMQ 1 to 3"),
    "never-run": ("workers.idle", "autorun"),
    "rate-limited": ("queue.backlog", "is the bottleneck"),
    "few-workers": ("queue.backlog", "There are too few workers"),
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
    "moves-itself": ("jobs.moved", "moveToCompleted()"),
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
"""By queue: the only diagnosis that it may get, and words of its evidence or cause."""

TYPED_FIRST = {"manual-limit", "same-id", "long-lock", "expiring", "deduplicated", "displaced"}
"""Queues whose advice has the command before the change to the application."""

CHOICES = {"flows.stuck", "schedulers.dead"}
"""Diagnoses whose commands are alternatives; the first is typed."""
