"""Network faults between the server and its clients."""

import contextlib
import os
import shutil
import socket
import subprocess
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from enum import Enum
from typing import Any

from sturdis.access.local.clock import wait_for
from sturdis.access.redis.client import RedisConnection
from sturdis.drill import fault_options
from sturdis.drill.events import AddAcknowledged, Event
from sturdis.drill.faults.proxy import FaultInjectingProxy
from sturdis.drill.faults.rig_fault import LocalServerFault
from sturdis.drill.journal import Journal
from sturdis.drill.load import log
from sturdis.drill.local.rig import RigConfig, missing_capability_error, server_unavailable_error
from sturdis.drill.local.server import CLOCK
from sturdis.drill.undo import RemoveTable
from sturdis.errors import SturdisError
from sturdis.model.address import Address

NFT_FAMILY = "inet"

NFT_RULES_TEMPLATE = """
table inet {name} {{
    chain dropped {{
        type filter hook input priority -10; policy accept;
        iif lo tcp dport {port} counter drop
        iif lo tcp sport {port} counter drop
    }}
}}
"""

RESPONSE_TIMEOUT_SECONDS = 10.0
"""Timeout for the server to accept new clients, or respond to existing ones during a storm."""

MAX_CLIENTS_ERROR = b"-ERR max number of clients"

CONNECT_TIMEOUT_SECONDS = 5.0

FIRST_REPLY_TIMEOUT_SECONDS = 2.0
"""How long to wait for the first dropped reply, since clients can be slow under load."""

MIN_DELAY_RATIO = 0.9
"""Minimum fraction of the delay that a round trip must take, allowing for timing error."""


class ProxyFault(LocalServerFault):
    """A fault that is injected by a TCP proxy between the clients and the server."""

    proxy: FaultInjectingProxy | None = None

    @property
    def entry(self) -> Address:
        """The address that clients connect to."""
        return Address(self.rig.address.host, self._get_proxy().port)

    def close(self) -> None:
        """Close the proxy."""
        if self.proxy is not None:
            self.proxy.close()

    def _get_proxy(self) -> FaultInjectingProxy:
        self.proxy = self.proxy or FaultInjectingProxy(self.rig.address.port)
        return self.proxy


class CutConnectionsFault(ProxyFault):
    """Briefly drops the server's replies, then resets all connections."""

    options: fault_options.CutConnections

    def inject(self, number: int) -> Sequence[Event]:
        """Drop replies and then reset all connections, repeating `options.cuts` times."""
        del number
        proxy = self._get_proxy()
        dropped_before = proxy.swallowed
        resets_before = proxy.cut_off
        for cut in range(self.options.cuts):
            if cut:
                CLOCK.wait(self.options.pause / 1000)
            proxy.drop_replies()
            CLOCK.wait(self.options.swallow / 1000)
            wait_for(lambda: proxy.swallowed > dropped_before, FIRST_REPLY_TIMEOUT_SECONDS)
            proxy.reset_connections()
        self.counts["swallowed_bytes"] += proxy.swallowed - dropped_before
        self.counts["cut_connections"] += proxy.cut_off - resets_before
        self.counts["unmet"] += proxy.swallowed == dropped_before
        return ()


class SlowLinkFault(ProxyFault):
    """The proxy delays all traffic."""

    options: fault_options.SlowLink

    def inject(self, number: int) -> Sequence[Event]:
        """Add latency to all traffic for the configured duration."""
        del number
        delay = self._get_proxy().delay = self.options.delay / 1000
        started_at = time.monotonic()
        with RedisConnection(self.entry) as conn:
            conn.call("PING")
        self.counts["unmet"] += time.monotonic() - started_at < MIN_DELAY_RATIO * 2 * delay
        CLOCK.wait(self.options.seconds)
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Remove the added latency."""
        self._get_proxy().delay = 0.0
        return super().undo(number, seconds)


class PartitionFault(LocalServerFault):
    """The kernel drops all packets to and from the server."""

    options: fault_options.Partition
    _firewall: "Firewall | None" = None

    def inject(self, number: int) -> Sequence[Event]:
        """Drop packets for the configured duration."""
        del number
        self._firewall = Firewall(self.rig.address.port, self.rig.journal)
        self._firewall.block()
        CLOCK.wait(self.options.seconds)
        dropped = self._firewall.count_dropped_packets()
        self.counts["dropped_packets"] += dropped
        self.counts["unmet"] += not dropped
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """End the partition and wait until the server responds."""
        del number
        if self._firewall is not None:
            self._firewall.unblock()
        self.rig.wait_until_ready(seconds)
        return ()


class Firewall:
    """Drops loopback packets to and from `port` without affecting other traffic.

    Args:
        port: The server's port.
        journal: Records how to remove the nftables table before it is created.
    """

    def __init__(self, port: int, journal: Journal) -> None:
        self._port = port
        self._journal = journal
        self._step = 0
        self.name = f"sturdis_drill_{os.getpid()}_{port}"

    def block(self) -> None:
        """Start dropping packets.

        Raises:
            DrillError: `drill.lacking` if the kernel rejects the rules.
        """
        self._step = self._journal.note(RemoveTable(NFT_FAMILY, self.name))
        rules = NFT_RULES_TEMPLATE.format(name=self.name, port=self._port)
        result = subprocess.run(
            ["nft", "-f", "-"], input=rules, capture_output=True, text=True, check=False
        )
        if result.returncode:
            raise missing_capability_error("firewall rules to drop packets", result.stderr.strip())

    def count_dropped_packets(self) -> int:
        """Return the number of packets that were dropped."""
        result = subprocess.run(
            ["nft", "list", "table", NFT_FAMILY, self.name],
            capture_output=True,
            text=True,
            check=False,
        )
        tokens = result.stdout.split()
        return sum(int(tokens[index + 1]) for index, word in enumerate(tokens) if word == "packets")

    def unblock(self) -> None:
        """Stop dropping packets. This is safe to call more than once."""
        self._journal.undo(self._step)


def check_firewall_support() -> str:
    """Return the reason nftables cannot be used, or an empty string if it can."""
    if os.geteuid() != 0:
        return "nftables rules require root"
    if shutil.which("nft") is None:
        return "nft is not on the PATH (on Debian: apt install nftables)"
    result = subprocess.run(["nft", "list", "tables"], capture_output=True, text=True, check=False)
    return "" if result.returncode == 0 else f"nft failed: {result.stderr.strip()}"


class ConnectionOutcome(Enum):
    """The server's response to a new connection."""

    ACCEPTED = "accepted"
    REFUSED = "refused"
    """Refused with the `maxclients` error."""
    RESET = "reset"
    """The connection was closed without a reply."""
    SILENT = "silent"
    """The server did not reply within the timeout."""


