"""Expires findings that are based on cumulative server counters.

A single `doctor` run cannot tell when a counter last increased. `watch` can, so these findings can
be resolved and raised again later.
"""

from collections import Counter

from msgspec.structs import replace

from sturdis.health.doctor.facts import ServerActivity
from sturdis.health.verify.checks.server import CLIENTS_WARN_PERCENT
from sturdis.health.watch.rounds import CheckRound
from sturdis.model import replies
from sturdis.model.report import Severity
from sturdis.text.logs import Logger

logger = Logger(__name__)

QUIET_CHECKS_TO_RESOLVE = 10
"""Number of checks without a counter increase before a finding is resolved."""

CONNECTION_QUIET_CHECKS = 2
"""A lower threshold for rejected connections. Clients retry immediately, so the counter rises on
every check during an outage."""

CounterStates = dict[str, tuple[int, int]]
"""Maps a finding ID to its counter's last value and the number of checks since it increased."""


def _read_counters(master: ServerActivity) -> dict[str, int]:
    return {
        "keys.evicted": master.get_info_number("evicted_keys"),
        "keys.flushed": replies.sum_command_stats(master.after, "flushall", "flushdb"),
        "persistence.fsync": master.get_info_number("aof_delayed_fsync"),
        "clients": master.get_info_number("rejected_connections"),
    }


def expire_counter_findings(round_: CheckRound, rises: CounterStates) -> CheckRound:
    """Update the counter states in `rises` and drop resolved findings from the check.

    A counter seen for the first time is assumed to have just increased, except for rejected
    connections, which leave no lasting damage.
    """
    # Without a connection there are no counters, and doctor's finding is current.
    if not round_.masters:
        return round_

    totals: Counter[str] = Counter()
    for master in round_.masters:
        totals.update(_read_counters(master))
    if not any(master.get_counter_delta("rejected_connections") for master in round_.masters):
        rises.setdefault("clients", (totals["clients"], CONNECTION_QUIET_CHECKS))
    for name, count in totals.items():
        previous_count, quiet_checks = rises.get(name, (0, 0))
        # A lower count means that the server restarted and the counter has risen from zero.
        has_restarted = 0 < count < previous_count and len(round_.masters) == 1
        if count > previous_count or has_restarted:
            rises[name] = (count, 0)
        else:
            rises[name] = (count, quiet_checks + 1)

    is_near_limit = any(map(_is_near_client_limit, round_.masters))
    current = []
    for finding in round_.diagnoses.found:
        count, quiet_checks = rises.get(finding.id, (0, 0))
        if not count or (finding.id == "clients" and is_near_limit):
            # This finding is not counter-based, so rely on doctor's result.
            if not finding.is_over:
                current.append(finding)
        elif quiet_checks >= (
            CONNECTION_QUIET_CHECKS if finding.id == "clients" else QUIET_CHECKS_TO_RESOLVE
        ):
            logger.debug("%s: over, because its counter no longer rises", finding.id)
        elif finding.id == "clients":
            # Doctor treats rejections as resolved unless they occur during its two-second sample.
            current.append(replace(finding, severity=Severity.SERIOUS, is_over=False))
        else:
            current.append(finding)
    return replace(round_, diagnoses=replace(round_.diagnoses, found=current))


def _is_near_client_limit(master: ServerActivity) -> bool:
    limit = master.get_info_number("maxclients")
    return (
        limit > 0
        and 100 * master.get_info_number("connected_clients") > CLIENTS_WARN_PERCENT * limit
    )
