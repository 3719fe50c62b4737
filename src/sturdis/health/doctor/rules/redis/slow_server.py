"""Diagnoses a server that responded at first, but was too slow for its queues to be read."""

from collections.abc import Iterator

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import ServerActivity
from sturdis.model.commands import Commands
from sturdis.model.explanation import UNCONFIRMED
from sturdis.model.facts import Unavailable
from sturdis.model.report import Severity
from sturdis.model.steps import make_step


class SamplingTimeout(Unavailable, frozen=True, eq=False):
    """The server's activity is unknown because its replies did not arrive in time."""


def diagnose(activity: ServerActivity | Unavailable, commands: Commands) -> Iterator[Diagnosis]:
    """Yield a diagnosis if sampling the server timed out."""
    if not isinstance(activity, SamplingTimeout):
        return
    observation = (
        make_step("list the latest slow commands", commands.redis("slowlog", "get", "10")),
        "check the server's CPU usage. More workers would add load, and a restart can lose jobs",
    )
    yield Diagnosis.create(
        id="server.slow",
        severity=Severity.SERIOUS,
        title="the server responds too slowly to be checked",
        summary=activity.reason,
        impact="If workers wait as long for their replies, jobs are delayed and may stall.",
        causes=UNCONFIRMED,
        steps=observation,
    )
