"""Render sturdis.yaml as a Helm chart that can be installed alone or as a dependency.

If no values are set, the chart installs an environment's rendered objects unchanged. Otherwise, it
uses a template generated from the same code. See docs/decisions/kubernetes.md#helm-chart.
"""

import hashlib
import pkgutil
import re
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from sturdis.access.kubernetes.helm import VALUES_COMMENT_PREFIX
from sturdis.deploy.gitops.helm import skeleton, values
from sturdis.deploy.gitops.tree import CHARTS_DIR, CHECKSUM_FILENAME, GENERATED_HEADER, FileTree
from sturdis.model import formats, liveness
from sturdis.model import spec as specs
from sturdis.model.manifests import NAMESPACE, Manifest
from sturdis.model.render import (
    haproxy_conf,
    metadata,
    objects,
    redis_conf,
    sentinel_conf,
    workload,
    yamltext,
)
from sturdis.model.servers import REDIS_PORT
from sturdis.model.spec import Spec, overrides, rules
from sturdis.model.spec.file import SpecFile

BASE_ENVIRONMENT = "base"
"""The environment name used when the config defines no environments."""

CHART_BASE_VERSION = "1.0.0"
"""Base version of every chart. A digest of the content is appended as build metadata."""

OBJECTS_TEMPLATE = """\
{{- /* Written by sturdis render --helm from the spec; edit the spec, not this file. */ -}}
{{- $name := toString .Values.environment -}}
{{- $wrong := printf "there is no environment %%q; there are: %(environments)s" $name -}}
{{- $rendered := .Files.Get (printf "environments/%%s.yaml" $name) | required $wrong -}}
{{- $chart := .Files.Get "deployments.yaml" | fromYaml -}}
{{- $d := get $chart.environments $name | default dict -}}
{{- $state := dict "Values" .Values "deployment" $d "constants" $chart.constants -}}
{{- $_ := set $state "isUpgrade" .Release.IsUpgrade -}}
{{- range list "settings" "checkGiven" "fields" "checkSizes" "checkPod" "checkPassword"
  "checkVolume" -}}
  {{- include (print $chart.helpers "." .) $state -}}
{{- end -}}
{{- $record := dict "format" $chart.format "environment" $d.differences "values" $state.given -}}
{{- if not (has .Release.Namespace (list "default" $d.namespace)) }}
# WARNING: %(elsewhere)s
{{- end }}
{{ $chart.constants.record }} {{ $d.namespace }}/{{ $d.name }}: {{ toJson $record }}
{{ if $state.given }}{{ include (print $chart.helpers ".objects") $state }}
{{- else }}{{ $rendered }}{{ end }}
"""

NAMESPACE_MISMATCH_WARNING = (
    "{{ $d.name }} is installed into the spec's namespace {{ $d.namespace }}, not into the "
    "release's, {{ .Release.Namespace }}. All environments share it; for another, render a "
    "spec with that namespace into another folder."
)
"""Warning shown when the release namespace differs from the configured one.

This is not an error, because the chart may be a dependency of an application's chart."""

NOTES_TEMPLATE = """\
Clients reach it at %(address)s
{{- $d := dict "name" "%(name)s" "namespace" "%(namespace)s" }}
{{- if not (has .Release.Namespace (list "default" $d.namespace)) }}
WARNING: %(elsewhere)s
{{- end }}
"""

HELPER_TEMPLATES = ("rules.tpl", "units.tpl", "values.tpl")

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
    "configDigest": workload.CONFIG_DIGEST_ANNOTATION,
    "comments": workload.COMMENT_PATTERNS,
    "ownKeys": "|".join(
        [f"^{re.escape(key)}$" for key in rules.RESERVED_LABELS]
        + [f"^{re.escape(prefix)}" for prefix in rules.RESERVED_PREFIXES]
    ),
    "record": VALUES_COMMENT_PREFIX,
}
"""Rendering and validation constants shared with the chart's templates."""


def render_chart(file: SpecFile) -> FileTree:
    """Return the chart's files, sorted by path."""
    spec = file.base.spec
    deployments = {name: item.spec for name, item in file.environments.items()} or {
        BASE_ENVIRONMENT: spec
    }
    files = {
        f"environments/{name}.yaml": _render_objects(item) for name, item in deployments.items()
    }
    files |= _render_templates(file, deployments)
    files["values.schema.json"] = _to_json(values.build_schema())
    digest = _compute_digest("".join(files.values()))
    files["Chart.yaml"] = yamltext.dump_document(
        _build_chart_metadata(spec, digest), GENERATED_HEADER
    )
    files["values.yaml"] = _render_values(
        spec.gitops.environment if file.environments else BASE_ENVIRONMENT, deployments
    )
    files["templates/objects.yaml"] = OBJECTS_TEMPLATE % {
        "environments": ", ".join(deployments),
        "elsewhere": NAMESPACE_MISMATCH_WARNING,
    }
    files["templates/NOTES.txt"] = NOTES_TEMPLATE % {
        "address": f"{objects.client_host(spec)}:{REDIS_PORT}",
        "name": spec.name,
        "namespace": spec.namespace,
        "elsewhere": NAMESPACE_MISMATCH_WARNING,
    }
    return {f"{CHARTS_DIR}/{spec.name}/{path}": text for path, text in sorted(files.items())}


def checksum_file_path(file: SpecFile) -> str:
    """Return the path of the chart's checksum file, relative to the output folder."""
    return f"{CHARTS_DIR}/{file.base.spec.name}/{CHECKSUM_FILENAME}"


