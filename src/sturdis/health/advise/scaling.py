"""Decide whether to scale, and describe the options and their trade-offs."""

from collections.abc import Sequence

from msgspec import Struct

from sturdis.health.advise import resource_headroom
from sturdis.health.advise.resource_headroom import MIN_SAFE_HEADROOM, Headroom
from sturdis.health.advise.workload import Workload
from sturdis.model.bullmq.coverage import FULL_COVERAGE, SearchCoverage
from sturdis.model.commands import DEFAULT_COMMANDS


class ScalingOption(Struct, frozen=True):
    """An option for scaling a deployment."""

    to: str
    helps: frozenset[str]
    """The resources that gain headroom with this option."""
    gain: str
    jobs: str
    """The risk of losing jobs with this option."""
    work: str
    """The effort required to adopt this option."""


SCALING_OPTIONS: Sequence[ScalingOption] = (
    ScalingOption(
        to="a larger server",
        helps=frozenset({"memory", "disk", "connections"}),
        gain="More memory, more disk space or a faster core. Additional cores barely help.",
        jobs=(
            f"None if you move the jobs with `{DEFAULT_COMMANDS.sturdis('migrate')}`. A restart "
            "or a plan change may "
            f"empty the server, so run `{DEFAULT_COMMANDS.sturdis('queues export')}` first and "
            f"`{DEFAULT_COMMANDS.sturdis('queues restore')}` "
            "afterward."
        ),
        work="Increase memory.limit and storage.size in sturdis.yaml.",
    ),
    ScalingOption(
        to="several servers that split the queues",
        helps=frozenset(
            {"memory", "disk", "connections", "processor", "benchmark", "restart", "fork"}
        ),
        gain="Each server adds a core and holds only part of the data.",
        jobs="None if you drain each queue before you move its workers and producers.",
        work=(
            "Add another connection to your application. All queues of a flow must stay on one "
            "server."
        ),
    ),
    ScalingOption(
        to="Sentinel with two replicas",
        helps=frozenset({"restart"}),
        gain=(
            "A replica takes over within seconds, without reloading the data. Throughput does not "
            "increase."
        ),
        jobs=(
            "A failover loses jobs that have not reached a replica yet, for example if replication "
            "stalled before the failure."
        ),
        work=(
            "Set `topology: sentinel` in sturdis.yaml and run "
            f"`{DEFAULT_COMMANDS.sturdis('apply')}`. This deploys "
            "three servers and three Sentinels. Clients keep the same address."
        ),
    ),
    ScalingOption(
        to="Valkey or Redis Cluster",
        helps=frozenset(
            {"memory", "disk", "connections", "processor", "benchmark", "restart", "fork"}
        ),
        gain="The same as several servers, but behind one address.",
        jobs=(
            "Each shard has the same risk as a Sentinel deployment. You must drain the queues to "
            "migrate."
        ),
        work=(
            "Run six servers, and add a hash tag such as {mails} to each queue name. All "
            "queues of a "
            "flow must share one tag."
        ),
    ),
    ScalingOption(
        to="Dragonfly",
        helps=frozenset({"fork"}),
        gain=(
            "No pauses are caused by forking. On 2 cores, Dragonfly processed 0.6 to 1.4 times "
            "as many jobs as Redis 7, not 25 times as many. It was not measured on more cores."
        ),
        jobs=(
            "A crash loses all jobs added since the last snapshot. Snapshots are at least a minute "
            "apart."
        ),
        work=(
            "Deploy it with its operator "
            f"(`{DEFAULT_COMMANDS.sturdis('render', '--as', 'dragonfly')}`). Use a "
            "single thread, "
            "or add a hash tag to each queue name."
        ),
    ),
)
"""The options that `advise` suggests. See docs/move-or-scale.md#alternatives for data."""