class ClientStormFault(LocalServerFault):
    """Opens connections until the server rejects new clients.

    `silent_connections` counts connections that were neither accepted nor rejected within
    `CONNECT_TIMEOUT_SECONDS`, and `reset_connections` counts those closed without an error message.
    `unserved` counts the storms during which no existing client could add a job.
    """

    options: fault_options.ClientStorm
    figures_from_zero = (
        "refused_connections",
        "reset_connections",
        "silent_connections",
        "unserved",
    )
    _clients: contextlib.ExitStack | None = None

    @staticmethod
    def plan(options: Any, plan: RigConfig) -> RigConfig:
        """Return the test server config with an open file limit of `options.files`."""
        return replace(plan, file_limit=options.files)

    def inject(self, number: int) -> Sequence[Event]:
        """Open connections until `options.more` are refused, and hold them for a while."""
        del number
        self._clients = contextlib.ExitStack()
        outcomes: Counter[ConnectionOutcome] = Counter()
        for _client in range(self.options.files + self.options.more):
            client = socket.create_connection((self.rig.address.host, self.rig.address.port))
            self._clients.enter_context(client).settimeout(CONNECT_TIMEOUT_SECONDS)
            outcomes[probe_connection(client)] += 1
            refused = outcomes[ConnectionOutcome.REFUSED] + outcomes[ConnectionOutcome.RESET]
            if outcomes[ConnectionOutcome.SILENT] or refused >= self.options.more:
                break
        self.counts["refused_connections"] += outcomes[ConnectionOutcome.REFUSED]
        self.counts["reset_connections"] += outcomes[ConnectionOutcome.RESET]
        self.counts["silent_connections"] += outcomes[ConnectionOutcome.SILENT]
        self.counts["unmet"] += outcomes.total() == outcomes[ConnectionOutcome.ACCEPTED]
        saturated_at = CLOCK.now()
        CLOCK.wait(self.options.seconds)
        self.counts["unserved"] += not wait_for(
            lambda: self._has_acknowledged_add(saturated_at), RESPONSE_TIMEOUT_SECONDS
        )
        return ()

    def undo(self, number: int, seconds: float) -> Sequence[Event]:
        """Disconnect, and check that new clients are accepted.

        Raises:
            DrillError: `drill.not_served` if new connections still fail.
        """
        if self._clients is not None:
            self._clients.close()
        if not wait_for(self._is_accepting_connections, min(seconds, RESPONSE_TIMEOUT_SECONDS)):
            what = "the server does not accept connections after the connection storm"
            raise server_unavailable_error(f"timed out after {RESPONSE_TIMEOUT_SECONDS:g}s", what)
        self.counts["rejected_connections"] = int(self.rig.info().get("rejected_connections", "0"))
        return super().undo(number, seconds)

    def _has_acknowledged_add(self, since: int) -> bool:
        """Return whether a job was acknowledged after `since` (ms), or True if there is no load."""
        events = log.read_events(self.ledger)
        ack_times = [event.at for event in events if isinstance(event, AddAcknowledged)]
        return not ack_times or max(ack_times) >= since

    def _is_accepting_connections(self) -> bool:
        try:
            return self.rig.call("PING") == b"PONG"
        except SturdisError:
            return False


def probe_connection(client: socket.socket) -> ConnectionOutcome:
    """Send PING on a new socket and classify the result. The socket must have a timeout."""
    try:
        client.sendall(b"PING\r\n")
        reply = client.recv(100)
    except TimeoutError:
        return ConnectionOutcome.SILENT
    except OSError:
        return ConnectionOutcome.RESET
    if reply.startswith(MAX_CLIENTS_ERROR):
        return ConnectionOutcome.REFUSED
    return ConnectionOutcome.ACCEPTED if reply else ConnectionOutcome.RESET
