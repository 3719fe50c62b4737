"""Reproduce Kubernetes operator bugs on plain servers, and test them against Sturdis.

Each bug lost data or left no master. The commands are taken from the operators' source code, which
is listed in docs/decisions/drills.md#operators.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack

from sturdis.access.local import ports
from sturdis.access.local.clock import wait_for
from sturdis.access.redis.client import Link
from sturdis.deploy.up.sentinel import layout
from sturdis.drill import fault_options
from sturdis.drill.events import Event
from sturdis.drill.faults.rig_fault import RigFault, require
from sturdis.drill.faults.sentinel_deployment import WITHIN, Deployed
from sturdis.drill.local.bare import BareServer, Workshop
from sturdis.errors import SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.aof import guard
from sturdis.model.slots import slot_of

KEYS = 1000
"""Number of keys written before a bug is replayed."""

NO_FAILOVER = 8.0
"""How long to wait for a failover, which takes about 1.4s with these settings."""

WRITE = "for i = 1, ARGV[1] do redis.call('SET', 'key:' .. i, i) end"


def _server(workshop: Workshop, name: str, *settings: str, port: int = 0) -> BareServer:
    """Start a server with an append-only file."""
    persistence = ("--appendonly", "yes", "--save", "", "--repl-diskless-sync-delay", "0")
    server = BareServer(workshop, name, *persistence, *settings, port=port)
    require(server.is_responsive, WITHIN, f"the server on port {server.port}")
    return server


def _replica(workshop: Workshop, name: str, master: BareServer, port: int = 0) -> BareServer:
    """Start a replica and wait until it has synced."""
    replicaof = ("--replicaof", f"{ports.LOOPBACK} {master.port}")
    replica = _server(workshop, name, *replicaof, port=port)
    require(lambda: _follows(replica), WITHIN, "a replica to sync")
    return replica


def _follows(replica: BareServer) -> bool:
    return replica.info("replication").get("master_link_status") == "up"


def _fill(master: Address, replicas: int) -> None:
    """Write the test keys and wait until the given number of replicas have them."""
    with Link(master) as conn:  # WAIT covers only the writes of its own connection
        conn.call("EVAL", WRITE, 0, KEYS)
        require(
            lambda: conn.call("WAIT", replicas, 100) == replicas, WITHIN, "the keys to replicate"
        )


def no_master(workshop: Workshop) -> int:
    """Replay OT-CONTAINER-KIT #1403: the operator cannot find a master that has no replicas.

    The master and one replica restart with new addresses as standalone servers. The other replica
    still points to the old master address.
    """
    master = _server(workshop, "a")
    replica, orphan = (_replica(workshop, name, master) for name in "bc")
    _fill(master.address, replicas=2)
    for server in (master, replica):
        server.kill()
    servers = [_server(workshop, "a"), _server(workshop, "b"), orphan]
    infos = [server.info("replication") for server in servers]
    masters = [
        server
        for server, info in zip(servers, infos, strict=True)
        if info["role"] == "master" and info["connected_slaves"] != "0"
    ]
    return masters[0].keys() if masters else 0


def forgetful_sentinels(workshop: Workshop) -> int:
    """Replay OT-CONTAINER-KIT #1094: sentinels get a new configuration while the master is down."""
    master = _server(workshop, "a")
    for name in "bc":
        _replica(workshop, name, master)
    _fill(master.address, replicas=2)
    old_sentinels = [_sentinel(workshop, f"s{number}", master.port) for number in range(3)]
    require(
        lambda: _sees(old_sentinels[0], replicas=2, others=2),
        WITHIN,
        "the Sentinels to discover all servers",
    )
    master.kill()
    for sentinel in old_sentinels:
        sentinel.kill()
    new_sentinels = [
        _sentinel(workshop, f"s{number}", master.port, port=sentinel.port)
        for number, sentinel in enumerate(old_sentinels)
    ]
    return (
        KEYS if wait_for(lambda: _master_port(new_sentinels[0]) != master.port, NO_FAILOVER) else 0
    )


