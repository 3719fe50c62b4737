"""Warns or aborts when a command's reads could make a nearly full server evict jobs."""

import os
from collections.abc import Sequence

from sturdis.access.local import clock
from sturdis.cli.shared.output import Output, can_prompt
from sturdis.model.target import ALLOW_EVICTION_ENV_VAR, EvictionRisk
from sturdis.text.env_values import parse_boolean, read_variable

BULK_READ_COMMANDS = frozenset((
    "archive missing", "archive run", "doctor", "migrate", "queues check", "queues clean",
    "queues export", "queues find", "queues memory", "queues promote", "queues remove",
    "queues repair", "queues retry", "protect", "restore", "verify", "watch",
))  # fmt: skip
"""Commands that can read many keys and therefore print the eviction warning."""

EXEMPT_COMMANDS = frozenset(("cli", "connect", "copy"))
"""Commands exempt because they read no queues. `cli` is also needed to raise maxmemory."""

CANCEL_DELAY_SECONDS = 5
"""Delay after the warning on a terminal, giving the user time to cancel."""


class EvictionGuard:
    """Handles the eviction risk detected each time a command connects to the server."""

    def __init__(self, output: Output, verb: Sequence[str]) -> None:
        words = " ".join(verb).split()
        names = {" ".join(words[:1]), " ".join(words[:2])}
        is_allowed = read_variable(os.environ, ALLOW_EVICTION_ENV_VAR, parse_boolean)
        self._output = output
        self._may_stop = not is_allowed and not names & EXEMPT_COMMANDS
        self._may_warn = bool(names & BULK_READ_COMMANDS)

    def __call__(self, risk: EvictionRisk) -> None:
        """Stop the command, or print the warning once.

        Raises:
            TargetError: `target.nearly_full`.
        """
        if risk.refusal and self._may_stop:
            raise risk.refusal
        # A reconnect must not abort a restore or backup that is already in progress.
        self._may_stop = False

        if risk.warning and self._may_warn:
            self._may_warn = False
            self._output.warning(risk.warning)
            if can_prompt():
                self._output.info(f"Continuing in {CANCEL_DELAY_SECONDS} seconds.")
                clock.sleep(CANCEL_DELAY_SECONDS)
