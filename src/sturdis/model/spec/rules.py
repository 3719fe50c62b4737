"""Detect config values that are well-formed but unusable or in conflict.

Each rule validates one fully resolved deployment. model/spec/file applies the rules to the base and
every environment, and adds line numbers.
"""

import re
from collections.abc import Collection, Iterator
from operator import attrgetter

from msgspec import Struct

from sturdis import errors
from sturdis.model import ignore
from sturdis.model.bullmq import expectations
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT, TLS_PORT
from sturdis.model.spec import (
    Board,
    Spec,
    Thresholds,
    maxmemory,
    memory_limit,
    min_storage_size,
    server_settings,
    storage_size,
    to_millicores,
)
from sturdis.model.spec.gitops import find_sync_policy_error
from sturdis.model.spec.pod import Toleration
from sturdis.model.spec.proxy import Proxy
from sturdis.model.spec.yaml_lines import KeyPath
from sturdis.text import units
from sturdis.text.units import format_quantity

MIN_MEMORY_LIMIT_BYTES = 32 << 20
"""Minimum memory limit: twice what an empty server needs for `verify` and a rewrite.

The peak across the test matrix was 14.8 MiB. See `python -m bench.smallest` and
docs/decisions/spec.md#rejected-values."""

MIN_MAXMEMORY_BYTES = 4 << 20
"""Minimum maxmemory: nearly twice the usage of an empty server after `verify`.

The peak across the test matrix was 2.2 MiB. See `python -m bench.smallest` and
docs/decisions/spec.md#rejected-values."""

MAX_MAXMEMORY_PERCENT = 90
"""Upper limit for maxmemory, as a percentage of the memory limit.

Leaves headroom for server overhead and copy-on-write during rewrites. See
docs/decisions/persistence.md#memory-limit."""

MAX_NAME_LENGTH = 52
MAX_NAME_LENGTH_WITH_BACKUP = 46
"""Maximum deployment name length when backups are enabled. The CronJob name appends `-proof` and is
limited to 52 characters."""

SYSTEM_NAMESPACES = ("kube-system", "kube-public", "kube-node-lease")
"""Namespaces reserved for Kubernetes system components."""


class RuleViolation(Struct, frozen=True):
    """A violation of a config validation rule."""

    path: KeyPath
    """The path of the offending value."""
    what: str
    others: tuple[KeyPath, ...] = ()
    """Other values that the rule depends on."""


def find_violations(spec: Spec, environments: Collection[str] = ()) -> Iterator[RuleViolation]:
    """Yield the rule violations in `spec`, given the environments that its file defines."""
    if spec.namespace in SYSTEM_NAMESPACES:
        what = (
            f"{spec.namespace} is a system namespace. Its pods would violate the Pod Security rules"
        )
        yield RuleViolation(
            ("namespace",), f"{what} of this deployment, and be rejected when they restart"
        )
    quantity_errors = list(_check_quantities(spec))
    yield from quantity_errors
    yield from _check_profile(spec)
    yield from _check_images(spec)
    yield from _check_names(spec)
    yield from _check_access(spec)
    yield from _check_archive(spec)
    yield from _check_durations(spec)
    yield from _check_monitoring(spec)
    yield from _check_pod(spec)
    yield from _check_metadata(spec)
    yield from _check_gitops(spec, environments)
    for name in spec.engine.settings:
        if what := server_settings.get_validation_error(name):
            yield RuleViolation(("engine", "settings", name), what)
    for position, rule in enumerate(spec.ignore):
        if what := ignore.get_validation_error(rule):
            yield RuleViolation(("ignore", position), what)
    for position, statement in enumerate(spec.expect):
        if what := expectations.get_validation_error(statement):
            yield RuleViolation(("expect", position), what)
    if quantity_errors:
        return
    yield from list(_check_memory(spec)) or _check_storage(spec)


