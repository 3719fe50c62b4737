"""Dates the findings that rest on a counter of the server, which only ever rises.

Doctor cannot tell when such a counter last rose. `watch` can, so the finding ends and may return.
"""

from msgspec.structs import replace

from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.verify.checks.server import CLIENTS_WARN
from sturdis.health.watch.rounds import Round
from sturdis.model import replies
from sturdis.model.report import Severity

CALM_ROUNDS = 10
"""Rounds without a rise after which the finding is over."""

Rises = dict[str, tuple[int, int]]
"""By the id of its finding: a counter's last value, and for how many rounds it has not risen."""


def _counts(master: ServerActivity) -> dict[str, int]:
    return {
        "keys.evicted": master.number("evicted_keys"),
        "keys.flushed": replies.calls(master.after, "flushall", "flushdb"),
        "persistence.fsync": master.number("aof_delayed_fsync"),
        "clients": master.number("rejected_connections"),
    }


def dated(round_: Round, rises: Rises) -> Round:
    """Update `rises`, and return the round without the findings that are over.

    A counter that is seen for the first time may have risen just now.
    """
    masters = [_counts(master) for master in round_.masters]
    for name in masters[0] if masters else ():
        count, (before, calm) = sum(counts[name] for counts in masters), rises.get(name, (0, 0))
        rises[name] = count, 0 if count > before else calm + 1
    is_crowded = any(
        100 * master.number("connected_clients") > CLIENTS_WARN * master.number("maxclients") > 0
        for master in round_.masters
    )
    current = []
    for finding in round_.diagnoses.found:
        count, calm = rises.get(finding.id, (0, 0))
        if not count or (finding.id == "clients" and is_crowded):
            current += [] if finding.is_over else [finding]
        elif calm < CALM_ROUNDS:
            # Doctor calls rejections past unless they occur within its own two seconds.
            acute = replace(finding, severity=Severity.SERIOUS, is_over=False)
            current.append(acute if finding.id == "clients" else finding)
    return replace(round_, diagnoses=replace(round_.diagnoses, found=current))
