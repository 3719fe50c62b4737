"""Local proxy process for a load generator running in a pod. Run with `python -m`.

The arguments are the context (empty for the current one), namespace, pod, container and command.
Standard input and output are passed through. On EOF, the generator is sent the line `end`. If this
process is killed, the generator's input closes and it stops.
"""

import os
import sys
from collections.abc import Sequence

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.streams import STDOUT
from sturdis.access.local.process import RUN_MODULE
from sturdis.drill.load.plan import END_COMMAND
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD, Ref

CHANNEL_FDS = {STDOUT: 1}
"""Local file descriptor for each exec channel. Other channels go to standard error."""


def exec_command(
    context: str | None, pod: Ref, container: str, words: Sequence[str]
) -> tuple[str, ...]:
    """Build the local command line that runs `words` in a container."""
    target_args = (context or "", pod.namespace, pod.name, container)
    return (*RUN_MODULE, __name__, *target_args, *words)


def main(arguments: Sequence[str]) -> int:
    """Run the load generator and return its exit code."""
    context, namespace, pod, container, *command = arguments
    try:
        with Cluster(context or None) as cluster:
            return streams.exec_interactive(
                cluster,
                Ref(POD, pod, namespace),
                container,
                command,
                given=0,
                wrote=_write,
                last=END_COMMAND,
            )
    except ClusterError as error:
        sys.stderr.write(f"{error.what}: {error.why}\n")
        return error.exit_status


def _write(channel: int, data: bytes) -> None:
    view = memoryview(data)
    while view:
        view = view[os.write(CHANNEL_FDS.get(channel, 2), view) :]


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
