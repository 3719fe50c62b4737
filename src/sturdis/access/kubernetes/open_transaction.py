"""Finds a MULTI without its EXEC in the append-only file of a running server.

A server without the guard leaves one when it cuts a torn write off its file. Its memory is right,
but its next start replays half of that transaction: docs/decisions/kubernetes.md#plain-profile.
"""

from sturdis.access.kubernetes import errors, streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.errors import ClusterError
from sturdis.model.facts import Unseen
from sturdis.model.manifests import Ref
from sturdis.model.render import metadata

SECONDS = 60.0
"""Timeout of `SCRIPT` in the container."""

SCRIPT = r"""cd "$1/appendonlydir" 2>/dev/null || exit 0
for file in $(awk '/ type i/ { print $2 }' ./*.manifest); do
  LC_ALL=C grep -a -x -E '(\*1|MULTI|EXEC).' "$file" | awk -v file="$file" '
    is_command && /^MULTI/ { if (open) exit; open = ++count }
    is_command && /^EXEC/ { open = 0 }
    { is_command = /^\*1/ }
    END { if (open) print "transaction " open " of " file }'
done
"""
"""Prints each transaction without an EXEC in the data folder $1."""


def find(
    cluster: Cluster, pod: Ref, container: str, folder: str = metadata.DATA_FOLDER
) -> str | Unseen:
    """Return which transaction has no EXEC; empty if there is none."""
    command, place = ("sh", "-c", SCRIPT, "sh", folder), ""
    # A transaction that is just being written looks open too, but not twice.
    for _attempt in range(2):
        try:
            result = streams.run_program(cluster, pod, container, command, seconds=SECONDS)
        except ClusterError as error:
            return errors.because(error)
        if result.err:
            return Unseen(result.err.decode(errors="replace").strip())
        earlier, place = place, result.out.decode(errors="replace").partition("\n")[0]
        if place == earlier:
            return place
    return ""
