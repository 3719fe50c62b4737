"""Managed Redis providers: detection, restrictions and provider-specific alternatives.

The entries are based on provider documentation and have not been tested against the real services.
See docs/managed.md.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Literal

from sturdis.model.address import Address
from sturdis.model.steps import (
    Step,
    Steps,
    collect_steps,
    make_step,
)

MAXMEMORY_ENV_VAR = "STURDIS_MAXMEMORY"
"""Specifies the memory limit of a server that does not report it."""

PROVIDER_ENV_VAR = "STURDIS_PROVIDER"
"""The environment variable that sets the provider if it cannot be detected automatically."""


@dataclass(frozen=True)
class RedisProvider:
    """A managed Redis service."""

    key: str
    name: str
    settings: str
    """Where the provider lets users change settings, as a phrase to follow "set maxclients"."""
    no_eviction: str
    """Instructions for disabling eviction. `eviction_steps` adds any risk of data loss."""
    persistence: Literal["file", "replicas", "built in"]
    """How data survives a node failure: an optional AOF, replicas only, or built-in storage."""
    durability: str
    """Instructions for enabling persistence, or a description if it is always enabled."""
    hosts: str = ""
    """Regex matching the provider's hostnames. Empty if it cannot be identified by hostname."""
    mark: tuple[str, str] | None = None
    """An (INFO field, value substring) pair that identifies the provider."""
    refuses: tuple[str, ...] = ()
    """Commands that Sturdis would send or suggest, but that the provider blocks."""
    bills_commands: bool = False
    """Whether any of the provider's plans bill per command or have a command quota."""
    is_container: bool = False
    """Whether the provider runs a stock server with a user-controlled version and settings."""
    resizing_keeps_data: bool = False
    """Whether the provider documents that upgrading the plan or node preserves data."""
    shows_some_settings: bool = False
    """Whether CONFIG works for some settings despite being listed in `refuses`."""
    info_omits: tuple[str, ...] = ()
    """INFO fields that the checks read, but that the provider is known to omit."""
    policy_change_keeps_data: bool = True
    """False if changing the eviction policy may recreate the server."""

    @property
    def eviction_steps(self) -> Steps:
        """The steps that disable eviction."""
        if self.policy_change_keeps_data:
            return collect_steps(self.no_eviction)
        return (make_step(self.no_eviction, may_lose_data=True),)

    @property
    def persistence_step(self) -> Step:
        """The step that enables persistence. No provider guarantees that it preserves data."""
        return make_step(self.durability, may_lose_data=True)

    @property
    def upgrade_step(self) -> Step:
        """The step that provides more memory or connections."""
        return make_step(
            f"upgrade to a larger plan or node at {self.name}",
            may_lose_data=not self.resizing_keeps_data,
        )


_ADMIN_COMMANDS = ("bgrewriteaof", "bgsave", "config", "replicaof", "save", "shutdown")

