"""Render sturdis.yaml as a Helm chart that can be installed alone or as a dependency.

The templates are generated from the code that renders all manifests. See
docs/decisions/kubernetes.md#helm-chart.
"""

import hashlib
import pkgutil
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import msgspec

from sturdis.access.kubernetes import helm, owners
from sturdis.deploy.gitops.helm import skeleton, values
from sturdis.deploy.gitops.tree import CHARTS_DIR, CHECKSUM_FILENAME, GENERATED_HEADER, FileTree
from sturdis.model import formats, liveness
from sturdis.model import spec as specs
from sturdis.model.commands import Commands
from sturdis.model.render import (
    haproxy_conf,
    metadata,
    monitoring,
    objects,
    passwords,
    redis_conf,
    sentinel_conf,
    workload,
    yamltext,
)
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec, overrides, rules, value_types
from sturdis.model.spec.file import SpecFile

BASE_ENVIRONMENT = "base"
"""The environment name used when the config defines no environments."""

CHART_BASE_VERSION = "1.0.0"
"""Base version of every chart. A digest of the content is appended as build metadata."""

ENVIRONMENTS_FILENAME = "deployments.yaml"

HANDWRITTEN_TEMPLATES = {
    "_objects.tpl": "objects.tpl",
    "_release.tpl": "release.tpl",
    "_rules.tpl": "rules.tpl",
    "_units.tpl": "units.tpl",
    "_values.tpl": "values.tpl",
    "location.yaml": "location.tpl",
    "secret.yaml": "secret.tpl",
    "NOTES.txt": "notes.tpl",
}
"""Maps the files in a chart's templates directory to their sources."""

_TEMPLATE_NAME_PATTERN = re.compile(r'(define|include|list \.) "sturdis\.')

SECRET_ADVICE = (
    "helm install creates the password Secret, but Argo CD and helm template cannot\n"  # noqa: S105
    "if you use those, create it first (see docs/helm.md#passwords)"
)


def _build_key_pattern(reserved: Iterable[str]) -> str:
    keys = (f"^{re.escape(key)}$" for key in reserved)
    return "|".join([*keys, *(f"^{re.escape(prefix)}" for prefix in rules.RESERVED_PREFIXES)])


TEMPLATE_CONSTANTS = {
    "maxmemoryPercent": specs.MAXMEMORY_PERCENT,
    "mostPercent": rules.MAX_MAXMEMORY_PERCENT,
    "smallestLimit": rules.MIN_MEMORY_LIMIT_BYTES,
    "smallestMaxmemory": rules.MIN_MAXMEMORY_BYTES,
    "largestBacklog": redis_conf.MAX_BACKLOG_BYTES,
    "startMargin": liveness.LOAD_TIME_SAFETY_FACTOR,
    "loadBytesPerSecond": liveness.LOAD_BYTES_PER_SECOND,
    "shortestStart": round(liveness.MIN_START_TIMEOUT_SECONDS),
    "longestStart": round(liveness.DAY_SECONDS),
    "downAfter": sentinel_conf.DOWN_AFTER_MS,
    "replTimeout": sentinel_conf.REPL_TIMEOUT,
    "replyTimeout": haproxy_conf.REPLY_TIMEOUT_MS,
    "probeSeconds": round(liveness.PROBE_SECONDS),
    "silentProbes": liveness.PROBE_FAILURE_THRESHOLD,
    "spareProbes": liveness.EXTRA_MISSED_PROBES,
    "sentinelPods": metadata.SENTINEL_POD_COUNT,
    "comments": workload.COMMENT_PATTERNS,
    "ownKeys": {key: _build_key_pattern(keys) for key, keys in rules.RESERVED_KEYS.items()},
    "namePattern": value_types.SHORT_NAME_PATTERN,
    "secretKeys": [*redis_conf.SECRET_KEY_OWNERS],
    "createSecret": passwords.build_create_command(
        Commands(namespace="%s"), "%s", redis_conf.SECRET_KEY_OWNERS
    ),
    "chartAnnotation": helm.CHART_ANNOTATION,
    "releaseName": owners.HELM_RELEASE,
    "releaseNamespace": helm.RELEASE_NAMESPACE,
    "record": helm.VALUES_COMMENT_PREFIX,
    "recordFormat": formats.FIRST_VERSION,
}
"""Rendering and validation constants shared with the chart's templates."""


def get_environment_specs(file: SpecFile) -> dict[str, Spec]:
    """Return the spec of each environment, or the top-level one if the file has no environments."""
    specs = {name: item.spec for name, item in file.environments.items()}
    return specs or {BASE_ENVIRONMENT: file.base.spec}


def render_chart(
    file: SpecFile, configured: SpecFile, *, pins_names: bool, named_secrets: Collection[str]
) -> FileTree:
    """Return the chart's files, sorted by path.

    Args:
        file: The config, with the password Secrets that `render` has chosen.
        configured: The config as it was written.
        pins_names: Whether every release gets the config's name and namespace by default.
        named_secrets: The Secrets whose names did not follow the release's in the previous chart.
    """
    spec = file.base.spec
    deployments = {
        name: objects.ensure_sentinel_password(chosen)
        for name, chosen in get_environment_specs(file).items()
    }
    shapes = skeleton.group_by_shape(deployments)
    environments: dict[str, dict[str, Any]] = {
        name: {
            "shape": shapes[name],
            "options": f" --env {name}" if file.environments else "",
            "differences": overrides.diff_settings(configured.base.spec, written),
            **_describe_environment(written, deployments[name], named_secrets),
        }
        for name, written in get_environment_specs(configured).items()
    }
    files = _render_templates({name: deployments[name] for name in shapes.values()})
    files[ENVIRONMENTS_FILENAME] = yamltext.dump_document(
        {"constants": TEMPLATE_CONSTANTS, "environments": environments}, GENERATED_HEADER
    )
    files |= monitoring.render_runbook(deployments.values())
    files["values.schema.json"] = _to_json(values.build_schema())
    selected = spec.gitops.environment if file.environments else BASE_ENVIRONMENT
    entry = environments[selected]
    files["values.yaml"] = values.render_file(
        {"environment": selected, "nameOverride": ""}
        | {"fullnameOverride": spec.name if pins_names else ""}
        | {"namespaceOverride": spec.namespace if pins_names else ""},
        {key: value for key, value in entry["defaults"].items() if key not in entry["unused"]},
        [*deployments],
    )
    digest = _compute_digest("".join(files.values()))
    files["Chart.yaml"] = yamltext.dump_document(
        _build_chart_metadata(spec, digest), GENERATED_HEADER
    )
    return {f"{CHARTS_DIR}/{spec.name}/{path}": text for path, text in sorted(files.items())}


