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
"""Server defaults of the settings that our redis.conf changes.

From CONFIG GET of Redis 7.0.15 and 8.0.2, and Valkey 8.1.8 and 9.1.2, without a config file.
"""

CONFIGURATIONS: Mapping[str, Mapping[str, str]] = {
    DEFAULT_CONFIGURATION: {},
    # A plain StatefulSet as usually written, without redis.conf or probes:
    # `--appendonly yes --appendfsync everysec --maxmemory-policy noeviction`.
    "seed": {**SERVER_DEFAULTS, "appendonly": "yes", "appendfsync": "everysec"},
    # valkey-io/valkey-helm 0.11.0, values.yaml and templates/init_config.yaml. The init script
    # writes port, protected-mode, bind and dir; `valkeyConfig` is empty. Not tried here:
    # dataStorage is off, so a pod that is deleted takes all data with it.
    "valkey-helm": SERVER_DEFAULTS,
    # DandyDeveloper/charts redis-ha 4.39.0, values.yaml `redis.config` and templates/_configs.tpl:
    # snapshots after 900 s, no append-only file. Not tried here: two replicas, Sentinel's failover,
    # and min-replicas-to-write 1, by which a single server would refuse all writes.
    "redis-ha": {
        **SERVER_DEFAULTS,
        "save": "900 1",
        "maxmemory-policy": "volatile-lru",
        "repl-diskless-sync": "yes",
        "rdbcompression": "yes",
        "rdbchecksum": "yes",
    },
    # groundhog2k/helm-charts redis 0.7, values.yaml and templates/scripts.yaml: the same settings
    # as valkey-helm. Not tried here: the volume has no size, so a pod that is deleted takes all
    # data with it.
    "groundhog2k": SERVER_DEFAULTS,
}


def get_settings(name: str) -> Mapping[str, str]:
    """Return the settings of a configuration.

    Raises:
        UsageError: `usage`: there is none of that name.
    """
    if name in CONFIGURATIONS:
        return CONFIGURATIONS[name]
    raise UsageError(
        "usage",
        f"unknown configuration {name!r}",
        why=errors.did_you_mean(name, CONFIGURATIONS),
        do="pass a valid name to --configuration, or omit the option",
    )
