"""Reproduce Kubernetes operator bugs on plain servers, and test them against Sturdis.

Each bug lost data or left no master. The commands are taken from the operators' source code, which
is listed in docs/decisions/drills.md#operators.
"""

import shutil
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack

from sturdis.access.local import conf_path, ports
from sturdis.access.local.clock import wait_for
from sturdis.access.redis.client import RedisConnection
from sturdis.deploy.up.sentinel import layout
from sturdis.drill import fault_options
from sturdis.drill.events import Event
from sturdis.drill.faults.rig_fault import LocalServerFault, wait_or_raise
from sturdis.drill.faults.sentinel_deployment import TIMEOUT_SECONDS, DrillSentinelDeployment
from sturdis.drill.local.bare import BareServer, ProcessLauncher
from sturdis.errors import SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.aof import guard
from sturdis.model.slots import get_key_slot

KEY_COUNT = 1000
"""Number of keys written before a bug is replayed."""

FAILOVER_TIMEOUT_SECONDS = 8.0
"""How long to wait for a failover, which takes about 1.4s with these settings."""

WRITE_KEYS_SCRIPT = "for i = 1, ARGV[1] do redis.call('SET', 'key:' .. i, i) end"


def _start_server(
    workshop: ProcessLauncher, name: str, *settings: str, port: int = 0
) -> BareServer:
    """Start a server with an append-only file."""
    persistence = ("--appendonly", "yes", "--save", "", "--repl-diskless-sync-delay", "0")
    server = BareServer(workshop, name, *persistence, *settings, port=port)
    wait_or_raise(server.is_responsive, TIMEOUT_SECONDS, f"the server on port {server.port}")
    return server


def _start_replica(
    workshop: ProcessLauncher, name: str, master: BareServer, port: int = 0
) -> BareServer:
    """Start a replica and wait until it has synced."""
    replicaof = ("--replicaof", f"{ports.LOOPBACK} {master.port}")
    replica = _start_server(workshop, name, *replicaof, port=port)
    wait_or_raise(lambda: _is_replicating(replica), TIMEOUT_SECONDS, "a replica to sync")
    return replica


def _is_replicating(replica: BareServer) -> bool:
    return replica.info("replication").get("master_link_status") == "up"


def _write_test_keys(master: Address, replicas: int) -> None:
    """Write the test keys and wait until the given number of replicas have them."""
    with RedisConnection(master) as conn:  # WAIT covers only the writes of its own connection
        conn.call("EVAL", WRITE_KEYS_SCRIPT, 0, KEY_COUNT)
        wait_or_raise(
            lambda: conn.call("WAIT", replicas, 100) == replicas,
            TIMEOUT_SECONDS,
            "the keys to replicate",
        )


def replay_missing_master(workshop: ProcessLauncher) -> int:
    """Replay OT-CONTAINER-KIT #1403: the operator cannot find a master that has no replicas.

    The master and one replica restart with new addresses as standalone servers. The other replica
    still points to the old master address.
    """
    master = _start_server(workshop, "a")
    replica, orphan = (_start_replica(workshop, name, master) for name in "bc")
    _write_test_keys(master.address, replicas=2)
    for server in (master, replica):
        server.kill()
    servers = [_start_server(workshop, "a"), _start_server(workshop, "b"), orphan]
    infos = [server.info("replication") for server in servers]
    masters = [
        server
        for server, info in zip(servers, infos, strict=True)
        if info["role"] == "master" and info["connected_slaves"] != "0"
    ]
    return masters[0].keys() if masters else 0


def replay_sentinel_reset(workshop: ProcessLauncher) -> int:
    """Replay OT-CONTAINER-KIT #1094: sentinels get a new configuration while the master is down."""
    master = _start_server(workshop, "a")
    for name in "bc":
        _start_replica(workshop, name, master)
    _write_test_keys(master.address, replicas=2)
    old_sentinels = [_start_sentinel(workshop, f"s{number}", master.port) for number in range(3)]
    wait_or_raise(
        lambda: _has_discovered(old_sentinels[0], replicas=2, others=2),
        TIMEOUT_SECONDS,
        "the Sentinels to discover all servers",
    )
    master.kill()
    for sentinel in old_sentinels:
        sentinel.kill()
    new_sentinels = [
        _start_sentinel(workshop, f"s{number}", master.port, port=sentinel.port)
        for number, sentinel in enumerate(old_sentinels)
    ]
    return (
        KEY_COUNT
        if wait_for(
            lambda: _get_master_port(new_sentinels[0]) != master.port, FAILOVER_TIMEOUT_SECONDS
        )
        else 0
    )


