"""Logs a request with its duration and its result."""

import time
from typing import Self

from sturdis.text.logs import Logger


class TimedRequest:
    """Times a single request. The block can set `result`, e.g. to an HTTP status."""

    def __init__(self, logger: Logger, action: str, subject: object) -> None:
        self._logger = logger
        self._action = action
        self._subject = subject
        self._started_at = time.monotonic()
        self.result: object = "ok"

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        took_ms = 1000 * (time.monotonic() - self._started_at)
        request = (self._action, self._subject)
        # Abandoning a download early does not count as a failure.
        if error is None or isinstance(error, GeneratorExit):
            self._logger.debug("%s %s: %s (%.1fms)", *request, self.result, took_ms)
        else:
            self._logger.debug("%s %s: failed with %s (%.1fms)", *request, error, took_ms)
