"""Search a server's append-only files for data that only a module can load.

The keyspace is not enough: a deleted key stays in the files until the next rewrite.
"""

import shlex
from base64 import urlsafe_b64decode
from collections.abc import Iterable

from sturdis.model import modules

COMMAND_PATTERN = r"^(json|bf|cf|cms|topk|tdigest|ts|_?ft)\.[a-z_]+.$"
"""A line with the name of a bundled module's command. The last character is a carriage return."""

BUNDLED_TYPES = (
    *(
        name
        for name, module in modules.MODULE_BY_KEY_TYPE.items()
        if module in modules.BUNDLED_MODULES
    ),
    "ft_index0",
    "scdtype00",
    "trietype0",
)

SCAN_SECONDS = 6

NOT_FOUND = "1 1"
"""The exit codes of both searches if they read all files, and found nothing."""


def build_script(folder: str, type_names: Iterable[str] = BUNDLED_TYPES) -> str:
    """Return a script that prints `module-data`, followed by the exit codes of two searches."""
    markers = " ".join(f"""-e "$(printf '{_encode_marker(name)}')\"""" for name in type_names)
    files = f"{shlex.quote(folder)}/appendonlydir/*"
    search = f"LC_ALL=C timeout {SCAN_SECONDS} grep -aqs"
    return f"""
if "$cli" INFO modules 2>&1 | grep -qE 'name=({"|".join(sorted(modules.BUNDLED_MODULES))}),'; then
  {search} -iE '{COMMAND_PATTERN}' {files}; commands=$?
  {search} -F {markers} {files}
  echo "module-data $commands $?"
fi
"""


def _encode_marker(type_name: str) -> str:
    """Return the first bytes of a type's ID in an RDB file, as octal escapes.

    The ID is a 64-bit length (0x81) that starts with the name, at six bits per character.
    """
    marker = b"\x81" + urlsafe_b64decode(type_name[:8])
    # grep works on lines, so use the longest part without a line break.
    longest = max(marker.replace(b"\0", b"\n").split(b"\n"), key=len)
    return "".join(f"\\{byte:03o}" for byte in longest)
