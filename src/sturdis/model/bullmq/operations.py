"""Identifies the BullMQ method behind a script call.

A script's SHA changes with almost every version, but its first keys rarely do.
"""

import re
from collections.abc import Sequence

FINISH_OPERATION = "finishing a job"

_OPERATIONS_BY_KEYS = {
    r"(wait,paused|marker),meta,id,.*": "add() or addBulk()",
    r"wait,active,prioritized,events,.*,pc,(completed|failed),.*": FINISH_OPERATION,
    r"wait,active,prioritized,events,.*,pc(,marker)?": "fetching a job",
    r"wait,paused,meta,prioritized,(active,)?pc.*": "changePriority()",
    r"completed,failed,delayed,active,wait,.*": "getState()",
    r"(wait|paused|active|delayed|prioritized|completed|failed),events(,repeat)?": "clean()",
    r"wait,paused,(delayed)?,prioritized(,repeat)?": "drain()",
    r"meta,": "obliterate()",
    r",events,delayed,wait,.*": "promoteJobs()",
    r",events,(completed|failed),wait,.*": "retryJobs()",
    r",meta|[^,]+,repeat": "remove()",
}
"""Patterns for the last part of each key. The part is empty if the key is the queue's prefix."""

_OPERATIONS_BY_ARGUMENTS = {
    r"-?\d+,-?\d+,[01],.+": "getJobs()",
    r"[^,]+,[01]": "remove()",
}
"""Patterns for the arguments of the scripts whose only key is the queue's prefix."""


def identify_operation(keys: Sequence[str], arguments: Sequence[str]) -> str:
    """Return a label such as `clean()`, or an empty string for an unknown script."""
    if not keys or ":" not in keys[0]:
        return ""
    parts = ",".join(key.rpartition(":")[2] for key in keys)
    patterns = _OPERATIONS_BY_KEYS if parts else _OPERATIONS_BY_ARGUMENTS
    text = parts or ",".join(arguments)
    return next((label for pattern, label in patterns.items() if re.fullmatch(pattern, text)), "")
