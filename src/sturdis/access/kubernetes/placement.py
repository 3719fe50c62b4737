"""Checks whether a quorum of a deployment's servers and sentinels runs on one node."""

from collections.abc import Mapping

from sturdis.model.commands import Commands
from sturdis.model.render.sentinel_conf import QUORUM


def check_quorum_placement(nodes: Mapping[str, str], commands: Commands) -> tuple[str, str] | None:
    """Return evidence and advice if a quorum of pods shares one node, else None.

    Args:
        nodes: A mapping from server pod name to node name.
        commands: Builds suggested commands for the deployment.
    """
    for node in nodes.values():
        pods = [pod for pod in nodes if nodes[pod] == node]
        if len(pods) >= QUORUM:
            evidence = f"{', '.join(pods[:-1])} and {pods[-1]} run on node {node}"
            delete = commands.kubectl("delete", "pod", pods[-1])
            return (
                f"{evidence}. If that node goes down, no server will accept writes",
                (
                    "delete a pod so that it is rescheduled. It only moves if a node without a "
                    "server has room for it and can attach its volume:\n"
                    f"  {delete}"
                ),
            )
    return None
