"""Sets up debug logging to stderr. Used only by entry points, never by library code."""

import os
from contextlib import ExitStack

from sturdis.text.env_values import BOOLEANS, unwrap

DEBUG_ENV_VAR = "STURDIS_DEBUG"

LOG_FORMAT = "%(asctime)s.%(msecs)03dZ DEBUG %(name)s: %(message)s"

_cleanup_stacks: list[ExitStack] = []
"""Cleanup callbacks that disable debug logging. Empty while it is disabled."""


def is_requested() -> bool:
    """Return whether debug logging is requested through the environment."""
    value = unwrap(os.environ.get(DEBUG_ENV_VAR, "")).lower()
    return BOOLEANS.get(value, bool(value))


def is_enabled() -> bool:
    """Return whether this process writes the log to stderr."""
    return bool(_cleanup_stacks)


def enable() -> None:
    """Enable debug logging to stderr for this process and its children."""
    import logging
    import time

    formatter = logging.Formatter(LOG_FORMAT, "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    handler = logging.StreamHandler()
    handler.setFormatter(formatter)

    # Not the root logger: HTTP and notification libraries would log URLs with tokens.
    logger = logging.getLogger("sturdis")
    undo = ExitStack()
    undo.callback(logger.setLevel, logger.level)
    undo.callback(logger.removeHandler, handler)
    logger.setLevel(logging.DEBUG)
    logger.addHandler(handler)

    if not is_requested():
        undo.callback(os.environ.pop, DEBUG_ENV_VAR, None)
        os.environ[DEBUG_ENV_VAR] = "1"
    _cleanup_stacks.append(undo)


def disable() -> None:
    """Undo `enable`, since a program may run several command lines in one process."""
    if _cleanup_stacks:
        _cleanup_stacks.pop().close()
