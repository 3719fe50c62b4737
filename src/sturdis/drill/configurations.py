"""Server settings of well-known deployments, so that drills can compare them with ours.

Each entry maps redis.conf settings to space-separated arguments that override ours. None of these
deployments runs the startup AOF check, which truncates a partially written file.
"""

from collections.abc import Mapping

from sturdis import errors
from sturdis.errors import UsageError

DEFAULT_CONFIGURATION = "deployment"
"""The default Sturdis configuration, including the startup AOF check."""

SERVER_DEFAULTS: Mapping[str, str] = {
    "appendonly": "no",
    "aof-timestamp-enabled": "no",
    "save": "3600 1 300 100 60 10000",
    "maxmemory": "0",
    "maxmemory-policy": "noeviction",
    "tcp-keepalive": "300",
}
"""Default values for the settings that our redis.conf overrides.

Taken from CONFIG GET on Redis 7.0.15 and 8.0.2 and Valkey 8.1.8 and 9.1.2, with no config file."""

CONFIGURATIONS: Mapping[str, Mapping[str, str]] = {
    DEFAULT_CONFIGURATION: {},
    # A plain StatefulSet as usually written, without redis.conf or probes:
    # `--appendonly yes --appendfsync everysec --maxmemory-policy noeviction`.
    "seed": {**SERVER_DEFAULTS, "appendonly": "yes", "appendfsync": "everysec"},
    # From valkey-io/valkey-helm 0.11.0 (values.yaml and templates/init_config.yaml). The init
    # script sets port, protected-mode, bind and dir, and `valkeyConfig` is empty. Not simulated:
    # dataStorage is off, so deleting the pod loses all data.
    "valkey-helm": SERVER_DEFAULTS,
    # From DandyDeveloper/charts redis-ha 4.39.0 (`redis.config` in values.yaml, and
    # templates/_configs.tpl). Snapshots after 900s, with no AOF. Not simulated: two replicas,
    # Sentinel failover, and min-replicas-to-write 1, which would make a single server reject all
    # writes.
    "redis-ha": {
        **SERVER_DEFAULTS,
        "save": "900 1",
        "maxmemory-policy": "volatile-lru",
        "repl-diskless-sync": "yes",
        "rdbcompression": "yes",
        "rdbchecksum": "yes",
    },
    # From groundhog2k/helm-charts redis 0.7 (values.yaml and templates/scripts.yaml). Same settings
    # as valkey-helm. Not simulated: no volume size is set, so deleting the pod loses all data.
    "groundhog2k": SERVER_DEFAULTS,
}


def get_settings(name: str) -> Mapping[str, str]:
    """Return the server settings for a named configuration.

    Raises:
        UsageError: `usage` if the name is unknown.
    """
    if name in CONFIGURATIONS:
        return CONFIGURATIONS[name]
    raise UsageError(
        "usage",
        f"unknown configuration {name!r}",
        why=errors.did_you_mean(name, CONFIGURATIONS),
        do="pass a valid name to --configuration, or omit the option",
    )
