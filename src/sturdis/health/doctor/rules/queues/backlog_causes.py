"""Tests the causes of a backlog that more workers would not fix, or would make worse."""

from collections.abc import Iterator
from typing import NamedTuple

from sturdis.health.doctor.facts import QueueSamples, ServerActivity
from sturdis.health.doctor.rules.advice import format_ids
from sturdis.health.doctor.rules.clients import crashes
from sturdis.health.doctor.rules.redis import load
from sturdis.model.causes import Candidate
from sturdis.model.steps import keep_together

# Shares of copies in a backlog that make them a possible cause, and that confirm them.
NOTABLE_COPY_SHARE = 0.1
DOMINANT_COPY_SHARE = 0.5

# The same for the share of its time in which the server is busy.
NOTABLE_SERVER_SHARE = 0.5
SATURATED_SERVER_SHARE = 0.8

CANDIDATES = (
    Candidate(
        "the workers keep crashing",
        crashes.CRASH_LOG_ADVICE,
        confirmed_by=("crash_loop",),
    ),
    Candidate(
        "the Redis server is overloaded",
        "reduce the load on Redis, starting with its costliest commands. More workers add load",
        confirmed_by=("server_saturated",),
    ),
    Candidate(
        "the same jobs are added again while they are still waiting",
        keep_together(
            "if the copies are not intended, give each job a jobId that is derived from its data, "
            "so that it is added only once",
            "if the job must run again later, also set removeOnComplete and removeOnFail",
        ),
        confirmed_by=("mostly_copies",),
    ),
)


class BacklogFact(NamedTuple):
    """An observation about a backlog. The name is empty if it settles no cause."""

    name: str = ""
    evidence: str = ""
    question: str = ""
    """What the user should check, if the cause is still open."""


def iter_facts(queue: QueueSamples, activity: ServerActivity) -> Iterator[BacklogFact]:
    """Yield what was observed about each of `CANDIDATES`."""
    if crashes.is_crash_looping(queue, activity):
        yield BacklogFact("crash_loop", question="why the workers exit")
    yield _assess_server(activity)
    yield _assess_contents(queue)


def _assess_server(activity: ServerActivity) -> BacklogFact:
    question = "whether Redis is near its CPU limit"
    sample = activity.load
    if sample is None or sample.seconds <= 0:
        return BacklogFact(question=question)
    costs = load.compute_command_costs(sample)
    if not costs and "used_cpu_user" not in sample.after:
        return BacklogFact(question=question)
    # A script's time includes its commands, so the times cannot be added up.
    command_share = max((cost.seconds for cost in costs.values()), default=0) / sample.seconds
    cpu_share = load.compute_cpu_share(sample)
    share = max(cpu_share, command_share)
    if share < NOTABLE_SERVER_SHARE:
        return BacklogFact("server_has_capacity")
    # CPU time includes background threads, so it is no proof alone.
    is_saturated = share >= SATURATED_SERVER_SHARE and command_share >= NOTABLE_SERVER_SHARE
    evidence = f"Redis was busy for {min(1, share):.0%} of the sample"
    return BacklogFact("server_saturated" if is_saturated else "", evidence, question)


def _assess_contents(queue: QueueSamples) -> BacklogFact:
    question = "whether a producer adds the same jobs repeatedly"
    contents = queue.backlog
    if contents is None:
        return BacklogFact(question=question)
    share = contents.copies / contents.compared
    if share < NOTABLE_COPY_SHARE:
        return BacklogFact("distinct_jobs")
    evidence = (
        f"{contents.compared:,} sampled waiting jobs include {contents.copies:,} extra copies with "
        f"the same name and data, such as jobs {format_ids(contents.example)}"
    )
    return BacklogFact("mostly_copies" if share >= DOMINANT_COPY_SHARE else "", evidence, question)
