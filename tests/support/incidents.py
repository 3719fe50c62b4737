"""The incidents that the tests cause, and the finding that each must produce."""

INCIDENTS = {
    "other-prefix": ("workers.none", "another prefix"),
    "other-database": ("workers.none", "another database"),
    "invoices": ("workers.none", "another queue name"),
    "key-prefix": ("workers.prefix", "keyPrefix"),
    "old-worker": ("workers.release", "BullMQ 1 to 3"),
    "never-run": ("workers.idle", "autorun"),
    "rate-limited": ("queue.backlog", "rate limit sets the pace"),
    "few-workers": ("queue.backlog", "workers are too few"),
    "capped-backlog": ("queue.backlog", "global concurrency of 1"),
    "capped": ("queue.concurrency", "1 of 1 workers have free slots"),
    "manual-limit": ("queue.limited", "rateLimit()"),
    "paused": ("queue.paused", "3 jobs are waiting"),
    "stranded": ("jobs.stranded", "3 jobs in"),
    "starved": ("jobs.starved", "job 2 for"),
    "hanging": ("jobs.overlong", "1 of 1 active jobs"),
    "long-lock": ("jobs.locked", "lockDuration"),
    "unchecked": ("jobs.stalled", "skipStalledCheck"),
    "stalling": ("jobs.stalling", "3 failed for good"),
    "no-handler": ("jobs.aborted", "Missing process handler"),
    "only-producer": ("workers.none", "none asked for a job"),
    "moves-itself": ("jobs.moved", "moveToCompleted()"),
    "failing": ("jobs.failing", "no such mailbox"),
    "retrying": ("jobs.retrying", "no such mailbox"),
    "same-id": ("jobs.ignored", "finished job: sync"),
    "postponed": ("jobs.postponed", "milliseconds from now"),
    "fast-clock": ("clients.clock", "a producer wrote"),
    "expiring": ("jobs.expiring", "have a TTL"),
    "looping": ("jobs.looping", "job 1 was fetched"),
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
