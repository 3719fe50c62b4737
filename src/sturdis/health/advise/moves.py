"""The ways to scale, their costs, and whether it is time."""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.health.advise import room
from sturdis.health.advise.room import COMFORTABLE, Room
from sturdis.health.advise.workload import Workload
from sturdis.model.bullmq.coverage import WHOLE, Coverage
from sturdis.text.invocation import sturdis


class Move(Struct, frozen=True):
    """A way to scale."""

    to: str
    helps: frozenset[str]
    """The resources whose headroom it raises."""
    gain: str
    jobs: str
    """The risk of losing jobs with this option."""
    work: str
    """The effort that this option takes."""


MOVES: Sequence[Move] = (
    Move(
        "a larger server",
        frozenset({"memory", "disk", "connections"}),
        "more memory, disk or a faster core; more cores hardly help",
        f"none if `{sturdis()} migrate` moves them. A restart or another plan may empty the "
        f"server: first `{sturdis()} queues export`, and afterwards `{sturdis()} queues restore`",
        "memory.limit and storage.size in the spec",
    ),
    Move(
        "more servers, each with some of the queues",
        frozenset({"memory", "disk", "connections", "processor", "benchmark", "restart", "fork"}),
        "one core, and a share of the data, for each",
        "none, if a queue is drained before its workers and producers change",
        "one more connection in the application; flows must stay on one server",
    ),
    Move(
        "Sentinel, with two replicas",
        frozenset({"restart"}),
        "a replica takes over in seconds instead of loading; no more jobs a second",
        "those that no replica had yet, as when the link to them froze before the failure",
        f"topology: sentinel in the spec, and {sturdis()} apply: three servers and three "
        "Sentinels; clients keep their address",
    ),
    Move(
        "Valkey or Redis Cluster",
        frozenset({"memory", "disk", "connections", "processor", "benchmark", "restart", "fork"}),
        "the same as several servers, at one address",
        "as with Sentinel, on each of its servers; queues must be drained to get there",
        "a hash tag in each queue's name, such as {mails}; a flow across queues needs one tag for "
        "all of them; six servers",
    ),
    Move(
        "Dragonfly",
        frozenset({"fork"}),
        "no fork. Not 25 times faster: 0.6 to 1.4 times as many jobs as Redis 7 on 2 cores; what "
        "many cores bring was not measured",
        "a kill loses all that were added since the last snapshot, which is a minute at best",
        f"its operator: {sturdis()} render --as dragonfly; one thread, or a hash tag in each "
        "queue's name",
    ),
)
"""The ways to scale that `advise` offers. Measurements: docs/move-or-scale.md#alternatives."""


class Verdict(Struct, frozen=True):
    """Whether the current server is enough, with the explanation."""

    stay: bool | None
    """True to stay, False to scale; None if the measurement cannot tell."""
    text: str


MORE_MASTERS = Move(
    "more masters",
    frozenset({"memory", "disk", "connections", "processor", "benchmark", "restart", "fork"}),
    "one core, and a share of the data, for each; one queue always stays on one master",
    "none, but a queue's scripts are refused while its slot moves",
    "add a node, and move the slots of busy queues to it",
)
"""The way to spread the load of a Redis Cluster."""


def helping(found: Sequence[Room], *, is_cluster: bool = False) -> tuple[Move, ...]:
    """Return the moves that relieve the first bottleneck."""
    bottleneck = room.first(found)
    moves = (MOVES[0], MORE_MASTERS) if is_cluster else MOVES
    return tuple(move for move in moves if bottleneck is not None and bottleneck.name in move.helps)


def judge(
    found: Sequence[Room], load: Workload, *, is_replica: bool, coverage: Coverage = WHOLE
) -> Verdict:
    """Return whether the server has enough headroom, and otherwise what to do first."""
    bottleneck = room.first(found)
    if is_replica:
        return Verdict(None, "this is a replica: the load of its master is what counts")
    if bottleneck is None or bottleneck.times is None:
        return Verdict(None, "unknown: the server reports none of the figures")
    if coverage.lacks_nodes and bottleneck.times >= COMFORTABLE:
        return Verdict(
            None, "the masters that answered have headroom, but one of the others may not"
        )
    if not load.added and not load.finished:
        among = "" if coverage.is_complete else " in the queues that were found"
        return Verdict(
            None,
            f"no job was added or finished in {load.seconds:.0f}s{among}, so this says nothing of "
            "a busy hour: run it in one, or for longer with --seconds",
        )
    options = helping(found, is_cluster=coverage.nodes > 1)
    times, names = shown(bottleneck.times), ", or ".join(move.to for move in options)
    if bottleneck.times >= COMFORTABLE:
        return Verdict(
            stay=True,
            text=f"stay: headroom is {times}, limited by the {bottleneck.name}. "
            f"When it falls below {COMFORTABLE:.0f}x, scale with {names}",
        )
    return Verdict(
        stay=False,
        text=f"scale up: headroom is only {times}, limited by the {bottleneck.name}. Apply the "
        f"tuning above; if that is not enough, scale with {names}",
    )


def shown(times: float) -> str:
    """Format headroom as a multiple of the current load: `2.5x`, `over 100x`."""
    most, exact = 100, 10
    if times > most:
        return f"over {most}x"
    return f"{times:.1f}x" if times < exact else f"{times:.0f}x"
