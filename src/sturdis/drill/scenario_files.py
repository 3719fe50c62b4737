"""Load built-in and user-defined drill files."""

from functools import cache
from pathlib import Path

from sturdis import errors
from sturdis.drill import scenario
from sturdis.drill.scenario import Scenario
from sturdis.errors import DrillError
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.spec import yaml_lines
from sturdis.text import decoding

SCENARIOS_DIR = Path(__file__).with_name("scenarios")
"""Directory of built-in drills, with one YAML file named after each drill."""


@cache
def load_builtin_scenarios() -> tuple[Scenario, ...]:
    """Return all built-in drills, sorted by name."""
    return tuple(map(_read, sorted(SCENARIOS_DIR.glob("*.yaml"))))


def load_scenario(named: str) -> Scenario:
    """Load a drill by name or file path.

    Raises:
        DrillError: `drill.unknown`, `drill.unreadable` or `drill.invalid`.
    """
    if named.endswith((".yaml", ".yml")) or "/" in named:
        return _read(Path(named))
    paths = {path.stem: path for path in sorted(SCENARIOS_DIR.glob("*.yaml"))}
    if named in paths:
        return _read(paths[named])
    raise DrillError(
        "drill.unknown",
        f"unknown drill {named!r}",
        why=errors.did_you_mean(named, paths),
        do="pass a path ending in .yaml to run your own drill, or list the built-in drills:\n"
        f"  {DEFAULT_COMMANDS.sturdis('drill list')}",
    )


def _read(path: Path) -> Scenario:
    text = read_yaml(
        path,
        "drill",
        do="pass a readable YAML file, or choose a built-in drill:\n"
        f"  {DEFAULT_COMMANDS.sturdis('drill list')}",
    )
    return scenario.parse_scenario(text, source=str(path))


def read_yaml(path: Path, kind: str, *, do: str) -> str:
    """Return a file's text, reading only enough of an oversized file to reject it.

    Args:
        path: The file to read.
        kind: The file type to show in error messages, such as `drill`.
        do: The hint to show if the file cannot be read.

    Raises:
        DrillError: `drill.unreadable`.
    """
    try:
        with path.open("rb") as file:
            return decoding.read_text(file, yaml_lines.MAX_BYTES)
    except (OSError, ValueError) as error:
        raise DrillError(
            "drill.unreadable",
            f"cannot read the {kind} {path}",
            why=getattr(error, "strerror", None) or str(error),
            do=decoding.ENCODING_ADVICE if isinstance(error, decoding.EncodingError) else do,
        ) from error
