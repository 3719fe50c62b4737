"""Chooses how long `protect` keeps restore points."""

import math
from collections.abc import Callable

from sturdis.data.archive.process import lease
from sturdis.data.archive.stores.store import Store, is_unused
from sturdis.errors import suppress_codes
from sturdis.text import units

NEW_BACKUP_RETENTION_SECONDS = 30 * 86_400.0


MIN_INHERITED_RETENTION_SECONDS = 86_400.0
"""A shorter recorded period may be a typo: version 0.6.0 read `3m` as three minutes."""


def choose_retention(
    store: Store, chosen: float | None, warn: Callable[[str], None] = lambda _text: None
) -> float:
    """Return the retention period in seconds. The default never applies to an existing backup.

    Raises:
        ArchiveError: `archive.store`.
    """
    if chosen is not None:
        return chosen
    with suppress_codes("archive.key"):  # the backup process reports a wrong key
        if (record := lease.read(store)) and record.proofs:
            recorded = record.proofs.keep_ms / 1000 or math.inf
            if recorded >= MIN_INHERITED_RETENTION_SECONDS:
                return recorded
            warn(
                f"the backup's previous retention of {units.format_duration(recorded)} is less "
                "than a day, so all restore points are kept. To prune them, set STURDIS_KEEP."
            )
            return math.inf
    return NEW_BACKUP_RETENTION_SECONDS if is_unused(store) else math.inf


def describe_retention(seconds: float) -> str:
    """Return a phrase such as `kept for 30 days`."""
    return "kept forever" if math.isinf(seconds) else f"kept for {units.format_duration(seconds)}"
