"""Diagnoses clients that write to a replica. The master shows nothing of their lost jobs."""

from collections.abc import Iterator

from sturdis.health.doctor.clients import ClientLibrary, detect_library
from sturdis.health.doctor.diagnosis import Concern, Diagnosis
from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.health.doctor.replica_sample import ReplicaSample
from sturdis.health.doctor.rules.advice import format_ids, suggest_start
from sturdis.model.causes import Candidate, assess_causes
from sturdis.model.explanation import Explanation
from sturdis.model.report import Severity
from sturdis.model.steps import Effect, make_step
from sturdis.text.units import make_printable, pluralize


def diagnose(activity: ServerActivity) -> Iterator[Diagnosis]:
    """Yield a diagnosis for each replica that is refusing the writes of queue clients."""
    for replica in filter(_is_refusing_jobs, activity.replicas):
        yield Diagnosis.create(
            id="clients.replica",
            severity=Severity.CRITICAL,
            title="clients are writing to a replica, which refuses their writes",
        ).with_explanation(_explain(replica, activity))


def iter_notes(activity: ServerActivity) -> Iterator[Note]:
    """Yield notes about replicas that were not read, or that may be refusing jobs."""
    for replica in activity.replicas:
        if replica.error:
            yield Note.create(
                "unread_replica",
                summary="could not check for clients on the replica "
                f"{make_printable(replica.address)}",
                evidence=[replica.error],
            )
        elif _is_suspect(replica):
            yield Note("replica_writes", _explain(replica, activity), is_urgent=True)


def iter_concerns(activity: ServerActivity) -> Iterator[Concern]:
    """Yield a concern if a replica may be refusing jobs."""
    if any(map(_is_suspect, activity.replicas)):
        yield Concern("", "clients may be writing to a replica")


def _is_refusing_jobs(replica: ReplicaSample) -> bool:
    return bool(replica.newly_refused and replica.hosts)


def _is_suspect(replica: ReplicaSample) -> bool:
    # A producer that rarely adds a job causes no error during the sample.
    has_evidence = replica.newly_refused or (replica.refused and replica.hosts)
    return bool(has_evidence) and not _is_refusing_jobs(replica)


def _explain(replica: ReplicaSample, activity: ServerActivity) -> Explanation:
    queues = activity.visible_queues
    library = detect_library(queues[0], activity) if queues else ClientLibrary()
    candidates = (
        Candidate(
            "the clients use the replica's address, or stayed connected to it after a failover",
            fix=(
                suggest_start(
                    "make sure that the clients' Redis address leads to the master, and "
                    "restart them"
                ),
                make_step(
                    "add the refused jobs again. Their producers received READONLY errors",
                    effect=Effect.QUEUES_JOBS,
                ),
                library.format_option_advice("follow_failover"),
            ),
            confirmed_by=("refusing_jobs",),
        ),
    )
    assessment = assess_causes(
        candidates,
        ("refusing_jobs",) if _is_refusing_jobs(replica) else (),
        "look for recent READONLY errors in the logs of your producers and workers",
    )
    hosts = format_ids(replica.hosts or ())
    return Explanation().revise(
        summary=f"the replica {make_printable(replica.address)} has refused "
        f"{pluralize(replica.refused, 'write')} with READONLY, {replica.newly_refused:,} of them "
        "during the sample",
        evidence=[f"clients at {hosts} run scripts or ask for jobs there" if hosts else ""],
        impact="On a replica, jobs can be neither added nor processed.",
        causes=assessment.causes,
        steps=assessment.steps,
    )
