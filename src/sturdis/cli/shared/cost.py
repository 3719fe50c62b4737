"""Estimate the cost of a run on providers that bill per Redis command."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from sturdis.cli.shared.output import Output


class CommandCost(NamedTuple):
    """Upper estimate of the Redis commands a subcommand sends, verified by a test."""

    fixed: int
    per_queue: int
    per_key: float = 0.0
    """Commands per key on the server, or 0 unless the subcommand reads every job."""


COSTS: Mapping[str, CommandCost] = {
    "verify": CommandCost(400, 50),
    "doctor": CommandCost(700, 500),
    "advise": CommandCost(500, 100),
    "probe": CommandCost(100, 200),
    "queues": CommandCost(50, 50),
    "queues check": CommandCost(100, 100, 3),
    "queues repair": CommandCost(100, 100, 3),
    "queues memory": CommandCost(100, 150, 6),
    "queues export": CommandCost(100, 100, 4),
    "queues find": CommandCost(100, 50, 4),
    "queues clean": CommandCost(100, 500, 6),
}
"""Cost per subcommand. Unlisted subcommands send only a few commands per job."""

KEYS_PER_SCAN = 1_000
"""Number of keys covered by one SCAN call."""


def describe(provider: str, verb: str, keys: int | None) -> str | None:
    """Describe how many Redis commands a subcommand sends, or return None if unknown."""
    cost = COSTS.get(verb)
    if cost is None:
        return None
    commands = cost.fixed + (cost.per_key + 2 / KEYS_PER_SCAN) * (keys or 0)
    variable_cost = f"{cost.per_queue} per queue"
    if keys is None and cost.per_key:
        variable_cost += f" and {cost.per_key:g} per key"
    return (
        f"Note: {provider} may bill for each Redis command. Sturdis will send up to about "
        f"{round(commands, -1):,.0f} commands, plus {variable_cost}."
    )


def make_cost_reporter(output: Output, verb: Sequence[str]) -> Callable[[str, int | None], None]:
    """Return a callback that takes the provider and key count, and prints the cost once."""
    is_printed = False

    def announce(provider: str, keys: int | None) -> None:
        nonlocal is_printed
        if verb and not is_printed and (line := describe(provider, verb[0], keys)):
            is_printed = True
            output.info(line)

    return announce
