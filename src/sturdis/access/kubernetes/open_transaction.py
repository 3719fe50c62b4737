"""Finds a MULTI without its EXEC in the append-only file of a running server.

Without the startup AOF check, a server leaves one behind when it truncates a torn write. The data
in memory is correct, but the next start replays half of the transaction. See
docs/decisions/kubernetes.md#plain-profile.
"""

from sturdis.access.kubernetes import errors, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.errors import ClusterError
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import Ref
from sturdis.model.render import metadata

SCRIPT_TIMEOUT_SECONDS = 60.0
"""Timeout for running `SCRIPT` in the container."""

SCRIPT = r"""cd "$1/appendonlydir" 2>/dev/null || exit 0
for file in $(awk '/ type i/ { print $2 }' ./*.manifest); do
  LC_ALL=C grep -a -x -E '(\*1|MULTI|EXEC).' "$file" | awk -v file="$file" '
    is_command && /^MULTI/ { if (open) exit; open = ++count }
    is_command && /^EXEC/ { open = 0 }
    { is_command = /^\*1/ }
    END { if (open) print "transaction " open " of " file }'
done
"""
"""A script that prints each transaction with no EXEC. $1 is the data directory."""


def find(
    cluster: Cluster, pod: Ref, container: str, folder: str = metadata.DATA_FOLDER
) -> str | Unavailable:
    """Describe the transaction that has no EXEC, or return an empty string if there is none."""
    command = ("sh", "-c", SCRIPT, "sh", folder)
    location = ""
    # Check twice, because a transaction that is still being written also looks open.
    for _attempt in range(2):
        try:
            result = streams.exec_in_pod(
                cluster, pod, container, command, seconds=SCRIPT_TIMEOUT_SECONDS
            )
        except ClusterError as error:
            return errors.to_unavailable(error)
        if result.err:
            return Unavailable(result.err.decode(errors="replace").strip())
        if result.status:
            return Unavailable(f"the check exited with code {result.status}")
        previous_location = location
        location = result.out.decode(errors="replace").partition("\n")[0]
        if location == previous_location:
            return location
    return ""