def _sentinel(workshop: Workshop, name: str, master: int, port: int = 0) -> BareServer:
    """Start a sentinel with a configuration made from scratch, as the operator's image does."""
    conf = workshop.folder / name / "sentinel.conf"
    conf.parent.mkdir(parents=True, exist_ok=True)
    conf.write_text(
        f"sentinel monitor mymaster {ports.LOOPBACK} {master} 2\n"
        "sentinel down-after-milliseconds mymaster 1000\n"
    )
    sentinel = BareServer(workshop, name, str(conf), "--sentinel", port=port)
    require(sentinel.is_responsive, WITHIN, "a Sentinel to start")
    return sentinel


def _master_fields(sentinel: BareServer) -> dict[str, str]:
    items = replies.texts(sentinel.call("SENTINEL", "MASTER", "mymaster"))
    return dict(zip(items[::2], items[1::2], strict=False))


def _sees(sentinel: BareServer, *, replicas: int, others: int) -> bool:
    fields = _master_fields(sentinel)
    expected = {"num-slaves": str(replicas), "num-other-sentinels": str(others)}
    return expected.items() <= fields.items()


def _master_port(sentinel: BareServer) -> int:
    return replies.number(_master_fields(sentinel), "port")


def flushed_cluster(workshop: Workshop) -> int:
    """Replay OT-CONTAINER-KIT #1164: the cluster is recreated after all nodes restart.

    CLUSTER RESET fails on nodes that hold keys, so the operator runs FLUSHALL first.
    """
    servers = [_in_cluster(workshop, name) for name in "abc"]
    slots_per_node = -(-16384 // len(servers))
    for number, server in enumerate(servers):
        last = min((number + 1) * slots_per_node, 16384) - 1
        server.call("CLUSTER", "ADDSLOTSRANGE", number * slots_per_node, last)
    require(lambda: all(map(_is_cluster_ok, servers)), WITHIN, "the cluster to be ready")
    for number in range(KEYS):
        key = f"key:{number}"
        servers[slot_of(key) // slots_per_node].call("SET", key, number)
    for server in servers:
        server.kill()
    restarted = [_in_cluster(workshop, name) for name in "abc"]
    for server in restarted:
        if server.is_command_rejected("CLUSTER", "RESET"):
            server.call("FLUSHALL")
            server.call("CLUSTER", "RESET")
    return sum(server.keys() for server in restarted)


def _in_cluster(workshop: Workshop, name: str) -> BareServer:
    """Start a Redis Cluster node. Its bus port is a free one, as the default may be taken."""
    settings = {
        "--cluster-enabled": "yes",
        "--cluster-require-full-coverage": "no",
        "--cluster-port": str(ports.free_port()),
    }
    return _server(workshop, name, *(arg for setting in settings.items() for arg in setting))


def _is_cluster_ok(server: BareServer) -> bool:
    return "cluster_state:ok" in replies.text(server.call("CLUSTER", "INFO"))


def early_replica(workshop: Workshop) -> int:
    """Replay spotahome #205: a replica counts as ready before its full sync has begun.

    The only server with data is then replaced, as happens when its resources are changed.
    """
    master = _server(workshop, "a", "--repl-diskless-sync-delay", "30")
    master.call("EVAL", WRITE, 0, KEYS)
    replica = _server(workshop, "b", "--replicaof", f"{ports.LOOPBACK} {master.port}")
    require(lambda: _ready_by_its_rule(replica), WITHIN, "a replica to appear ready")
    master.stop()
    replica.call("REPLICAOF", "NO", "ONE")
    return _replica(workshop, "a", replica).keys()


def _ready_by_its_rule(replica: BareServer) -> bool:
    info = replica.info("replication")
    return info["role"] == "slave" and info["master_sync_in_progress"] == "0"


def reused_address(workshop: Workshop) -> int:
    """Replay spotahome #297: a pod reuses the address of another deployment's master."""
    other = _server(workshop, "other")
    other.call("SET", "of", "another")
    master = _server(workshop, "a")
    master.call("EVAL", WRITE, 0, KEYS)
    replica = _replica(workshop, "b", master)
    master.kill()
    _replica(workshop, "stranger", other, port=master.port)
    require(lambda: replica.call("GET", "of") is not None, WITHIN, "data from the other deployment")
    return replica.keys() - 1


def _keys(deployed: Deployed) -> int:
    """Wait for a writable master and return its key count."""
    require(lambda: _takes_writes(deployed), WITHIN, "a master to accept writes", every=0.1)
    return int(deployed.call(deployed.master(), "DBSIZE"))


def _takes_writes(deployed: Deployed) -> bool:
    try:
        return deployed.call(deployed.master(), "SET", "key:1", 1) == "OK"
    except SturdisError:
        return False


def lose_two(deployed: Deployed) -> None:
    """Kill the master and one replica simultaneously."""
    deployed.kill(*deployed.servers[:2])


def lose_sentinels_too(deployed: Deployed) -> None:
    """Kill the master and all sentinels at once."""
    deployed.kill(deployed.servers[0], *deployed.sentinels)


def lose_all(deployed: Deployed) -> None:
    """Kill all servers at once."""
    deployed.kill(*deployed.servers)


def lose_copies_first(deployed: Deployed) -> None:
    """Kill the master while its replicas are empty and still waiting for their full sync."""
    master, *replicas = deployed.servers
    deployed.call(master, "CONFIG", "SET", "repl-diskless-sync-delay", 60)
    for number in (1, 2):
        folder = layout.server_folder(deployed.data, number) / guard.FOLDER
        while folder.exists():  # the server may remove old files at the same time
            shutil.rmtree(folder, ignore_errors=True)
    deployed.kill(*replicas)
    require(
        lambda: all(_is_empty(deployed, replica) for replica in replicas), WITHIN, "empty replicas"
    )
    deployed.kill(master)


def _is_empty(deployed: Deployed, replica: Address) -> bool:
    """Return whether a replica is responding and has no keys."""
    try:
        return deployed.call(replica, "DBSIZE") == "0"
    except SturdisError:
        return False


def lose_address(deployed: Deployed) -> None:
    """Kill the master, and start a replica of another deployment at its address."""
    master, other_password = deployed.servers[0], "of another"
    other = BareServer(deployed.workshop, "other", password=other_password)
    require(other.is_responsive, WITHIN, "the other deployment to start")
    deployed.kill(master)
    replicaof = ("--replicaof", f"{ports.LOOPBACK} {other.port}")
    foreign_replica = BareServer(
        deployed.workshop, "stranger", *replicaof, port=master.port, password=other_password
    )
    require(
        foreign_replica.is_responsive, WITHIN, "another server to start at the master's address"
    )


Ours = Callable[[Deployed], None]
Theirs = Callable[[Workshop], int]

BUGS: Mapping[fault_options.Issue, tuple[Theirs, Ours]] = {
    "ot-1094": (forgetful_sentinels, lose_sentinels_too),
    "ot-1164": (flushed_cluster, lose_all),
    "ot-1403": (no_master, lose_two),
    "spotahome-205": (early_replica, lose_copies_first),
    "spotahome-297": (reused_address, lose_address),
}
"""Maps each issue to its reproduction and the equivalent failure for Sturdis."""


class OperatorBugFault(RigFault):
    """Replays an operator's bug on plain servers, then injects the same failure into Sturdis.

    `keys` is the number of keys before. `left_by_operator` and `left_by_sturdis` count the keys on
    the master afterwards; 0 if there is no master.
    """

    options: fault_options.OperatorBug
    figures_from_zero = ("keys", "left_by_operator", "left_by_sturdis")

    def inject(self, number: int) -> Sequence[Event]:
        """Replay the bug on plain servers, and then cause the same failure under `sturdis up`."""
        replay_bug, inject_failure = BUGS[self.options.issue]
        folder = self.rig.data.parent / f"replay-{number}"
        binary = self.rig.server.path
        with ExitStack() as stack:
            left_by_operator = replay_bug(
                Workshop(binary, folder / "operator", self.rig.journal, stack)
            )
        with ExitStack() as stack:
            deployed = Deployed(Workshop(binary, folder / "sturdis", self.rig.journal, stack))
            _fill(deployed.servers[0], replicas=2)
            inject_failure(deployed)
            left_by_sturdis = _keys(deployed)
        self.counts["keys"] += KEYS
        self.counts["left_by_operator"] += left_by_operator
        self.counts["left_by_sturdis"] += left_by_sturdis
        return ()