def _render_templates(file: SpecFile, deployments: Mapping[str, Spec]) -> dict[str, str]:
    """Render the named templates and their data files.

    Helm shares one template namespace between a parent chart and its subcharts, which may come from
    other configs or Sturdis versions. Each name therefore includes a content digest.
    """
    helpers = {name: _load_helper(name) for name in HELPER_TEMPLATES}
    prefix = f"sturdis.{_compute_digest(''.join(helpers.values()))}"
    files = {
        f"templates/_{name}": text.replace('"sturdis.', f'"{prefix}.')
        for name, text in helpers.items()
    }
    template_names: dict[str, str] = {}
    environments = {}
    for name, spec in deployments.items():
        shape = repr(skeleton.insert_placeholders(spec))
        if shape not in template_names:
            text = skeleton.build_template(spec)
            template_names[shape] = f"sturdis.{_compute_digest(text)}"
            files[f"templates/_objects-{name}.tpl"] = (
                f"{{{{- /* {GENERATED_HEADER} */ -}}}}\n{{{{- define "
                f'"{template_names[shape]}" }}}}\n{text}\n'
                "{{- end }}\n"
            )
        options = f" --env {name}" if file.environments else ""
        environments[name] = _build_environment_entry(
            file.base.spec, spec, options, template_names[shape]
        )
    data = {"format": formats.FIRST_VERSION, "helpers": prefix, "constants": TEMPLATE_CONSTANTS}
    return files | {
        "deployments.yaml": yamltext.dump_document(
            data | {"environments": environments}, GENERATED_HEADER
        )
    }


def _load_helper(name: str) -> str:
    return (pkgutil.get_data("sturdis.deploy.gitops.helm", name) or b"").decode()


def _build_environment_entry(base: Spec, spec: Spec, options: str, template: str) -> dict[str, Any]:
    """Return an environment's entry in deployments.yaml.

    `options` is the `--env` argument to include in suggested commands.
    """
    return {
        "name": spec.name,
        "namespace": spec.namespace,
        "claim": None if spec.storage.existing_claim else metadata.claim_name(spec),
        "pod": metadata.pod_name(spec),
        "volume": metadata.claim_name(spec),
        "open": spec.access.open,
        "storageFactor": specs.MIN_STORAGE_FACTOR * (2 if metadata.is_replicated(spec) else 1),
        "options": options,
        "template": template,
        "defaults": values.get_defaults(spec),
        "differences": overrides.diff_settings(base, spec),
        "unused": dict(_iter_unused_values(spec)),
    }


def _iter_unused_values(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield (key, reason) for each Helm value that is rejected because it has no effect."""
    if spec.access.open:
        yield "access.passwordSecret", "the spec has access.open: true; remove that first"
    if not (spec.archive.store or spec.monitoring.watch.secret):
        yield "tools.image", "the spec has no archive.store and no monitoring.watch that run it"
    if not metadata.has_proxy(spec):
        yield "proxy.image", "the spec has no proxy"
    if not metadata.is_replicated(spec):
        yield "failover.longestScriptSeconds", "the spec has no sentinels"
    if metadata.is_plain(spec):
        for key in ("monitoring.dashboard", "monitoring.thresholds.waitingJobs"):
            yield key, "the spec has profile: plain, which has no dashboard and counts no jobs"
    elif not spec.monitoring.queues:
        yield "monitoring.thresholds.waitingJobs", "the spec has no monitoring.queues"
    if claim := spec.storage.existing_claim:
        for key in ("storage.class", "storage.size"):
            yield key, f"the spec uses the existing claim {claim}; sturdis grow enlarges it"


def _render_values(environment: str, deployments: Mapping[str, Spec]) -> str:
    """Render values.yaml. Defaults are commented out because they vary by environment."""
    unused = dict(_iter_unused_values(deployments[environment]))
    defaults = values.get_defaults(deployments[environment])
    nested_defaults = overrides.unflatten_settings(
        {key: defaults[key] for key in defaults if key not in unused}
    )
    comments = "".join(
        f"# {line}\n" for line in yamltext.dump_document(nested_defaults).splitlines()
    )
    return (
        yamltext.dump_document({"environment": environment}, f"One of {', '.join(deployments)}.")
        + '\n# For the default StorageClass use class: ""; Helm drops a null in a parent chart.'
        + f"\n# These values override the spec, which has for {environment}:\n{comments}"
    )


def _to_json(value: object) -> str:
    return f"{msgspec.json.format(msgspec.json.encode(value), indent=2).decode()}\n"


def _compute_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _build_chart_metadata(spec: Spec, digest: str) -> dict[str, str]:
    return {
        "apiVersion": "v2",
        "name": spec.name,
        "description": f"{spec.engine.kind.capitalize()} for BullMQ, in namespace {spec.namespace}",
        "type": "application",
        "version": f"{CHART_BASE_VERSION}+{digest}",
        "appVersion": specs.engine_image(spec).rpartition(":")[2],
        "kubeVersion": ">=1.27.0-0",
    }


def _render_objects(spec: Spec) -> str:
    return yamltext.dump_documents(_iter_manifests(spec), compact=metadata.is_plain(spec))


def _iter_manifests(spec: Spec) -> Iterator[Manifest]:
    """Yield every object except the Namespace, which Helm would delete along with its data."""
    for manifest in objects.deployment(spec).values():
        if manifest["kind"] != NAMESPACE.kind:
            yield objects.relabel_for_helm(manifest)