def checksum_file_path(file: SpecFile) -> str:
    """Return the path of the chart's checksum file, relative to the output folder."""
    return f"{CHARTS_DIR}/{file.base.spec.name}/{CHECKSUM_FILENAME}"


def _render_templates(shapes: Mapping[str, Spec]) -> dict[str, str]:
    """Render the templates directory.

    Helm shares one template namespace between a parent chart and its subcharts, which may come from
    other configs or Sturdis versions. Each name therefore includes a content digest.
    """
    texts = {name: _load_template(source) for name, source in HANDWRITTEN_TEMPLATES.items()}
    for name, text in skeleton.build_templates(shapes).items():
        texts[name] = f"{{{{- /* {GENERATED_HEADER} */ -}}}}\n{text}"
    prefix = f"sturdis.{_compute_digest(''.join(texts.values()))}"
    return {
        f"templates/{name}": _TEMPLATE_NAME_PATTERN.sub(rf'\1 "{prefix}.', text)
        for name, text in texts.items()
    }


def _load_template(name: str) -> str:
    return (pkgutil.get_data("sturdis.deploy.gitops.helm", name) or b"").decode()


def _describe_environment(
    configured: Spec, spec: Spec, named_secrets: Collection[str]
) -> dict[str, Any]:
    """Return what the templates, and the next `render`, need to know about an environment."""
    defaults = values.get_defaults(spec)
    is_access_configured = bool(
        configured.access.password_secret or not spec.access.password_secret
    )
    secret = spec.access.password_secret
    if (
        not is_access_configured
        and secret == metadata.secret_name(spec)
        and secret not in named_secrets
    ):
        defaults["access.passwordSecret"] = None  # it follows the release's name
    needs_sentinel = metadata.is_replicated(spec) and not metadata.has_proxy(spec)
    return {
        "name": spec.name,
        "namespace": spec.namespace,
        "longestName": rules.get_max_name_length(spec),
        "claim": metadata.claim_name(spec),
        "hasExistingClaim": bool(spec.storage.existing_claim),
        "exclusive": find_exclusive_setting(spec),
        "isOpen": spec.access.password_secret is None,
        "isAccessConfigured": is_access_configured,
        "needsSentinel": needs_sentinel,
        "port": objects.client_port(spec) if needs_sentinel else REDIS_PORT,
        "storageFactor": specs.min_storage_size(spec) // specs.maxmemory(spec),
        "config": {
            **overrides.diff_settings(Spec(), spec),
            "engine.image": specs.engine_image(spec),
        },
        "defaults": defaults,
        "unused": dict(_iter_unused_values(spec)),
    }


def find_exclusive_setting(spec: Spec) -> str:
    """Return the key of a setting that no two servers can share, or an empty string."""
    if spec.archive.store:
        return "archive.store"
    return "storage.existingClaim" if spec.storage.existing_claim else ""


def _iter_unused_values(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield (key, reason) for each Helm value that is rejected because it has no effect."""
    if spec.access.password_secret is None:
        yield "access.passwordSecret", "sturdis.yaml has access.open: true. Remove that first"
    if not (spec.archive.store or spec.monitoring.watch.secret):
        yield "tools.image", "sturdis.yaml sets neither archive.store nor monitoring.watch"
    if not metadata.has_proxy(spec):
        yield "proxy.image", "sturdis.yaml has no proxy"
    if not metadata.is_replicated(spec):
        yield "failover.longestScriptSeconds", "sturdis.yaml has no sentinels"
    if metadata.is_plain(spec):
        for key in ("monitoring.dashboard", "monitoring.thresholds.waitingJobs"):
            yield key, "sturdis.yaml has profile: plain, which has no dashboard and counts no jobs"
    elif not spec.monitoring.queues:
        yield "monitoring.thresholds.waitingJobs", "sturdis.yaml has no monitoring.queues"
    if claim := spec.storage.existing_claim:
        for key in ("storage.class", "storage.size"):
            yield (
                key,
                f"sturdis.yaml uses the existing claim {claim}. Use sturdis grow to expand it",
            )


def _to_json(value: object) -> str:
    return f"{msgspec.json.format(msgspec.json.encode(value), indent=2).decode()}\n"


def _compute_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _build_chart_metadata(spec: Spec, digest: str) -> dict[str, str]:
    return {
        "apiVersion": "v2",
        "name": spec.name,
        "description": f"{spec.engine.kind.capitalize()} for BullMQ",
        "type": "application",
        "version": f"{CHART_BASE_VERSION}+{digest}",
        "appVersion": specs.engine_image(spec).rpartition(":")[2],
        "kubeVersion": ">=1.27.0-0",
    }
