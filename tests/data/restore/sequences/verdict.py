"""Judges a sequence by the application's own record. Pure: times are epoch milliseconds."""

from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import pairwise
from operator import itemgetter

FAULTS = ("silent repeats", "silent losses", "unlisted losses", "broken schedulers", "aborted")
SCHEDULERS = {"yearly": "emails", "heartbeat": "invoices"}
"""The queue of each scheduler."""


@dataclass
class Facts:
    """What the trial did and saw."""

    stored: set[str] = field(default_factory=set)
    """The jobs that were unfinished when `archive status` reported them as backed up."""
    losses: list[tuple[int, int]] = field(default_factory=list)
    """When each loss began and ended."""
    unstored: list[tuple[int, int]] = field(default_factory=list)
    """The periods between a loss and the last change that a healthy backup had confirmed."""
    erased: list[tuple[int, int]] = field(default_factory=list)
    """The periods before a flush or a restart in which the backup had not compared the jobs."""
    rollbacks: list[tuple[int, int, int]] = field(default_factory=list)
    """When each snapshot was begun and finished, and when a server loaded it."""
    warnings: list[tuple[str, int]] = field(default_factory=list)
    """The queue and the time of each pause by a restore, and of each use of `--again`."""
    remaining: list = field(default_factory=list)
    """The unfinished and failed jobs on the server at the end."""
    listed: set[tuple[str, str]] = field(default_factory=set)
    """The queue and ID of each job or scheduler that `archive missing` lists at the end."""
    reported: set[str] = field(default_factory=set)
    """The queues of the losses that `archive status` reports at the end, even without an alert."""
    stuck: set[str] = field(default_factory=set)
    """The queues in which a restore has reported a scheduler or a parent that cannot run."""
    counts: Counter[str] = field(default_factory=Counter)


def judge(events, facts):
    """Return the jobs for each fault, and for each outcome that is only counted."""
    verdict = defaultdict(list)
    added = {event["uid"]: event for event in events if event["event"] == "added"}
    runs = defaultdict(list)
    for event in events:
        if event["event"] == "ran":
            runs[event["uid"]].append(event)

    for uid, job_runs in runs.items():
        for run, repeat in pairwise(sorted(job_runs, key=itemgetter("fetched"))):
            if _was_warned_of(run, repeat, facts):
                verdict["warned repeats"].append(uid)
            elif not _is_excused(added.get(uid), run, repeat, facts):
                verdict["silent repeats"].append(uid)

    listed = {(queue, job_id.partition("-")[0]) for queue, job_id in facts.listed} | facts.listed
    for uid in sorted(facts.stored - runs.keys() - {job.uid for job in facts.remaining}):
        queue = added[uid]["queue"]
        if (queue, added[uid]["id"]) in listed:
            verdict["listed losses"].append(uid)
        elif _ran_empty_without_trace(added[uid], events, facts):
            verdict["untraceable empty runs"].append(uid)
        else:
            verdict["unlisted losses" if queue in facts.reported else "silent losses"].append(uid)

    for name, queue in SCHEDULERS.items():
        jobs = [job for job in facts.remaining if job.scheduler == name and job.is_runnable]
        is_listed = any(job.startswith("repeat:") for other, job in facts.listed if other == queue)
        is_doubled = sum(job.state != "active" for job in jobs) > 1  # a start adds the next job
        if is_doubled or not (jobs or is_listed or queue in facts.reported | facts.stuck):
            verdict["broken schedulers"].append(name)
    return verdict


def _ran_empty_without_trace(added, events, facts):
    """Return whether a worker ran a deleted job's ID, and a second loss erased all signs of it."""
    return any(
        (event["queue"], event["id"]) == (added["queue"], added["id"])
        and any(since <= event["time"] <= until for since, until in facts.erased)
        for event in events
        if event["event"] == "empty"
    )


def _was_warned_of(run, repeat, facts):
    return any(
        queue == run["queue"] and run["fetched"] <= time_ms <= repeat["time"]
        for queue, time_ms in facts.warnings
    )


def _is_excused(added, run, repeat, facts):
    """Return whether BullMQ or Redis would also repeat this run, or the manual says so."""
    if added is None or not run.get("isConfirmed"):
        return True
    # ioredis sends a command again if the server stopped before it replied.
    if any(added["sent"] <= ended and added["time"] >= began for began, ended in facts.losses):
        return True
    if any(
        added["sent"] <= finished and run["time"] >= begun and run["fetched"] <= loaded
        for begun, finished, loaded in facts.rollbacks
        if loaded <= repeat["time"]
    ):
        return True
    return any(run["time"] >= since and run["fetched"] <= until for since, until in facts.unstored)