def _start_sentinel(workshop: ProcessLauncher, name: str, master: int, port: int = 0) -> BareServer:
    """Start a Sentinel with a fresh config file, like the operator's image does."""
    conf = workshop.folder / name / "sentinel.conf"
    conf.parent.mkdir(parents=True, exist_ok=True)
    conf.write_text(
        f"sentinel monitor mymaster {ports.LOOPBACK} {master} 2\n"
        "sentinel down-after-milliseconds mymaster 1000\n"
    )
    sentinel = BareServer(
        workshop, name, str(conf_path.make_literal_path(conf)), "--sentinel", port=port
    )
    wait_or_raise(sentinel.is_responsive, TIMEOUT_SECONDS, "a Sentinel to start")
    return sentinel


def _get_master_info(sentinel: BareServer) -> dict[str, str]:
    items = replies.decode_strings(sentinel.call("SENTINEL", "MASTER", "mymaster"))
    return dict(zip(items[::2], items[1::2], strict=False))


def _has_discovered(sentinel: BareServer, *, replicas: int, others: int) -> bool:
    fields = _get_master_info(sentinel)
    expected = {"num-slaves": str(replicas), "num-other-sentinels": str(others)}
    return expected.items() <= fields.items()


def _get_master_port(sentinel: BareServer) -> int:
    return replies.get_int_field(_get_master_info(sentinel), "port")


