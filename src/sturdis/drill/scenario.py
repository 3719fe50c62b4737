"""The drill file format: hypothesis, fault, load and expected results.

The built-in drills are in `sturdis/drill/scenarios/`. `sturdis drill run` also accepts the path of
a custom file.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from math import isnan
from typing import Annotated, get_args

import msgspec

from sturdis import errors
from sturdis.drill import durations, fault_options
from sturdis.drill.fault_options import (
    MILLISECONDS_METADATA,
    SECONDS_METADATA,
    Fault,
    Milliseconds,
    Seconds,
)
from sturdis.drill.load.plan import JobKind
from sturdis.errors import DrillError
from sturdis.model.report import Verdict
from sturdis.model.spec import document, yaml_lines
from sturdis.model.spec.yaml_lines import KeyPath, ParsedYaml, YamlProblem


class Capability(Enum):
    """An operation that a target may support. The value is the name used in drill files."""

    KILL = "kill"
    """Send signals to the server's process."""
    RESTART = "restart"
    """Restart the server, either directly or through its supervisor."""
    PRELOAD = "preload"
    """Run the server with the LD_PRELOAD shim, for power cuts and for fsync and clock faults."""
    SMALL_DISK = "small disk"
    """Store the data on a small disk (a few MiB)."""
    DATA_FILES = "data files"
    """Modify the data files while the server is stopped."""
    OTHER_SERVER = "other server"
    """Start another version of the server on the same data."""
    SET_CONFIGURATION = "set configuration"
    """Change settings at runtime with CONFIG SET."""
    MEMORY_LIMIT = "memory limit"
    """Run the server under a cgroup memory limit, and count OOM kills."""
    PROXY = "proxy"
    """Route clients through a proxy to simulate latency and dropped connections."""
    FIREWALL = "firewall"
    """Drop packets with nftables."""
    FILE_LIMIT = "file limit"
    """Run the server with an open file limit."""
    DELETE_POD = "delete pod"
    """Delete the server's pod."""
    NODE = "node"
    """Power the server's node off and on."""


Capabilities = Mapping[Capability, str]
"""Maps each capability to why it is unavailable, or to an empty string if available.

Capabilities that are not listed are unsupported."""


UNSUPPORTED_REASON = "not supported on this kind of server"
"""The reason reported for a capability that is not in a target's `Capabilities`."""


def find_missing_capabilities(needed: Sequence[Capability], has: Capabilities) -> list[str]:
    """Return each required capability that the target lacks, with the reason."""
    reasons = {capability: has.get(capability, UNSUPPORTED_REASON) for capability in needed}
    return [f"{capability.value}: {why}" for capability, why in reasons.items() if why]


Measurements = Mapping[str, float | None]
"""Maps each metric name to a count or seconds, or to None if it was not measured."""


NO_EFFECT_METRIC = "unmet"
"""Name of the metric that counts rounds in which the fault had no effect."""


