"""A master, its replica and one sentinel, which fails over within a second."""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from sturdis.access.local import binaries
from sturdis.model.replies import decode_strings
from tests.support.running import write_executable
from tests.support.servers import LOOPBACK, Server, start_server, wait_until


@dataclass(frozen=True)
class Group:
    master: Server
    replica: Server
    sentinel: Server

    @property
    def url(self) -> str:
        return f"redis://{LOOPBACK}:{self.sentinel.port}"

    def fail_over(self, *, slow_ms: int = 0) -> None:
        """Kill the master once the replica has caught up, and wait for the promotion.

        For `slow_ms`, the sentinel works and publishes, but answers no question.
        """
        written = int(self.master.info("replication")["master_repl_offset"])
        wait_until(
            lambda: int(self.replica.info("replication")["master_repl_offset"]) >= written,
            "the replica has all",
        )
        self.master.kill()
        self.sentinel.call("SENTINEL", "SET", "main", "down-after-milliseconds", 500)
        if slow_ms:
            self.sentinel.call("CLIENT", "PAUSE", slow_ms)
        command = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main")
        port = str(self.replica.port)
        wait_until(lambda: port in decode_strings(self.sentinel.call(*command)), "the promotion")


@contextlib.contextmanager
def master_with_replica(folder: Path) -> Iterator[tuple[Server, Server]]:
    """Run a master and its replica."""
    with (
        start_server(folder / "master", "--repl-diskless-sync-delay", "0") as master,
        start_server(folder / "replica", "--replicaof", LOOPBACK, str(master.port)) as replica,
    ):
        wait_until(lambda: replica.info("replication")["master_link_status"] == "up", "a replica")
        yield master, replica


@contextlib.contextmanager
def sentinel_group(folder: Path) -> Iterator[Group]:
    """Run a master, its replica and a sentinel."""
    with master_with_replica(folder) as (master, replica):
        conf = folder / "sentinel.conf"
        conf.write_text(
            f"sentinel monitor main {LOOPBACK} {master.port} 1\n"
            "sentinel failover-timeout main 3000\n"
        )
        line = f'exec {binaries.find_embedded()} {conf} --sentinel "$@"'
        with start_server(
            folder / "sentinel", server=write_executable(folder / "run", line)
        ) as sentinel:
            wait_until(
                lambda: (
                    "'master-link-status', b'ok'"
                    in str(sentinel.call("SENTINEL", "REPLICAS", "main"))
                ),
                "the sentinel knows the replica",
            )
            yield Group(master, replica, sentinel)
