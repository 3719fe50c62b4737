"""Debug logging through the standard `logging` module: docs/decisions/program.md#debug-log.

Users paste this log into public bug reports. Log only addresses, paths, queue names, counts and our
own ids. Never log a job's id, name, data or error, or the text of a reply or an exception.
"""

import sys

from sturdis.errors import SturdisError


class Logger:
    """A wrapper for `logging.getLogger(name)` that avoids the cost of importing `logging`."""

    def __init__(self, name: str) -> None:
        self._name = name

    @property
    def is_enabled(self) -> bool:
        """Whether debug logging is enabled. Check this before computing an expensive argument."""
        # If nothing has imported `logging`, nothing can have configured it.
        if "logging" not in sys.modules:
            return False
        import logging

        return logging.getLogger(self._name).isEnabledFor(logging.DEBUG)

    def debug(self, message: str, *arguments: object) -> None:
        """Log a message with `%` placeholders. An exception is logged as its code or class."""
        if self.is_enabled:
            import logging

            logging.getLogger(self._name).debug(message, *map(_sanitize, arguments), stacklevel=2)


def _sanitize(value: object) -> object:
    """Sanitize passwords, line breaks and escape codes in a value before logging it."""
    from sturdis.text.redaction import redact_passwords

    if isinstance(value, int | float):
        return value
    # Error messages can contain job data or credentials.
    if isinstance(value, SturdisError):
        return value.code
    if isinstance(value, BaseException):
        return type(value).__name__
    text = redact_passwords(str(value))
    return text if text.isprintable() else repr(text)