def _check_quantities(spec: Spec) -> Iterator[RuleViolation]:
    quantities = {
        MEMORY_LIMIT_PATH: spec.memory.limit,
        MAXMEMORY_PATH: spec.memory.maxmemory,
        STORAGE_SIZE_PATH: spec.storage.size,
    }
    for path, quantity in quantities.items():
        try:
            units.parse_bytes(quantity if quantity is not None else 0)
        except ValueError as error:
            yield RuleViolation(path, str(error))


def _check_memory(spec: Spec) -> Iterator[RuleViolation]:
    max_bytes = maxmemory(spec)
    limit = memory_limit(spec)
    offending_path = MEMORY_LIMIT_PATH if spec.memory.maxmemory is None else MAXMEMORY_PATH
    if max_bytes < 1:
        yield RuleViolation(offending_path, "maxmemory would be 0, which means no limit")
    elif limit < MIN_MEMORY_LIMIT_BYTES:
        yield RuleViolation(
            MEMORY_LIMIT_PATH,
            (
                f"{format_quantity(limit)} is too low: even an empty server needs up to 15Mi for "
                "an AOF rewrite; use at least 32Mi"
            ),
        )
    elif max_bytes > limit:
        yield RuleViolation(
            offending_path,
            f"{max_bytes} bytes exceeds the memory limit of {limit} bytes",
            (MEMORY_LIMIT_PATH,),
        )
    elif max_bytes * 100 > limit * MAX_MAXMEMORY_PERCENT:
        yield RuleViolation(
            offending_path,
            (
                f"{format_quantity(max_bytes)} is {max_bytes * 100 / limit:.1f}% of the limit, "
                "so an AOF "
                "rewrite would run out of memory and the kernel would kill the server; 60% is "
                "recommended, and 90% is the maximum"
            ),
            (MEMORY_LIMIT_PATH,),
        )
    elif max_bytes < MIN_MAXMEMORY_BYTES:
        yield RuleViolation(
            offending_path,
            (
                f"{format_quantity(max_bytes)} is too low: "
                "an empty server uses up to 2.2Mi; use at "
                "least 4Mi"
            ),
            (MEMORY_LIMIT_PATH,),
        )


def _check_storage(spec: Spec) -> Iterator[RuleViolation]:
    size = storage_size(spec)
    max_bytes = maxmemory(spec)
    minimum = min_storage_size(spec)
    extra_need = ""
    if spec.topology == "sentinel":
        extra_need = ", in addition to the data of a former master"
    if size < minimum:
        yield RuleViolation(
            STORAGE_SIZE_PATH,
            (
                f"{format_quantity(size)} is too small for a maxmemory of "
                f"{format_quantity(max_bytes)}: "
                "the volume must hold the old and new files during an "
                f"AOF rewrite{extra_need}; use at least {_round_up_quantity(minimum)}"
            ),
            (MAXMEMORY_PATH, MEMORY_LIMIT_PATH),
        )


def _round_up_quantity(count: int) -> str:
    """Return `count` bytes as a quantity, rounded up to whole Mi or Gi."""
    for unit, step in (("Gi", 1 << 30), ("Mi", 1 << 20)):
        if count > step:
            return f"{-(-count // step)}{unit}"
    return str(count)


def _check_profile(spec: Spec) -> Iterator[RuleViolation]:
    if spec.profile != "plain":
        return
    monitoring = spec.monitoring
    job_count_script = "the script that counts jobs"
    sentinel_proxy = "the proxy for topology: sentinel"
    for path, is_set, feature in (
        (("topology",), spec.topology != "single", "the scripts that find the master"),
        (("archive", "store"), spec.archive.store, "the script that restores an empty volume"),
        (("archive", "maxLoss"), spec.archive.max_loss, "the backup process"),
        (("proxy", "replicas"), spec.proxy.replicas != Proxy().replicas, sentinel_proxy),
        (("proxy", "sameNode"), spec.proxy.same_node, sentinel_proxy),
        (("monitoring", "queues"), monitoring.queues, job_count_script),
        (
            ("monitoring", "thresholds", "waitingJobs"),
            monitoring.thresholds.waiting_jobs != Thresholds().waiting_jobs,
            job_count_script,
        ),
        (
            ("monitoring", "board", "image"),
            monitoring.board.image,
            "the script that runs bull-board",
        ),
    ):
        if is_set:
            yield build_plain_profile_violation(path, feature)
    if spec.proxy.every_node and spec.proxy.image is None:
        what = "there is no proxy with proxy.image: null; remove one of the two keys"
        yield RuleViolation(("proxy", "everyNode"), what, (("proxy", "image"), ("profile",)))


