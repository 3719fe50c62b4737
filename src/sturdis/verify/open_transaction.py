"""Finds a MULTI that a server left open when it cut the torn end off its append-only file.

The log says where the file was cut. Only the file shows whether that was inside a transaction.
"""

import re

from sturdis.errors import ClusterError
from sturdis.facts import Unseen
from sturdis.kubernetes import errors, streams
from sturdis.kubernetes import pod as kubernetes_pod
from sturdis.kubernetes.api import Cluster
from sturdis.manifests import Ref
from sturdis.render import metadata

SECONDS = 20.0
"""Timeout of `SCRIPT` in the container."""

TRUNCATED = re.compile(r"Truncating the AOF (?P<file>[\w.-]+) at offset (?P<offset>\d+)")

SCRIPT = """[ -e "$1" ] || exit 0
last=$(head -c "$2" "$1" | LC_ALL=C grep -a -x -E '(MULTI|EXEC).' | tail -n 1)
case $last in MULTI?) echo "$1 at byte $2" ;; esac
"""
"""Prints the place if a transaction is open at byte $2 of the file $1, which a rewrite deletes."""


def search_command(log: str, folder: str) -> list[str] | None:
    """Return the command that examines the last cut in a server's log; None if there is no cut."""
    cuts = TRUNCATED.findall(log)
    if not cuts:
        return None
    file, offset = cuts[-1]
    return ["sh", "-c", SCRIPT, "sh", f"{folder}/appendonlydir/{file}", offset]


def find(cluster: Cluster, pod: Ref, container: str) -> str | Unseen:
    """Return the file and byte of a cut inside a transaction; empty if there is no evidence."""
    try:
        log = cluster.log(pod, container, lines=kubernetes_pod.LAST_LINES)
    except ClusterError:
        return ""
    command = search_command(log, metadata.DATA_FOLDER)
    if command is None:
        return ""
    try:
        result = streams.run_program(cluster, pod, container, command, seconds=SECONDS)
    except ClusterError as error:
        return errors.because(error)
    return result.out.decode(errors="replace").strip()