class ScalingVerdict(Struct, frozen=True):
    """Whether the current server has enough capacity, with an explanation."""

    stay: bool | None
    """True if the server is sufficient, False if it needs scaling, or None if unknown."""
    text: str
    """The headline and the next step, as one paragraph."""
    headline: str = ""
    next_step: str = ""


def _build_verdict(
    headline: str, next_step: str = "", *, stay: bool | None = None
) -> ScalingVerdict:
    return ScalingVerdict(stay, f"{headline}. {next_step}".rstrip(), headline, next_step)


ADD_MASTERS_OPTION = ScalingOption(
    to="more masters",
    helps=frozenset({"memory", "disk", "connections", "processor", "benchmark", "restart", "fork"}),
    gain=(
        "Each master adds a core and holds only part of the data. A single queue always "
        "stays on one "
        "master."
    ),
    jobs="None, but a queue's scripts are rejected while its hash slot is moving.",
    work="Add a node, and move the hash slots of busy queues to it.",
)
"""The option for scaling out a Redis Cluster."""


def find_scaling_options(
    found: Sequence[Headroom], *, is_cluster: bool = False
) -> tuple[ScalingOption, ...]:
    """Return the scaling options that relieve the first bottleneck."""
    bottleneck = resource_headroom.find_bottleneck(found)
    moves = (SCALING_OPTIONS[0], ADD_MASTERS_OPTION) if is_cluster else SCALING_OPTIONS
    return tuple(
        option for option in moves if bottleneck is not None and bottleneck.name in option.helps
    )


def evaluate_capacity(
    found: Sequence[Headroom],
    load: Workload,
    *,
    is_replica: bool,
    coverage: SearchCoverage = FULL_COVERAGE,
) -> ScalingVerdict:
    """Decide whether the server has enough headroom, and suggest a first step if not."""
    bottleneck = resource_headroom.find_bottleneck(found)
    if is_replica:
        return _build_verdict(
            "Cannot estimate capacity: this server is a replica", "Measure its master instead."
        )
    if bottleneck is None or bottleneck.times is None:
        return _build_verdict(
            "Cannot estimate capacity: the server does not report any of the required metrics"
        )
    if coverage.has_missing_nodes and bottleneck.times >= MIN_SAFE_HEADROOM:
        return _build_verdict(
            "Cannot estimate capacity: the masters that responded have spare capacity, but "
            "the others could not be measured"
        )
    # A full server is idle because it rejects jobs, and memory needs no load to be measured.
    is_full = bottleneck.name == "memory" and bottleneck.times < MIN_SAFE_HEADROOM
    if not (load.added or load.finished or is_full):
        scope = "" if coverage.is_complete else " in the queues that were found"
        return _build_verdict(
            "Cannot estimate capacity: no jobs were added or finished in "
            f"{load.seconds:.0f}s{scope}",
            "Run the command during a busy period, or measure for longer with --seconds.",
        )
    options = find_scaling_options(found, is_cluster=coverage.nodes > 1)
    multiple = format_headroom(bottleneck.times)
    capacity = f"{multiple} the current load (limiting resource: {bottleneck.name})"
    names = ", or ".join(option.to for option in options)
    if bottleneck.times >= MIN_SAFE_HEADROOM:
        return _build_verdict(
            f"No need to scale: capacity is {capacity}",
            f"When capacity drops below {MIN_SAFE_HEADROOM:.0f}x, switch to {names}.",
            stay=True,
        )
    return _build_verdict(
        f"Time to scale up, because capacity is only {capacity}",
        f"Apply any tuning tips first. If that is not enough, switch to {names}.",
        stay=False,
    )


def format_headroom(times: float) -> str:
    """Format headroom as a multiple of the current load, e.g. `2.5x` or `over 100x`."""
    max_shown = 100
    decimal_limit = 10
    if times > max_shown:
        return f"over {max_shown}x"
    return f"{times:.1f}x" if times < decimal_limit else f"{times:.0f}x"