class MetricExpectation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The limits that a metric must satisfy.

    Raises:
        ValueError: The limits allow every value or none. msgspec adds the location.
    """

    equals: float | None = None
    at_least: float | None = None
    at_most: float | None = None
    of: str = ""
    """Name of the metric to display as the total next to this one."""

    def __post_init__(self) -> None:
        """Reject expectations that are always or never satisfied."""
        bounds = (self.equals, self.at_least, self.at_most)
        limits = [limit for limit in bounds if limit is not None]
        if not limits:
            raise ValueError(
                "must set `equals`, `at_least` or `at_most`, because otherwise any value would pass"
            )
        if any(map(isnan, limits)):
            raise ValueError("the limits must be numbers")
        if not any(map(self.is_satisfied_by, limits)):
            raise ValueError(f"no value can be {self}")

    def __str__(self) -> str:
        """Format the limits, e.g. `at least 1 and at most 3`."""
        limits = (("", self.equals), ("at least ", self.at_least), ("at most ", self.at_most))
        return " and ".join(f"{word}{limit:g}" for word, limit in limits if limit is not None)

    def is_satisfied_by(self, figure: float) -> bool:
        """Return whether `figure` is within the limits."""
        return (
            (self.equals is None or figure == self.equals)
            and (self.at_least is None or figure >= self.at_least)
            and (self.at_most is None or figure <= self.at_most)
        )


AS_EXPECTED_MARKER = ", as expected: "
"""Text that appears in the reason when a metric is within its limits."""


def evaluate_metrics(
    figures: Measurements, expected: Mapping[str, MetricExpectation]
) -> list[tuple[Verdict, str]]:
    """Return a verdict and reason for each expected metric.

    The verdict is unknown if the metric was not measured or the fault had no effect.
    """
    findings: list[tuple[Verdict, str]] = []
    for name, expectation in expected.items():
        value = figures.get(name)
        if value is None:
            findings.append((Verdict.UNKNOWN, f"{name} was not measured (expected {expectation})"))
            continue
        description = f"{name} {value:g}{_format_total_suffix(expectation.of, figures)}"
        if expectation.is_satisfied_by(value):
            findings.append((Verdict.PASS, f"{description}{AS_EXPECTED_MARKER}{expectation}"))
        else:
            verdict = Verdict.UNKNOWN if name == NO_EFFECT_METRIC else Verdict.FAIL
            findings.append((verdict, f"{description}, but expected {expectation}"))
    return findings


def _format_total_suffix(name: str, metrics: Measurements) -> str:
    """Return a suffix with the metric's total, such as ` of 88 cuts`."""
    total = metrics.get(name)
    return "" if total is None else f" of {total:g} {name}"


Rate = Annotated[float, msgspec.Meta(ge=0, le=10_000)]
PositiveCount = Annotated[int, msgspec.Meta(ge=1, le=1000)]
NonNegativeCount = Annotated[int, msgspec.Meta(ge=0, le=1_000_000)]
DurationSeconds = Annotated[float, msgspec.Meta(le=3600, extra=SECONDS_METADATA)]
IntervalMs = Annotated[int, msgspec.Meta(ge=100, le=600_000, extra=MILLISECONDS_METADATA)]

MAX_ROUNDS = 10_000
"""Maximum number of rounds. A higher value is probably a typo, as each round takes seconds."""


