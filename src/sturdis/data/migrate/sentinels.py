"""Suspends Sentinel failover while the new server replicates from the old one.

See docs/decisions/migrate.md#into-a-sentinel-deployment.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from sturdis.access.redis import client, sentinels
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import MigrateError, SturdisError
from sturdis.model import replies
from sturdis.model.address import Address
from sturdis.model.replies import ErrorReply, Reply

DOWN_AFTER_SETTING = "down-after-milliseconds"

SUSPEND_OFFSET_MS = 1_000_000_000
"""Added to `DOWN_AFTER_SETTING` to suspend failovers for 11 days.

Subtracting it restores the setting, so no state is lost if a run is killed.
"""

MAX_REPLICA_ROLE_MS = 5_000
"""Failover can safely resume if Sentinel has seen the master as a replica for at most this long.

Sentinel polls the role every 10s, and marks a master as down after it has been a replica for 20s.
This limit leaves time for another poll."""


@dataclass(frozen=True)
class SentinelGroup:
    """The Sentinels monitoring a master. Methods raise `MigrateError` if any Sentinel fails."""

    master_name: str
    addresses: Mapping[str, Address]
    """Maps each Sentinel's display name to its address, including credentials."""

    def require_configurable(self) -> None:
        """Check that every Sentinel is reachable and configurable, without changing anything."""
        for name in self.addresses:
            self._set_down_after(name, self._get_down_after(name))

    def suspend(self) -> None:
        """Prevent the Sentinels from promoting a replica."""
        for name in self.addresses:
            if (down_after := self._get_down_after(name)) < SUSPEND_OFFSET_MS:
                self._set_down_after(name, down_after + SUSPEND_OFFSET_MS)

    def resume(self) -> None:
        """Re-enable failover on every sentinel, even if some of them cannot be configured."""
        failures = []
        for name in self.addresses:
            try:
                if (down_after := self._get_down_after(name)) > SUSPEND_OFFSET_MS:
                    self._set_down_after(name, down_after - SUSPEND_OFFSET_MS)
            except MigrateError as error:
                failures.append(error)
        if failures:
            first_error = failures[0]
            first_error.do = (
                "run the same command again when this Sentinel responds. Until then, it may not "
                "perform failovers"
            )
            raise first_error

    def is_suspended(self) -> bool:
        """Return whether failover is suspended on any reachable sentinel."""
        masters = (sentinels.parse_fields(reply) for reply in self._query_all("MASTER"))
        return any(
            replies.get_int_field(master, DOWN_AFTER_SETTING) > SUSPEND_OFFSET_MS
            for master in masters
        )

    def would_fail_over(self) -> bool:
        """Return whether a Sentinel has seen the master as a replica long enough to fail over."""
        masters = (sentinels.parse_fields(reply) for reply in self._query_all("MASTER"))
        return any(
            master.get("role-reported") == "slave"
            and replies.get_int_field(master, "role-reported-time") > MAX_REPLICA_ROLE_MS
            for master in masters
        )

    def count_replicas(self) -> tuple[int, int]:
        """Return the online and total replica counts reported by Sentinel."""
        counts = [(0, 0)]
        for reply in self._query_all("REPLICAS"):
            replicas = (
                [sentinels.parse_fields(entry) for entry in reply]
                if isinstance(reply, tuple)
                else []
            )
            counts.append(
                (sum("s_down" not in replica["flags"] for replica in replicas), len(replicas))
            )
        return max(counts)

    def _query_all(self, subcommand: str) -> list[Reply]:
        responses = []
        for name in self.addresses:
            with suppress(MigrateError):
                responses.append(self._call(name, subcommand))
        return responses

    def _get_down_after(self, name: str) -> int:
        return replies.get_int_field(
            sentinels.parse_fields(self._call(name, "MASTER")), DOWN_AFTER_SETTING
        )

    def _set_down_after(self, name: str, milliseconds: int) -> None:
        self._call(name, "SET", DOWN_AFTER_SETTING, milliseconds)

    def _call(self, name: str, subcommand: str, *args: str | int) -> Reply:
        try:
            with RedisConnection(client.resolve_credentials(self.addresses[name])) as conn:
                reply = conn.call("SENTINEL", subcommand, self.master_name, *args)
        except SturdisError as error:
            raise _sentinel_config_error(name, error.why) from error
        if isinstance(reply, ErrorReply):
            raise _sentinel_config_error(name, reply.text)
        return reply


def _sentinel_config_error(name: str, why: str) -> MigrateError:
    return MigrateError(
        "migrate.not_suited",
        f"cannot configure the Sentinel {name} for the migration",
        why=why,
        do="when the Sentinel responds, run the same command again as a user with permission to "
        "run SENTINEL SET. Or add --copy, which does not change the server's role",
    )
