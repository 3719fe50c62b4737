"""Diagnoses why a container exited from the last lines of its log."""

import re

from msgspec import Struct

from sturdis.model import servers
from sturdis.model.commands import DEFAULT_COMMANDS
from sturdis.model.running_command import suggest


class LogDiagnosis(Struct, frozen=True):
    """The reason a process exited, and the suggested fix."""

    why: str
    do: str
    is_complete: bool = False
    """Whether `why` is a complete explanation, so the log lines can be omitted."""


STURDIS_ERROR_PATTERN = re.compile(r"^error\[(?P<code>[a-z_.]+)\]: (?P<what>.*)$", re.MULTILINE)
REASON_PATTERN = re.compile(r"^(?:why: +|  Reason: )(?P<text>.*)$", re.MULTILINE)
ADVICE_PATTERN = re.compile(r"^(?:do: +|  Fix: ?)(?P<text>.*(?:\n  .*)*)$", re.MULTILINE)
"""Patterns for the parts of an error logged by Sturdis or pod scripts (`why:`, `do:`)."""

REPAIR_GUIDE = "see docs/repair.md#on-kubernetes"

REPAIR_HINT_PATTERN = re.compile(r"\w+ repair \(\S+\.md,? on Kubernetes\)")
"""Matches the pod scripts' repair hint, which could be mistaken for a command line."""

OFFLINE_HINT_PATTERN = re.compile(
    r": (kubectl .* --replicas 0), mount its claim (\S+) in a pod of your own, and scale to (\d+) "
    r"afterwards"
)
"""Matches the pod scripts' instructions for accessing the volume offline."""

OFFLINE_HINT_TEMPLATE = (
    r"\nTo work on the files, first stop the server:\n  \1\n"
    r"Then mount PVC \2 in a separate pod. When you are done, scale the StatefulSet back to \3"
)

CORRUPT_AOF_PATTERN = re.compile(
    r"(?:Bad file format|Unexpected end of file) reading the append only file"
)
"""Matches the log message for a truncated, zero-filled or otherwise corrupt AOF."""

AUTO_REPAIR_ADVICE = (
    "if the server stopped because of a crash or a power failure, the file may only end in an "
    "incomplete write or in zero bytes. `profile: full` repairs that automatically at startup, and "
    "leaves a file with any other damage unchanged. Set it in sturdis.yaml, and deploy the change"
)

KNOWN_LOG_PATTERNS: tuple[tuple[str, LogDiagnosis], ...] = (
    (
        r"No space left on device",
        LogDiagnosis(
            "the volume is full", "expand the volume, or delete files that do not belong on it"
        ),
    ),
    (
        r"Can't handle RDB format version",
        LogDiagnosis(
            "the data was written by a newer server version than the one in this image",
            "set engine.image to the version that wrote the data, or a newer one",
        ),
    ),
    (
        servers.LOAD_FAILURE_PATTERN,
        LogDiagnosis(
            "the append-only file is damaged",
            (
                f"recover as much as possible with `{DEFAULT_COMMANDS.sturdis('repair')}` "
                f"({REPAIR_GUIDE}). Do not "
                "use `redis-check-aof --fix`, which deletes everything after the damage"
            ),
        ),
    ),
    (
        r"Can't open or create append-only dir|(?:/data|AOF|append.only).*(?:denied|Read-only)",
        LogDiagnosis(
            "the server does not have permission to write to its volume",
            "make the volume writable for group 999. Its storage driver must support fsGroup",
        ),
    ),
    (
        r"FATAL CONFIG FILE ERROR|Bad directive or wrong number of arguments",
        LogDiagnosis(
            "the server rejected its configuration",
            "set engine.image to Redis 7.0 or newer, or to Valkey",
        ),
    ),
    (
        r"Could not create server TCP listening socket|Failed listening on port",
        LogDiagnosis(
            "the server cannot listen on its port",
            "check whether a second server is running in the pod",
        ),
    ),
    (
        r"exec format error",
        LogDiagnosis(
            "the image was built for a different CPU architecture than the node",
            "set engine.image to an image for the node's architecture",
        ),
    ),
    (
        r"redis-server: (?:command )?not found|valkey-server: (?:command )?not found",
        LogDiagnosis(
            "the image does not contain the configured server binary",
            "make sure that engine.kind matches engine.image",
        ),
    ),
    (
        r"WRONGPASS|NOAUTH",
        LogDiagnosis(
            "the server rejected the password",
            (
                "if the Secret changed after the pod started, delete the pod so that it restarts "
                "with the new password"
            ),
        ),
    ),
    (
        r"Out Of Memory allocating|Cannot allocate memory",
        LogDiagnosis("the server ran out of memory", "increase memory.limit in sturdis.yaml"),
    ),
)
"""Log patterns and their meanings. The first match wins.

They come from Redis 7.0 to 8.0, Valkey 8.1 to 9.1, sh, and container runtimes.
"""


def diagnose_log(log: str) -> LogDiagnosis | None:
    """Diagnose an exit from the last log lines, or return None if the cause is unknown."""
    script_errors = list(STURDIS_ERROR_PATTERN.finditer(log))
    if script_errors:
        message = log[script_errors[-1].start() :]
        why = REASON_PATTERN.search(message)
        advice = ADVICE_PATTERN.search(message)
        what = script_errors[-1]["what"]
        return LogDiagnosis(
            f"{what}: {why['text']}" if why else what,
            _rewrite_logged_advice(advice["text"])
            if advice
            else f"check the deployment for details:\n  {suggest('verify')}",
            is_complete=True,
        )
    return next((diagnosis for line, diagnosis in KNOWN_LOG_PATTERNS if re.search(line, log)), None)


def _rewrite_logged_advice(text: str) -> str:
    advice = OFFLINE_HINT_PATTERN.sub(OFFLINE_HINT_TEMPLATE, text.replace("\n  ", "\n").strip("\n"))
    return REPAIR_HINT_PATTERN.sub(
        lambda _: f"`{DEFAULT_COMMANDS.sturdis('repair')}` ({REPAIR_GUIDE})", advice
    )
