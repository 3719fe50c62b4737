"""Diagnoses a server that responded at first, but was too slow for its queues to be read."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ServerActivity
from sturdis.model.causes import Candidate, assess_causes
from sturdis.model.commands import Commands
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import make_step


class SamplingTimeout(Unavailable, frozen=True, eq=False):
    """The server's activity is unknown because its replies did not arrive in time."""


_CANDIDATES = (
    Candidate("slow commands or scripts block the server"),
    Candidate("the server is paused, or its machine is short of CPU or memory"),
    Candidate("the network between Sturdis and the server is slow"),
)


def diagnose(activity: ServerActivity | Unavailable, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis if sampling the server timed out."""
    if not isinstance(activity, SamplingTimeout):
        return
    observation = (
        make_step("list the latest slow commands", commands.redis("slowlog", "get", "10")),
        "check the server's CPU usage. More workers would add load, and a restart can lose jobs",
    )
    assessment = assess_causes(_CANDIDATES, (), observation)
    yield Diagnosis.create(
        id="server.slow",
        severity=Severity.SERIOUS,
        title="the server responds too slowly to be checked",
        summary=activity.reason,
        impact="If workers wait as long for their replies, jobs are delayed and may stall.",
        causes=assessment.causes,
        steps=assessment.steps,
    )