class LoadSpec(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Producer and worker settings for a drill, copied into each `LoadPlan`."""

    rate: Rate = 50.0
    """Jobs added per second, divided among the load generators."""
    mix: Annotated[tuple[JobKind, ...], msgspec.Meta(min_length=1)] = tuple(JobKind)
    workers: PositiveCount = 1
    """Number of workers per queue in each load generator."""
    jobs_at_once: PositiveCount = 10
    """BullMQ's `concurrency`: the number of jobs that a worker processes in parallel."""
    work: Milliseconds = 5
    """Processing time per job, in milliseconds."""
    filling: Annotated[int, msgspec.Meta(ge=0, le=1 << 20)] = 0
    """Bytes of padding in each job's data."""
    longest_delay: Milliseconds = 500
    """Maximum delay of a delayed job, in milliseconds."""
    lock_duration: IntervalMs = 1000
    """`lockDuration` in milliseconds. BullMQ's default of 30,000 would delay the verdict by 90s."""
    stalled_interval: IntervalMs = 500
    """`stalledInterval` in milliseconds. BullMQ's default is 30,000."""
    most_stalls: NonNegativeCount = 100
    """The workers' `maxStalledCount`. BullMQ's default is 1.

    Drills use locks that are 30 times shorter than usual and inject faults every second, so a job
    can stall many times."""


class SteadyState(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Job counts required before the first fault. If not reached, the verdict is unknown."""

    acknowledged: NonNegativeCount = 10
    processed: NonNegativeCount = 5
    within: Seconds = 30.0
    """Timeout in seconds for reaching these job counts."""
    again: PositiveCount = 1
    """Number of new jobs that must be acknowledged after each fault is undone."""


class AllowedLoss(Enum):
    """Which losses of acknowledged jobs are tolerated, if the drill's log explains them."""

    NONE = "none"
    WINDOW = "window"
    """Jobs acknowledged shortly before a kill (within 2s, or the longest fsync plus 1s)."""
    DAMAGE = "damage"
    """Like `WINDOW`, plus jobs whose only copy was destroyed by the fault."""
    ALL = "all"
    """The fault destroys all data, and every lost job is reported."""


class PassCriteria(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The conditions for a drill to pass."""

    lost: AllowedLoss = AllowedLoss.NONE
    """Which losses are tolerated. The ledger's other rules (orphans, order) always apply."""
    figures: Mapping[str, MetricExpectation] = {}
    """Expected values of the ledger and fault metrics. See docs/drills.md#figures."""


class Scenario(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The definition of a drill."""

    name: str
    """The name used on the command line, in lowercase with hyphens."""
    hypothesis: str
    """A sentence describing the expected behavior, which the drill tries to disprove."""
    fault: Fault
    undo: str
    """Description of how the fault is undone, for documentation only."""
    needs: tuple[Capability, ...]
    expect: PassCriteria = PassCriteria()
    load: LoadSpec | None = LoadSpec()
    """Load settings, or None if the fault generates its own writes and no jobs are tracked."""
    steady: SteadyState = SteadyState()
    rounds: int = 3
    under_load: tuple[DurationSeconds, DurationSeconds] = (0.3, 1.5)
    """Range of seconds to run under load before each fault, sampled using the seed."""
    observe: DurationSeconds = 0.0
    """How long to leave the fault in place before undoing it, in seconds."""
    serves_again_within: Seconds = 60.0
    """Seconds to wait for the server to recover after a fault is undone."""


NAME_PATTERN = re.compile(r"[a-z0-9]+(-[a-z0-9]+)*")

ALLOWED_VALUES: Mapping[KeyPath, tuple[str, ...]] = {
    ("fault", "kind"): tuple(
        str(kind.__struct_config__.tag) for kind in get_args(fault_options.Fault)
    ),
    ("needs",): tuple(ability.value for ability in Capability),
    ("expect", "lost"): tuple(loss.value for loss in AllowedLoss),
    ("load", "mix"): tuple(kind.value for kind in JobKind),
}
"""Allowed values for each enum setting, keyed by its path in the file."""

_ERROR_LOCATION_PATTERN = re.compile(r" - at `(?:key in )?\$(?P<path>.*)`$")
_PATH_SEGMENT_PATTERN = re.compile(r"\.([A-Za-z_][\w-]*)|\[(\d+|\.\.\.)\]")
_UNKNOWN_FIELD_PATTERN = re.compile(r"Object contains unknown field `(?P<field>.*)`")


def parse_scenario(text: str, *, source: str) -> Scenario:
    """Parse a drill from `text`, which was read from the file `source`.

    Raises:
        DrillError: `drill.invalid`, with a line number for each problem.
        FormatError: `format.newer`.
    """
    parsed, problems = document.read(text, "drill", source=source)
    if not problems:
        parsed, problems = durations.convert(parsed, Scenario)
    if not problems:
        try:
            scenario = msgspec.convert(parsed.plain, Scenario)
        except msgspec.ValidationError as error:
            problems = [_convert_validation_error(str(error), parsed)]
        else:
            problems = list(_find_invalid_values(scenario, parsed))
            if not problems:
                return scenario
    count = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
    raise DrillError(
        "drill.invalid",
        f"{count} in the drill {source}",
        why="\n".join(map(str, sorted(problems))),
        do=f"correct {source}. See docs/drills.md for a description of every field",
    )


def _convert_validation_error(message: str, parsed: ParsedYaml) -> YamlProblem:
    """Convert a msgspec error to a problem with a line number and a spelling suggestion."""
    location = _ERROR_LOCATION_PATTERN.search(message)
    path = _parse_path(location["path"]) if location else ()
    what = message[: location.start()] if location else message
    prefix = f"{yaml_lines.format_key_path(path)}: " if path else ""
    if unknown := _UNKNOWN_FIELD_PATTERN.fullmatch(what):
        allowed_keys = _get_allowed_keys(path, parsed)
        hint = f"; {errors.did_you_mean(unknown['field'], allowed_keys)}" if allowed_keys else ""
        key = (*path, unknown["field"])
        what = f'{prefix}unknown key "{unknown["field"]}"{hint}'
        return YamlProblem(parsed.get_line_number(key, key=True), what)
    value = _get_value_at(parsed.plain, path)
    allowed = ALLOWED_VALUES.get(tuple(part for part in path if isinstance(part, str)), ())
    is_enum_value = bool(allowed) and isinstance(value, str)
    hint = f"; {errors.did_you_mean(str(value), allowed)}" if is_enum_value else ""
    return YamlProblem(parsed.get_line_number(path), prefix + what[:1].lower() + what[1:] + hint)


def _get_value_at(value: object, path: KeyPath) -> object:
    for part in path:
        if isinstance(value, Mapping):
            value = value.get(part)
        elif isinstance(value, list) and isinstance(part, int):
            value = value[part]
    return value


def _parse_path(text: str) -> KeyPath:
    parts = (step.groups() for step in _PATH_SEGMENT_PATTERN.finditer(text))
    return tuple(key or int(index) for key, index in parts if index != "...")


def _get_allowed_keys(path: KeyPath, parsed: ParsedYaml) -> tuple[str, ...]:
    """Return the keys that are allowed at `path`."""
    if not path:
        return _get_field_names(Scenario)
    field_types = {field.name: field.type for field in msgspec.structs.fields(Scenario)}
    if len(path) > 1 or path[0] not in field_types:
        return ()
    kinds = get_args(field_types[path[0]]) or (field_types[path[0]],)
    structs = [
        kind for kind in kinds if isinstance(kind, type) and issubclass(kind, msgspec.Struct)
    ]
    if path == ("fault",):
        tag = _get_value_at(parsed.plain, ("fault", "kind"))
        structs = [struct for struct in structs if struct.__struct_config__.tag == tag]
    return _get_field_names(structs[0]) if structs else ()


def _get_field_names(kind: type[msgspec.Struct]) -> tuple[str, ...]:
    return tuple(field.name for field in msgspec.structs.fields(kind))


def _find_invalid_values(scenario: Scenario, parsed: ParsedYaml) -> Iterator[YamlProblem]:
    """Yield a problem for each value that is well-formed but invalid."""
    min_seconds, max_seconds = scenario.under_load
    checks = (
        (
            not NAME_PATTERN.fullmatch(scenario.name),
            ("name",),
            "may only contain lowercase letters, digits and hyphens",
        ),
        (not scenario.hypothesis.strip(), ("hypothesis",), "must describe the expected outcome"),
        (not scenario.undo.strip(), ("undo",), "must describe how the fault is undone"),
        (
            not 1 <= scenario.rounds <= MAX_ROUNDS,
            ("rounds",),
            f"must be from 1 to {MAX_ROUNDS:,}",
        ),
        (
            not 0 <= min_seconds <= max_seconds,
            ("under_load",),
            "must be the shortest time followed by the longest",
        ),
        (scenario.observe < 0, ("observe",), "must be 0 or more seconds"),
        (
            scenario.load is None and not scenario.expect.figures,
            ("expect",),
            "must list the expected figures, because the drill has no load",
        ),
    )
    for is_invalid, path, message in checks:
        if is_invalid:
            yield YamlProblem(
                parsed.get_line_number(path), f"{yaml_lines.format_key_path(path)}: {message}"
            )