PROVIDERS = (
    RedisProvider(
        "elasticache-serverless",
        "ElastiCache Serverless",
        hosts=r".+\.serverless\.\w+\.cache\.amazonaws\.com(\.cn)?",
        refuses=(*_ADMIN_COMMANDS, "client list", "latency", "memory", "slowlog"),
        settings="in the cache's usage limits (it has no other settings)",
        no_eviction="keep the data storage limit well above the size of your data, or move the "
        "jobs to a node-based cluster with `migrate --copy`. ElastiCache Serverless always evicts "
        "with volatile-lru, which can delete job locks",
        persistence="built in",
        durability="it replicates the data across availability zones",
        bills_commands=True,
    ),
    RedisProvider(
        "elasticache",
        "ElastiCache",
        hosts=r".+\.cache\.amazonaws\.com(\.cn)?",
        mark=("os", "Amazon ElastiCache"),
        refuses=_ADMIN_COMMANDS,
        settings="in a custom parameter group of the cluster",
        no_eviction="set maxmemory-policy to noeviction in a custom parameter group, and assign "
        "that group to the cluster. The default group cannot be changed",
        persistence="replicas",
        durability="add a replica, and turn on Multi-AZ with automatic failover",
    ),
    RedisProvider(
        "memorydb",
        "MemoryDB",
        hosts=r".+\.memorydb\.[\w-]+\.amazonaws\.com(\.cn)?",
        mark=("os", "Amazon MemoryDB"),
        refuses=_ADMIN_COMMANDS,
        settings="in a custom parameter group of the cluster",
        no_eviction="set maxmemory-policy to noeviction in the cluster's parameter group",
        persistence="built in",
        durability="it stores writes in a transaction log across availability zones",
        resizing_keeps_data=True,
    ),
    RedisProvider(
        "memorystore",
        "Memorystore for Redis",
        refuses=(*_ADMIN_COMMANDS, "acl", "client"),
        settings="with `gcloud redis instances update`, or in the Google Cloud console",
        no_eviction="set maxmemory-policy to noeviction:\n"
        "  gcloud redis instances update INSTANCE --region REGION "
        "--update-redis-config maxmemory-policy=noeviction",
        persistence="replicas",
        durability="use a Standard Tier instance, which has a replica, and turn on RDB snapshots",
        resizing_keeps_data=True,
    ),
    RedisProvider(
        "memorystore-valkey",
        "Memorystore for Valkey",
        refuses=(*_ADMIN_COMMANDS, "acl"),
        settings="with `gcloud memorystore instances update`, or in the Google Cloud console",
        no_eviction="set maxmemory-policy to noeviction in the instance's configuration in the "
        "Google Cloud console",
        persistence="file",
        durability="turn on AOF persistence for the instance, and give it a replica",
    ),
    RedisProvider(
        "azure-cache",
        "Azure Cache for Redis",
        hosts=r".+\.redis\.cache\.(windows\.net|chinacloudapi\.cn|usgovcloudapi\.net)",
        refuses=(*_ADMIN_COMMANDS, "acl"),
        settings="in the Azure portal, under Advanced settings",
        no_eviction="set the Maxmemory policy to noeviction in the Azure portal, under Advanced "
        "settings",
        persistence="file",
        durability="switch to the Premium tier (Standard only has a replica), and turn on AOF "
        "under Data persistence in the Azure portal",
    ),
    RedisProvider(
        "azure-managed",
        "Azure Managed Redis",
        hosts=r".+\.(redis|redisenterprise\.cache)\.azure\.net",
        refuses=_ADMIN_COMMANDS,
        settings="in the Azure portal, under Advanced settings",
        no_eviction="set the eviction policy to No Eviction in the Azure portal",
        policy_change_keeps_data=False,
        persistence="file",
        durability="turn on high availability and AOF data persistence in the Azure portal",
    ),
    RedisProvider(
        "redis-cloud",
        "Redis Cloud",
        hosts=r".+\.(redis-cloud\.com|redislabs\.com|rlrcp\.com|db\.redis\.io)",
        refuses=_ADMIN_COMMANDS,
        settings="in the database's configuration in the Redis Cloud console",
        no_eviction="set the data eviction policy to `no eviction` in the database's configuration",
        persistence="file",
        durability="use a paid plan, and set data persistence to append-only file in the "
        "database's configuration",
        shows_some_settings=True,
    ),
    RedisProvider(
        "upstash",
        "Upstash",
        hosts=r".+\.upstash\.io",
        mark=("upstash_version", ""),
        refuses=(*_ADMIN_COMMANDS, "latency", "slowlog"),
        settings="in the Upstash console",
        no_eviction="turn off Eviction in the database's configuration in the Upstash console",
        persistence="built in",
        durability="it also stores all data on disk",
        bills_commands=True,
        shows_some_settings=True,
        info_omits=("blocked_clients", "connected_slaves", "rejected_connections", "role"),
    ),
    RedisProvider(
        "heroku",
        "Heroku Key-Value Store",
        refuses=_ADMIN_COMMANDS,
        settings="with the `heroku redis` commands",
        no_eviction="set the eviction policy to noeviction:\n"
        "  heroku redis:maxmemory --policy noeviction --app APP",
        persistence="file",
        durability="upgrade to a Premium plan, because the Mini plan stores nothing on disk",
    ),
    RedisProvider(
        "render",
        "Render Key Value",
        hosts=r"red-[a-z0-9]{20}|[\w-]+-(redis|keyvalue)\.render\.com",
        refuses=_ADMIN_COMMANDS,
        settings="in the Render Dashboard",
        no_eviction="set the instance's Maxmemory Policy to noeviction in the Render Dashboard",
        policy_change_keeps_data=False,
        persistence="file",
        durability="use a paid instance with the persistence mode Journal + Snapshot, because free "
        "instances store nothing on disk",
    ),
    RedisProvider(
        "railway",
        "Railway",
        hosts=r".+\.(railway\.internal|proxy\.rlwy\.net)",
        settings="in the start command of the Railway service",
        no_eviction="add `--maxmemory-policy noeviction` to the service's start command",
        policy_change_keeps_data=False,
        persistence="file",
        durability="add `--appendonly yes` to the service's start command, which only enables "
        "snapshots by default, and keep the data directory on a Railway volume",
        is_container=True,
    ),
    RedisProvider(
        "aiven",
        "Aiven for Valkey",
        hosts=r".+\.aivencloud\.com",
        refuses=(*_ADMIN_COMMANDS, "acl"),
        settings="in the service's advanced configuration",
        no_eviction="set valkey_maxmemory_policy to noeviction in the service's advanced "
        "configuration",
        persistence="replicas",
        durability="choose a plan with a standby node, and keep valkey_persistence set to rdb",
    ),
    RedisProvider(
        "digitalocean",
        "DigitalOcean Managed Valkey",
        hosts=r".+\.db\.ondigitalocean\.com",
        refuses=(*_ADMIN_COMMANDS, "acl"),
        settings="in the cluster's settings in the control panel",
        no_eviction="set the eviction policy to noeviction in the cluster's settings",
        persistence="replicas",
        durability="add a standby node to the cluster, which requires a plan with at least 2 GB",
    ),
)
"""The known providers. The first that matches a server is used."""