def build_plain_profile_violation(path: KeyPath, needed: str) -> RuleViolation:
    """Return the violation for a setting that the plain profile does not support."""
    what = f"profile: plain does not include {needed}; remove this key, or use profile: full"
    return RuleViolation(path, what, (("profile",),))


def get_enable_backup_advice(spec: Spec) -> str:
    """Return instructions for enabling backups in the config file."""
    keys = "profile: full and archive.store" if spec.profile == "plain" else "archive.store"
    return f"set {keys} in sturdis.yaml"


def _check_images(spec: Spec) -> Iterator[RuleViolation]:
    images = {
        ("engine", "image"): spec.engine.image,
        ("monitoring", "exporter", "image"): spec.monitoring.exporter.image,
        ("monitoring", "board", "image"): spec.monitoring.board.image,
        ("tools", "image"): spec.tools.image,
        ("proxy", "image"): spec.proxy.image,
    }
    for path, image in images.items():
        if image is None or "@" in image:
            continue
        _name, colon, tag = image.rpartition("/")[2].partition(":")
        if not colon:
            what = (
                f"{image} has no tag, so it means latest, and any restart could pull a different "
                "version"
            )
            yield RuleViolation(path, f"{what}; add a tag or a digest")
        elif tag == "latest":
            what = f"{image} changes with every new version"
            yield RuleViolation(path, f"{what}; use a version tag or a digest")


def _check_names(spec: Spec) -> Iterator[RuleViolation]:
    has_one_address = spec.topology == "single" and not spec.proxy.every_node
    if spec.pod.service_name == spec.name and not has_one_address:
        what = "cannot be the deployment's name, because that Service no longer selects the server"
        yield RuleViolation(("pod", "serviceName"), what, (("topology",), ("proxy", "everyNode")))
    if re.fullmatch(rf"{spec.name}-(\d|archive|board)", spec.pod.service_name or ""):
        yield RuleViolation(("pod", "serviceName"), "Sturdis uses that name for another Service")
    if spec.monitoring.exporter.port_name in ("redis", "redis-tls", "sentinel", "restore"):
        what = "another port of the pod has that name"
        yield RuleViolation(("monitoring", "exporter", "portName"), what)


def _check_access(spec: Spec) -> Iterator[RuleViolation]:
    if spec.access.open and spec.access.password_secret:
        what = "cannot be true if access.passwordSecret is set"
        yield RuleViolation(("access", "open"), what, (("access", "passwordSecret"),))
    if spec.access.client_namespaces and spec.access.network_policy is not True:
        what = "has no effect without networkPolicy: true"
        yield RuleViolation(("access", "clientNamespaces"), what)


def get_max_name_length(spec: Spec) -> int:
    """Return the length of the longest name that leaves room for Kubernetes' suffixes."""
    return MAX_NAME_LENGTH_WITH_BACKUP if spec.archive.store else MAX_NAME_LENGTH


