"""Says what a run will cost, where a provider bills each command."""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from sturdis.cli.shared.output import Output


class Cost(NamedTuple):
    """An upper estimate of the Redis commands that a verb sends. A test checks the figures."""

    fixed: int
    per_queue: int
    per_key: float = 0.0
    """Commands per key on the server; 0 unless the verb reads every job."""


COSTS: Mapping[str, Cost] = {
    "verify": Cost(400, 50),
    "doctor": Cost(700, 500),
    "advise": Cost(500, 100),
    "probe": Cost(100, 200),
    "queues": Cost(50, 50),
    "queues check": Cost(100, 100, 3),
    "queues repair": Cost(100, 100, 3),
    "queues memory": Cost(100, 150, 6),
    "queues export": Cost(100, 100, 4),
    "queues find": Cost(100, 50, 4),
    "queues clean": Cost(100, 500, 6),
}
"""Other verbs send a few commands for each job that they are given."""

KEYS_A_STEP = 1_000
"""Keys covered by one SCAN call."""


def describe(provider: str, verb: str, keys: int | None) -> str | None:
    """Return a line on the commands that a verb will send; None: it has no estimate."""
    cost = COSTS.get(verb)
    if cost is None:
        return None
    commands = cost.fixed + (cost.per_key + 2 / KEYS_A_STEP) * (keys or 0)
    more = f"{cost.per_queue} per queue"
    if keys is None and cost.per_key:
        more += f" and {cost.per_key:g} per key"
    return (
        f"Note: {provider} may bill for each Redis command. Sturdis will send up to about "
        f"{round(commands, -1):,.0f} commands, plus {more}."
    )


def announcer(output: Output, verb: Sequence[str]) -> Callable[[str, int | None], None]:
    """Return a callback that prints a verb's cost once, given the provider and the key count."""
    is_printed = False

    def announce(provider: str, keys: int | None) -> None:
        nonlocal is_printed
        if verb and not is_printed and (line := describe(provider, verb[0], keys)):
            is_printed = True
            output.aside(line)

    return announce
