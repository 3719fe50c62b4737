"""Tells a replaced server from an unrelated one, such as staging with production's bucket."""

from collections.abc import Mapping
from contextlib import suppress

from sturdis.access.connect.server import open_server
from sturdis.access.redis import client
from sturdis.errors import SturdisError
from sturdis.health.watch.state import WatchState
from sturdis.model.spec import Spec
from sturdis.model.target import ClusterRequest, TargetRequest


def read_info(
    target: TargetRequest | ClusterRequest, spec: Spec | None, *section: str
) -> Mapping[str, str]:
    """Return the server's INFO, or nothing if it cannot be read."""
    with (
        suppress(SturdisError),
        open_server(target, spec, reads_only=True) as server,
        server.link() as conn,
    ):
        if isinstance(info := client.info(conn, *section), Mapping):
            return info
    return {}


def get_process_id(info: Mapping[str, str]) -> str:
    """Return the run ID, unless one address can lead to several nodes."""
    return "" if info.get("cluster_enabled") == "1" else info.get("run_id", "")


def is_successor(info: Mapping[str, str], state: WatchState) -> bool:
    """Return whether a server is the one in `state`, or a replica of it that was promoted."""
    nodes = state.baseline.nodes
    if not nodes:  # the previous address never worked
        return True
    stored_ids = {*nodes, *(node.replication_id for node in nodes.values())}
    ids = (info.get(name, "") for name in ("run_id", "master_replid", "master_replid2"))
    return any(server_id.strip("0") and server_id in stored_ids for server_id in ids)