def _check_archive(spec: Spec) -> Iterator[RuleViolation]:
    if spec.archive.store and spec.tools.image is None:
        what = "requires tools.image, the Sturdis image that runs the backup (docs/install.md)"
        yield RuleViolation(("archive", "store"), what, (("tools", "image"),))
    if spec.archive.store and len(spec.name) > MAX_NAME_LENGTH_WITH_BACKUP:
        what = (
            f"must be at most {MAX_NAME_LENGTH_WITH_BACKUP} characters with archive.store, "
            "because a "
            "Kubernetes Job is named after it"
        )
        yield RuleViolation(("name",), what, (("archive", "store"),))
    store_keys = {
        "secret": spec.archive.secret,
        "serviceAccount": spec.archive.service_account,
        "region": spec.archive.region,
        "endpoint": spec.archive.endpoint,
        "caSecret": spec.archive.ca_secret,
        "keySecret": spec.archive.key_secret,
    }
    is_s3 = (spec.archive.store or "").startswith("s3:")
    for key, value in store_keys.items():
        if value and not spec.archive.store:
            yield RuleViolation(("archive", key), "has no effect without store: s3://BUCKET/PREFIX")
        elif value and key in ("region", "endpoint", "caSecret") and not is_s3:
            yield RuleViolation(
                ("archive", key),
                "only applies to s3://; set it in the Secret in archive.secret instead",
            )
    if spec.archive.recipients and not spec.archive.key_secret:
        yield RuleViolation(
            ("archive", "recipients"), "requires keySecret, the key for the backup process"
        )
    if "@" in (spec.archive.endpoint or ""):
        yield RuleViolation(
            ("archive", "endpoint"),
            "must not contain credentials; put them in the Secret in archive.secret",
        )


def _check_durations(spec: Spec) -> Iterator[RuleViolation]:
    for path, duration, minimum, maximum in (
        (("archive", "keep"), spec.archive.keep, "1d", "9999d"),
        (("archive", "maxLoss"), spec.archive.max_loss, "5s", "999s"),
        (("monitoring", "watch", "every"), spec.monitoring.watch.every, "1s", "1d"),
    ):
        if duration is None:
            continue
        try:
            seconds = units.parse_duration(duration)
        except ValueError as error:
            yield RuleViolation(path, str(error))
            continue
        if not units.parse_duration(minimum) <= seconds <= units.parse_duration(maximum):
            yield RuleViolation(
                path, f"{duration} is out of range; use a value from {minimum} to {maximum}"
            )


def _check_monitoring(spec: Spec) -> Iterator[RuleViolation]:
    port_users = {REDIS_PORT: "the server"}
    if spec.access.tls_secret:
        port_users[TLS_PORT] = "the server for TLS"
    if spec.topology == "sentinel":
        port_users[SENTINEL_PORT] = "the sentinel"
    if (port := spec.monitoring.exporter.port) in port_users:
        what = f"port {port} is already used by {port_users[port]} in the same pod"
        yield RuleViolation(("monitoring", "exporter", "port"), what)
    yield from _check_board(spec.monitoring.board)
    if spec.monitoring.watch.secret and spec.tools.image is None:
        what = "requires tools.image, the Sturdis image that runs `watch` (docs/install.md)"
        yield RuleViolation(("monitoring", "watch", "secret"), what, (("tools", "image"),))
    seen = set()
    for position, queue in enumerate(spec.monitoring.queues):
        if queue in seen:
            what = f'"{units.truncate(queue)}" is listed twice'
            yield RuleViolation(("monitoring", "queues", position), what)
        seen.add(queue)


def _check_board(board: Board) -> Iterator[RuleViolation]:
    path = ("monitoring", "board")
    if board.image and not board.password_secret:
        what = "required, because bull-board shows the data of all jobs"
        yield RuleViolation((*path, "passwordSecret"), what, ((*path, "image"),))
    if not board.image and board != Board():
        what = "required to deploy bull-board; see docs/board.md for how to build the image"
        yield RuleViolation((*path, "image"), what)


AFFINITY_KEYS = ("nodeAffinity", "podAffinity", "podAntiAffinity")
"""Valid keys in a Kubernetes Affinity object."""


