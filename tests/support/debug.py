"""Reads the debug log of a command, or of the library."""

import contextlib
import logging
import re

LINE = re.compile(r"(?m)^\d{4}-\d\d-\d\dT[\d:.]+Z DEBUG sturdis[\w.]+: (.*)\n")


def debug_log(stderr):
    """Return the messages of the log, one per line."""
    return "\n".join(LINE.findall(stderr))


@contextlib.contextmanager
def captured_log():
    """Configure `logging` as a program would, and yield the list of messages."""
    lines = []

    class Collector(logging.Handler):
        def emit(self, record):
            lines.append(record.getMessage())

    logger = logging.getLogger("sturdis")
    handler = Collector()
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    try:
        yield lines
    finally:
        logger.setLevel(logging.NOTSET)
        logger.removeHandler(handler)
