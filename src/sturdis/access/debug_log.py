"""Sends the debug log to stderr. Only entry points call this: the library configures nothing."""

import os
from contextlib import ExitStack

VARIABLE = "STURDIS_DEBUG"

FORMAT = "%(asctime)s.%(msecs)03dZ DEBUG %(name)s: %(message)s"

_undo: list[ExitStack] = []
"""Cleanup callbacks that disable debug logging. Empty while it is disabled."""


def is_requested() -> bool:
    """Return whether debug logging is requested through the environment."""
    return os.environ.get(VARIABLE, "").strip().lower() not in ("", "0", "false", "no", "off")


def is_on() -> bool:
    """Return whether this process writes the log to stderr."""
    return bool(_undo)


def switch_on() -> None:
    """Enable debug logging to stderr for this process and its children."""
    import logging
    import time

    formatter = logging.Formatter(FORMAT, "%Y-%m-%dT%H:%M:%S")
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
        undo.callback(os.environ.pop, VARIABLE, None)
        os.environ[VARIABLE] = "1"
    _undo.append(undo)


def switch_off() -> None:
    """Undo `switch_on`, since a program may run several command lines in one process."""
    if _undo:
        _undo.pop().close()