def _check_pod(spec: Spec) -> Iterator[RuleViolation]:
    pod = spec.pod
    for key in pod.affinity:
        if key not in AFFINITY_KEYS:
            what = f'unknown key "{units.truncate(key)}"; {errors.did_you_mean(key, AFFINITY_KEYS)}'
            yield RuleViolation(("pod", "affinity"), what)
    if to_millicores(pod.cpu) < 1:
        yield RuleViolation(("pod", "cpu"), "must be at least 1m")
    elif pod.cpu_limit is not None and to_millicores(pod.cpu_limit) < to_millicores(pod.cpu):
        what = f"{pod.cpu_limit} is less than the CPU request of {pod.cpu}"
        yield RuleViolation(("pod", "cpuLimit"), what, (("pod", "cpu"),))
    for position, toleration in enumerate(pod.tolerations):
        if what := _check_toleration(toleration):
            yield RuleViolation(("pod", "tolerations", position), what)


def _check_toleration(toleration: Toleration) -> str:
    """Return why Kubernetes would reject a toleration, or an empty string if it is valid."""
    if toleration.operator == "Exists" and toleration.value:
        return "value must be empty if operator is Exists"
    if toleration.operator != "Exists" and toleration.key is None:
        return "without a key, operator must be Exists, which tolerates every taint"
    if toleration.toleration_seconds is not None and toleration.effect != "NoExecute":
        return "tolerationSeconds requires effect NoExecute"
    return ""


RESERVED_LABELS = (
    "app.kubernetes.io/name",
    "app.kubernetes.io/managed-by",
    "app.kubernetes.io/component",
)
"""Labels that Kubernetes, Prometheus and Sturdis use to identify the deployment."""

RESERVED_POD_LABELS = (
    "app.kubernetes.io/name",
    "app.kubernetes.io/managed-by",
    "apps.kubernetes.io/pod-index",
    "statefulset.kubernetes.io/pod-name",
    "controller-revision-hash",
)
"""Labels that Sturdis and the StatefulSet controller set on the server pods."""

RESERVED_PREFIXES = ("sturdis/", "pod-security.kubernetes.io/")

RESERVED_KEYS = {
    "labels": RESERVED_LABELS,
    "monitoring.labels": RESERVED_LABELS,
    "annotations": RESERVED_LABELS,
    "pod.labels": RESERVED_POD_LABELS,
    "pod.annotations": (),
}
"""The keys that each mapping must not have, in addition to `RESERVED_PREFIXES`."""


def _check_metadata(spec: Spec) -> Iterator[RuleViolation]:
    for setting, reserved in RESERVED_KEYS.items():
        for key in attrgetter(setting)(spec):
            if key in reserved or key.startswith(RESERVED_PREFIXES):
                path = (*setting.split("."), key)
                yield RuleViolation(path, "this key is set by Sturdis; use another one")
    for name in ("labels", "annotations"):
        for key in sorted(getattr(spec.pod, name).keys() & getattr(spec, name).keys()):
            what = f"this key is also in {name}, which applies to the server pods too"
            yield RuleViolation(("pod", name, key), what, ((name, key),))


def _check_gitops(spec: Spec, environments: Collection[str]) -> Iterator[RuleViolation]:
    address = (spec.gitops.repo_url or "").partition("://")[2].partition("/")[0]
    if ":" in address.rpartition("@")[0]:
        what = (
            "a password in the URL would be readable in Git; store it in an Argo CD Secret instead"
        )
        yield RuleViolation(("gitops", "repoURL"), what)
    if what := find_sync_policy_error(spec.gitops.sync_policy):
        yield RuleViolation(("gitops", "syncPolicy"), what)
    if spec.gitops.cluster.startswith(("http:", "https:")) and "://" not in spec.gitops.cluster:
        yield RuleViolation(("gitops", "cluster"), "a URL must start with https://")
    if environments and spec.gitops.environment not in environments:
        what = f'"{spec.gitops.environment}" is not a defined environment'
        yield RuleViolation(
            ("gitops", "environment"),
            f"{what}; {errors.did_you_mean(spec.gitops.environment, environments)}",
            (("environments",),),
        )


DASHBOARD_PATH: KeyPath = ("monitoring", "dashboard")
MEMORY_LIMIT_PATH: KeyPath = ("memory", "limit")
MAXMEMORY_PATH: KeyPath = ("memory", "maxmemory")
STORAGE_SIZE_PATH: KeyPath = ("storage", "size")
