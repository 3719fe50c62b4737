"""What `apply`, `render` and scripts/topology.sh share about a change of topology."""

from sturdis.manifests import Manifest
from sturdis.render import metadata
from sturdis.render.redis_conf import STURDIS
from sturdis.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.spec import Spec

SUSPENDED_DOWN_AFTER = 2_000_000_000
"""down-after-milliseconds of a sentinel that starts no failover: 23 days, which fits a C int."""

MARKER = f"{metadata.DATA_FOLDER}/handed-over"
"""Exists on each volume from when the first pod is master for good."""

MEMBER_VOLUME = "that of one of several servers"
"""Part of the error with which a single server refuses a volume that was not handed over."""


def _containers(stateful_set: Manifest) -> list[Manifest]:
    return list(stateful_set["spec"]["template"]["spec"]["containers"])


def has_sentinels(stateful_set: Manifest) -> bool:
    """Return whether the pods of a StatefulSet run sentinels."""
    return any(container["name"] == "sentinel" for container in _containers(stateful_set))


def secret_of(stateful_set: Manifest) -> str | None:
    """Return the Secret with the password by which a StatefulSet's servers copy each other."""
    variables = (one for part in _containers(stateful_set) for one in part.get("env") or ())
    sources = (one.get("valueFrom") or {} for one in variables if one["name"] == STURDIS.variable)
    return next(((source.get("secretKeyRef") or {}).get("name") for source in sources), None)


def sentinel_clients_warning(spec: Spec) -> str:
    """Return the warning for three servers that become one."""
    return (
        f"port {SENTINEL_PORT} closes: clients that ask the sentinels must connect to "
        f"{spec.name}.{spec.namespace}.svc:{REDIS_PORT} instead"
    )


def plain_clients_warning(spec: Spec) -> str:
    """Return the warning for one server that becomes three without a proxy."""
    return (
        f"{spec.name}.{spec.namespace}.svc:{REDIS_PORT} closes, as proxy.image is null: clients "
        f"must ask the sentinels on port {SENTINEL_PORT} instead"
    )