def replay_cluster_flush(workshop: ProcessLauncher) -> int:
    """Replay OT-CONTAINER-KIT #1164: the cluster is recreated after all nodes restart.

    CLUSTER RESET fails on nodes that hold keys, so the operator runs FLUSHALL first.
    """
    servers = [_start_cluster_node(workshop, name) for name in "abc"]
    slots_per_node = -(-16384 // len(servers))
    for number, server in enumerate(servers):
        last = min((number + 1) * slots_per_node, 16384) - 1
        server.call("CLUSTER", "ADDSLOTSRANGE", number * slots_per_node, last)
    wait_or_raise(
        lambda: all(map(_is_cluster_ok, servers)), TIMEOUT_SECONDS, "the cluster to be ready"
    )
    for number in range(KEY_COUNT):
        key = f"key:{number}"
        servers[get_key_slot(key) // slots_per_node].call("SET", key, number)
    for server in servers:
        server.kill()
    restarted = [_start_cluster_node(workshop, name) for name in "abc"]
    for server in restarted:
        if server.is_command_rejected("CLUSTER", "RESET"):
            server.call("FLUSHALL")
            server.call("CLUSTER", "RESET")
    return sum(server.keys() for server in restarted)


def _start_cluster_node(workshop: ProcessLauncher, name: str) -> BareServer:
    """Start a Redis Cluster node on a free bus port, since the default might be in use."""
    settings = {
        "--cluster-enabled": "yes",
        "--cluster-require-full-coverage": "no",
        "--cluster-port": str(ports.free_port()),
    }
    return _start_server(workshop, name, *(arg for setting in settings.items() for arg in setting))


def _is_cluster_ok(server: BareServer) -> bool:
    return "cluster_state:ok" in replies.as_text(server.call("CLUSTER", "INFO"))


def replay_premature_promotion(workshop: ProcessLauncher) -> int:
    """Replay spotahome #205: a replica counts as ready before its full sync has begun.

    The only server with data is then replaced, as happens when its resources are changed.
    """
    master = _start_server(workshop, "a", "--repl-diskless-sync-delay", "30")
    master.call("EVAL", WRITE_KEYS_SCRIPT, 0, KEY_COUNT)
    replica = _start_server(workshop, "b", "--replicaof", f"{ports.LOOPBACK} {master.port}")
    wait_or_raise(
        lambda: _passes_readiness_check(replica), TIMEOUT_SECONDS, "a replica to appear ready"
    )
    master.stop()
    replica.call("REPLICAOF", "NO", "ONE")
    return _start_replica(workshop, "a", replica).keys()


def _passes_readiness_check(replica: BareServer) -> bool:
    info = replica.info("replication")
    return info["role"] == "slave" and info["master_sync_in_progress"] == "0"


def replay_address_reuse(workshop: ProcessLauncher) -> int:
    """Replay spotahome #297: a pod reuses the address of another deployment's master."""
    other = _start_server(workshop, "other")
    other.call("SET", "of", "another")
    master = _start_server(workshop, "a")
    master.call("EVAL", WRITE_KEYS_SCRIPT, 0, KEY_COUNT)
    replica = _start_replica(workshop, "b", master)
    master.kill()
    _start_replica(workshop, "stranger", other, port=master.port)
    wait_or_raise(
        lambda: replica.call("GET", "of") is not None,
        TIMEOUT_SECONDS,
        "data from the other deployment",
    )
    return replica.keys() - 1


def _count_master_keys(deployed: DrillSentinelDeployment) -> int:
    """Wait for a writable master and return its key count."""
    wait_or_raise(
        lambda: _is_master_writable(deployed),
        TIMEOUT_SECONDS,
        "a master to accept writes",
        every=0.1,
    )
    return int(deployed.call(deployed.master(), "DBSIZE"))


def _is_master_writable(deployed: DrillSentinelDeployment) -> bool:
    try:
        return deployed.call(deployed.master(), "SET", "key:1", 1) == "OK"
    except SturdisError:
        return False


def kill_master_and_replica(deployed: DrillSentinelDeployment) -> None:
    """Kill the master and one replica simultaneously."""
    deployed.kill(*deployed.servers[:2])


def kill_master_and_sentinels(deployed: DrillSentinelDeployment) -> None:
    """Kill the master and all sentinels at once."""
    deployed.kill(deployed.servers[0], *deployed.sentinels)


def kill_all_servers(deployed: DrillSentinelDeployment) -> None:
    """Kill all servers at once."""
    deployed.kill(*deployed.servers)


def kill_master_before_sync(deployed: DrillSentinelDeployment) -> None:
    """Kill the master while its replicas are empty and still waiting for their full sync."""
    master, *replicas = deployed.servers
    deployed.call(master, "CONFIG", "SET", "repl-diskless-sync-delay", 60)
    for number in (1, 2):
        folder = layout.server_folder(deployed.data, number) / guard.AOF_DIRNAME
        while folder.exists():  # the server may remove old files at the same time
            shutil.rmtree(folder, ignore_errors=True)
    deployed.kill(*replicas)
    wait_or_raise(
        lambda: all(_is_empty(deployed, replica) for replica in replicas),
        TIMEOUT_SECONDS,
        "empty replicas",
    )
    deployed.kill(master)


def _is_empty(deployed: DrillSentinelDeployment, replica: Address) -> bool:
    """Return whether a replica is responding and has no keys."""
    try:
        return deployed.call(replica, "DBSIZE") == "0"
    except SturdisError:
        return False


def reuse_master_address(deployed: DrillSentinelDeployment) -> None:
    """Kill the master, and start a replica of another deployment at its address."""
    master = deployed.servers[0]
    foreign_auth = "of another"
    other = BareServer(deployed.workshop, "other", password=foreign_auth)
    wait_or_raise(other.is_responsive, TIMEOUT_SECONDS, "the other deployment to start")
    deployed.kill(master)
    replicaof = ("--replicaof", f"{ports.LOOPBACK} {other.port}")
    foreign_replica = BareServer(
        deployed.workshop, "stranger", *replicaof, port=master.port, password=foreign_auth
    )
    wait_or_raise(
        foreign_replica.is_responsive,
        TIMEOUT_SECONDS,
        "another server to start at the master's address",
    )


FailureInjector = Callable[[DrillSentinelDeployment], None]
BugReproducer = Callable[[ProcessLauncher], int]

BUGS: Mapping[fault_options.OperatorIssue, tuple[BugReproducer, FailureInjector]] = {
    "ot-1094": (replay_sentinel_reset, kill_master_and_sentinels),
    "ot-1164": (replay_cluster_flush, kill_all_servers),
    "ot-1403": (replay_missing_master, kill_master_and_replica),
    "spotahome-205": (replay_premature_promotion, kill_master_before_sync),
    "spotahome-297": (replay_address_reuse, reuse_master_address),
}
"""Maps each issue to its reproduction and the equivalent failure for Sturdis."""


class OperatorBugFault(LocalServerFault):
    """Replays an operator's bug on plain servers, then injects the same failure into Sturdis.

    `keys` is the initial key count. `left_by_operator` and `left_by_sturdis` are the master's final
    key counts, or 0 if there is no master.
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
                ProcessLauncher(binary, folder / "operator", self.rig.journal, stack)
            )
        with ExitStack() as stack:
            deployed = DrillSentinelDeployment(
                ProcessLauncher(binary, folder / "sturdis", self.rig.journal, stack)
            )
            _write_test_keys(deployed.servers[0], replicas=2)
            inject_failure(deployed)
            left_by_sturdis = _count_master_keys(deployed)
        self.counts["keys"] += KEY_COUNT
        self.counts["left_by_operator"] += left_by_operator
        self.counts["left_by_sturdis"] += left_by_sturdis
        return ()
