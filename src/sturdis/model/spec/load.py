"""Locate and load the config file."""

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from sturdis.errors import FormatError, SpecError
from sturdis.model.spec import Spec
from sturdis.text import decoding
from sturdis.text.env_values import parse_text, read_variable
from sturdis.text.logs import Logger
from sturdis.text.units import parse_duration

if TYPE_CHECKING:
    from sturdis.model.spec.file import SpecFile

logger = Logger(__name__)


SPEC_FILE = "sturdis.yaml"
"""The config file that is read from the current directory by default."""

ALTERNATE_SPEC_FILE = "sturdis.yml"
"""Alternative name for the default config file."""

SPEC_ENV_VAR = "STURDIS_SPEC"
"""Environment variable that holds the path of the config file."""


def load_spec(path: Path | None = None, environment: str | None = None) -> Spec:
    """Load the config from `path`, STURDIS_SPEC or the current directory, in that order.

    Return the defaults if no file is found.

    Args:
        path: Path to the config file.
        environment: The environment to load, or None for the base configuration.

    Raises:
        SpecError: The file is unreadable (`spec.unreadable`) or invalid
            (`spec.invalid`). Lists all problems by line.
        UsageError: The environment does not exist (`usage`).
        FormatError: The file uses a newer format (`format.newer`).
    """
    return load_with_retention(path, environment)[0]


def load_with_retention(
    path: Path | None = None, environment: str | None = None
) -> tuple[Spec, float | None]:
    """Like `load_spec`, but also return `archive.keep` in seconds if it is set explicitly.

    Raises:
        SturdisError: Same as `load_spec`.
    """
    path = path or _get_path_from_env() or _find_in_cwd()
    if path is None and environment is None:
        logger.debug("config: no file found, using the defaults")
        return Spec(), None  # the usual case, without importing YAML
    deployment = load_spec_file(path).get_deployment(environment)
    keep = deployment.spec.archive.keep if deployment.find_origin(("archive", "keep")) else None
    return deployment.spec, None if keep is None else parse_duration(keep)


STDIN_PATH = "-"
"""Special path for reading from standard input."""


def load_spec_file(path: Path | None = None) -> "SpecFile":
    """Load a config file, using the same search order as `load_spec`.

    Raises:
        SpecError: `spec.unreadable`, or `spec.invalid` with all problems and their lines.
        FormatError: `format.newer`.
    """
    from sturdis.model.spec import file as specfile

    path = path or _get_path_from_env() or _find_in_cwd()
    if path is None:
        logger.debug("config: no file found, using the defaults")
        return specfile.read("", source="the default config")
    logger.debug("config: %s, from %s", path, _describe_origin(path))
    return specfile.read(_read_text(path), source=str(path))


def load_rules() -> tuple[Spec, SpecError | FormatError | None]:
    """Load the default config's `expect` and `ignore` rules, along with any load error.

    A server specified by address is not compared with the config, so the valid rules still apply if
    the file has errors.
    """
    if (
        read_variable(os.environ, SPEC_ENV_VAR, parse_text) == STDIN_PATH
    ):  # it can be read only once
        return Spec(), None
    try:
        return load_spec(), None
    except FormatError as error:
        return Spec(), error
    except SpecError as error:
        from sturdis.model.spec.salvage import salvage_rules

        with suppress(SpecError):
            if path := _get_path_from_env() or _find_in_cwd():
                return salvage_rules(_read_text(path)), error
        return Spec(), error


def has_default_file() -> bool:
    """Return whether STURDIS_SPEC or the current directory provides a config file."""
    return bool(_get_path_from_env()) or any(map(os.path.lexists, (SPEC_FILE, ALTERNATE_SPEC_FILE)))


def get_duplicate_file_warning() -> str:
    """Return a warning if both sturdis.yaml and sturdis.yml exist, or an empty string.

    No warning is returned if the files differ, since loading them raises an error.
    """
    if _get_path_from_env() or not os.path.lexists(ALTERNATE_SPEC_FILE):
        return ""
    try:
        if _find_in_cwd() != Path(SPEC_FILE) or Path(SPEC_FILE).samefile(ALTERNATE_SPEC_FILE):
            return ""
    except SpecError:
        return ""
    return (
        f"this directory contains both {SPEC_FILE} and an identical {ALTERNATE_SPEC_FILE}. "
        "Remove one "
        "of them"
    )


def _find_in_cwd() -> Path | None:
    """Find the config file in the current directory, even if it is a broken symlink."""
    paths = [Path(name) for name in (SPEC_FILE, ALTERNATE_SPEC_FILE) if os.path.lexists(name)]
    if len(paths) > 1 and _read_text(paths[0]) != _read_text(paths[1]):
        raise SpecError(
            "spec.invalid",
            f"this directory contains both {SPEC_FILE} and {ALTERNATE_SPEC_FILE}",
            why="their contents differ, so it is not clear which one to use",
            do=f"remove one of them, or select one with --spec {SPEC_FILE} or "
            f"{SPEC_ENV_VAR}={SPEC_FILE}",
        )
    return paths[0] if paths else None


def _read_text(path: Path) -> str:
    from sturdis.model.spec import file as specfile

    try:
        with sys.stdin.buffer if str(path) == STDIN_PATH else path.open("rb") as file:
            return decoding.read_text(file, specfile.MAX_BYTES)
    except OSError as error:
        raise _unreadable_file_error(path, error.strerror or str(error)) from error
    except decoding.EncodingError as error:
        raise _unreadable_file_error(path, str(error), decoding.ENCODING_ADVICE) from error


def _describe_origin(path: Path) -> str:
    if path == _get_path_from_env():
        return SPEC_ENV_VAR
    if str(path) in (SPEC_FILE, ALTERNATE_SPEC_FILE):
        return "the current directory"
    return "--spec, the rendered manifests or the caller"


def _get_path_from_env() -> Path | None:
    path = read_variable(os.environ, SPEC_ENV_VAR, parse_text)
    return Path(path) if path else None


def _unreadable_file_error(path: Path, why: str, do: str = "") -> SpecError:
    return SpecError(
        "spec.unreadable",
        f"cannot read the config file {path}",
        why=why,
        do=do or "pass another file with --spec FILE, or use the defaults with --spec /dev/null",
    )