PROVIDERS_BY_KEY: Mapping[str, RedisProvider] = {provider.key: provider for provider in PROVIDERS}


def detect_by_host(host: str) -> RedisProvider | None:
    """Return the provider that matches a host name, without a DNS lookup."""
    name = host.lower().removesuffix(".")
    return next(
        (
            provider
            for provider in PROVIDERS
            if provider.hosts and re.fullmatch(provider.hosts, name)
        ),
        None,
    )


def detect_provider(
    address: Address, info: Mapping[str, str] = MappingProxyType({})
) -> RedisProvider | None:
    """Detect the provider from a server's address or INFO, or return None if unrecognized.

    Once connected, the address already includes any provider detected from INFO.
    """
    certificate_name = address.tls.server_name if address.tls else None
    if (
        address_provider := PROVIDERS_BY_KEY.get(address.provider)
        or detect_by_host(address.host)
        or detect_by_host(certificate_name or "")
    ):
        return address_provider
    for provider in PROVIDERS:
        if (
            provider.mark
            and provider.mark[0] in info
            and provider.mark[1] in info[provider.mark[0]]
        ):
            return provider
    return None


def is_billed_per_command(address: Address) -> bool:
    """Return whether each command to a server may cost money or quota."""
    provider = detect_provider(address)
    return provider is not None and provider.bills_commands


METERED_SAMPLE_DIVISOR = 10
"""Factor by which sample sizes are reduced for providers that bill per command."""


def sample_size(address: Address, usual: int) -> int:
    """Return the number of keys or jobs to sample: `usual`, or fewer if commands are billed."""
    return max(1, usual // METERED_SAMPLE_DIVISOR) if is_billed_per_command(address) else usual


_COMMAND_QUOTA_PATTERN = re.compile(r"ERR max (daily |monthly )?requests? limit exceeded")

STORAGE_QUOTA_MESSAGE = "DB capacity quota exceeded"
"""Substring of the Upstash write error returned when the storage quota is exceeded."""

RAISE_QUOTA_ADVICE = (
    "upgrade your plan in the provider's console, or wait until the quota resets\n"
    "Idle workers also use up the quota. Choose a fixed-price plan, or increase the workers' "
    "drainDelay and stalledInterval"
)
"""Advice for an exhausted command quota."""


def is_command_quota_error(reply: str) -> bool:
    """Return whether an error reply indicates an exhausted command quota."""
    return _COMMAND_QUOTA_PATTERN.match(reply) is not None
