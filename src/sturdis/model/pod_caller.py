"""Lets a command that `--context` runs in a pod print commands and paths for the user's machine."""

import json
import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise

from sturdis.model.address import has_scheme

CALLER_ENV_VAR = "STURDIS_CALLER"

_DATABASE_URL_PATTERN = re.compile(r"rediss?://[^/]+/[1-9][0-9]*")
_PLACEHOLDERS = ("STORE", "TARGET")
_IMPLIED_OPTIONS = ("--archive", "--into", "--server", "--target")
_LOCAL_OPTIONS = (("--into", "DIR"), ("--server", "PATH"))
"""A command with one of these is meant to run without a cluster."""


@dataclass(frozen=True)
class PodCaller:
    """What the pod needs to know about the user's side."""

    options: Sequence[str]
    """The options that select the deployment, such as `--context prod`."""
    implied: Sequence[str]
    """The backup location and the server binary, which those options stand for."""
    state_prefix: str
    """The user's state directory with a final separator. New files are downloaded into it."""

    def encode(self) -> str:
        """Return the value of `CALLER_ENV_VAR`."""
        return json.dumps(asdict(self))

    def adapt_arguments(self, verb: str, args: Sequence[str]) -> Sequence[str]:
        """Replace the server and the backup location with the options that select them."""
        if verb == "archive run" or not set(_LOCAL_OPTIONS).isdisjoint(pairwise(args)):
            return args
        has_store = verb.partition(" ")[0] in ("archive", "restore")
        if not has_store and args and _DATABASE_URL_PATTERN.fullmatch(args[0]):
            return args  # `--context` cannot select a database, and must not reach another one
        kept: list[str] = []
        for index, (previous, arg) in enumerate(pairwise(("", *args))):
            is_implied = has_scheme(arg) or arg in (*self.implied, *_PLACEHOLDERS)
            if is_implied and previous in _IMPLIED_OPTIONS:
                kept.pop()
            elif is_implied and (index == 0 or has_store) and previous != "--queue":
                continue
            elif not (has_store and arg == "--replace"):
                kept.append(arg)
        return (*self.options, *kept)


_caller: PodCaller | None = None


def set_caller(encoded: str | None) -> None:
    """Set the caller from the value of `CALLER_ENV_VAR`. Only the CLI calls this."""
    global _caller  # noqa: PLW0603
    _caller = PodCaller(**json.loads(encoded)) if encoded else None


def get_caller() -> PodCaller | None:
    """Return the caller, or None if the user runs this process directly."""
    return _caller


def format_state_path(path: object) -> str:
    """Return where the user finds a file that this process wrote to its state directory."""
    return _caller.state_prefix + str(path).rpartition("/")[2] if _caller else str(path)
