"""Dates the findings that rest on a counter of the server, which only ever rises.

Doctor cannot tell when such a counter last rose. `watch` can, so the finding ends and may return.
"""

from collections import Counter

from msgspec.structs import replace

from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.verify.checks.server import CLIENTS_WARN
from sturdis.health.watch.rounds import Round
from sturdis.model import replies
from sturdis.model.report import Severity
from sturdis.text.logs import Logger

logger = Logger(__name__)

CALM_ROUNDS = 10
"""Rounds without a rise after which the finding is over."""

CALM_CONNECTION_ROUNDS = 2
"""The same for rejected connections. Clients retry at once, so an outage has no quiet rounds."""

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
    # Without a connection no counter was read, and doctor's finding is about this moment.
    if not round_.masters:
        return round_

    totals: Counter[str] = Counter()
    for master in round_.masters:
        totals.update(_counts(master))
    for name, count in totals.items():
        previous_count, calm_rounds = rises.get(name, (0, 0))
        # A lower count has risen from zero since a restart.
        has_restarted = 0 < count < previous_count and len(round_.masters) == 1
        if count > previous_count or has_restarted:
            rises[name] = (count, 0)
        else:
            rises[name] = (count, calm_rounds + 1)

    is_crowded = any(map(_is_near_client_limit, round_.masters))
    current = []
    for finding in round_.diagnoses.found:
        count, calm_rounds = rises.get(finding.id, (0, 0))
        if not count or (finding.id == "clients" and is_crowded):
            # The finding does not rest on a counter, so doctor knows whether it is over.
            if not finding.is_over:
                current.append(finding)
        elif calm_rounds >= (CALM_CONNECTION_ROUNDS if finding.id == "clients" else CALM_ROUNDS):
            logger.debug("%s: over, because its counter no longer rises", finding.id)
        elif finding.id == "clients":
            # Doctor treats rejections as past unless they occur within its own two seconds.
            current.append(replace(finding, severity=Severity.SERIOUS, is_over=False))
        else:
            current.append(finding)
    return replace(round_, diagnoses=replace(round_.diagnoses, found=current))


def _is_near_client_limit(master: ServerActivity) -> bool:
    limit = master.number("maxclients")
    return limit > 0 and 100 * master.number("connected_clients") > CLIENTS_WARN * limit
