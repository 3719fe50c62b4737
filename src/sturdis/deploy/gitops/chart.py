"""Render sturdis.yaml as a Helm chart that can be installed alone or as a dependency.

Without values, the chart installs the rendered objects of an environment as they are. With values,
it fills in a template that is derived from the same code: docs/decisions/kubernetes.md#helm-chart.
"""

import hashlib
import pkgutil
import re
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from sturdis.access.kubernetes.helm import RECORD
from sturdis.deploy.gitops.helm import skeleton, values
from sturdis.deploy.gitops.tree import CHARTS, NOTE, SUMS, Tree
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

BASE = "base"
"""The environment name used when the config defines no environments."""

SERIES = "1.0.0"
"""Base version of every chart. A digest of the content is appended as build metadata."""

TEMPLATE = """\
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

ELSEWHERE = (
    "{{ $d.name }} is installed into the spec's namespace {{ $d.namespace }}, not into the "
    "release's, {{ .Release.Namespace }}. All environments share it; for another, render a "
    "spec with that namespace into another folder."
)
"""Warning shown when the release namespace differs from the configured one.

This is not an error, because the chart may be a dependency of an application's chart."""

NOTES = """\
Clients reach it at %(address)s
{{- $d := dict "name" "%(name)s" "namespace" "%(namespace)s" }}
{{- if not (has .Release.Namespace (list "default" $d.namespace)) }}
WARNING: %(elsewhere)s
{{- end }}
"""

HELPERS = ("rules.tpl", "units.tpl", "values.tpl")

CONSTANTS = {
    "maxmemoryPercent": specs.MAXMEMORY_PERCENT,
    "mostPercent": rules.MOST_PERCENT,
    "smallestLimit": rules.SMALLEST_LIMIT,
    "smallestMaxmemory": rules.SMALLEST_MAXMEMORY,
    "largestBacklog": redis_conf.LARGEST_BACKLOG,
    "startMargin": liveness.START_MARGIN,
    "loadBytesPerSecond": liveness.LOAD_BYTES_PER_SECOND,
    "shortestStart": round(liveness.START_SECONDS),
    "longestStart": round(liveness.DAY_SECONDS),
    "downAfter": sentinel_conf.DOWN_AFTER,
    "replTimeout": sentinel_conf.REPL_TIMEOUT,
    "replyTimeout": haproxy_conf.REPLY_TIMEOUT,
    "probeSeconds": round(liveness.PROBE_SECONDS),
    "silentProbes": liveness.SILENT_PROBES,
    "spareProbes": liveness.SPARE_PROBES,
    "configDigest": workload.CONFIG_DIGEST,
    "comments": workload.COMMENTS,
    "ownKeys": "|".join(
        [f"^{re.escape(key)}$" for key in rules.OWN_LABELS]
        + [f"^{re.escape(prefix)}" for prefix in rules.OWN_PREFIXES]
    ),
    "record": RECORD,
}
"""Rendering and validation constants shared with the chart's templates."""


def chart(file: SpecFile) -> Tree:
    """Return the chart's files, sorted by path."""
    spec = file.base.spec
    deployments = {name: item.spec for name, item in file.environments.items()} or {BASE: spec}
    files = {f"environments/{name}.yaml": _objects(item) for name, item in deployments.items()}
    files |= _templates(file, deployments)
    files["values.schema.json"] = _json(values.schema())
    digest = _digest("".join(files.values()))
    files["Chart.yaml"] = yamltext.document(_chart_metadata(spec, digest), NOTE)
    files["values.yaml"] = _values(
        spec.gitops.environment if file.environments else BASE, deployments
    )
    files["templates/objects.yaml"] = TEMPLATE % {
        "environments": ", ".join(deployments),
        "elsewhere": ELSEWHERE,
    }
    files["templates/NOTES.txt"] = NOTES % {
        "address": f"{objects.client_host(spec)}:{REDIS_PORT}",
        "name": spec.name,
        "namespace": spec.namespace,
        "elsewhere": ELSEWHERE,
    }
    return {f"{CHARTS}/{spec.name}/{path}": text for path, text in sorted(files.items())}


def sums_path(file: SpecFile) -> str:
    """Return the path of the chart's checksum file, relative to the output folder."""
    return f"{CHARTS}/{file.base.spec.name}/{SUMS}"


def _templates(file: SpecFile, deployments: Mapping[str, Spec]) -> dict[str, str]:
    """Return the named templates, and the data that they read.

    Helm shares one template namespace between a parent chart and its subcharts, which may come from
    other configs or Sturdis versions. Each name therefore includes a content digest.
    """
    helpers = {name: _helper(name) for name in HELPERS}
    prefix = f"sturdis.{_digest(''.join(helpers.values()))}"
    files = {
        f"templates/_{name}": text.replace('"sturdis.', f'"{prefix}.')
        for name, text in helpers.items()
    }
    template_names: dict[str, str] = {}
    environments = {}
    for name, spec in deployments.items():
        shape = repr(skeleton.marked(spec))
        if shape not in template_names:
            text = skeleton.template(spec)
            template_names[shape] = f"sturdis.{_digest(text)}"
            files[f"templates/_objects-{name}.tpl"] = (
                f'{{{{- /* {NOTE} */ -}}}}\n{{{{- define "{template_names[shape]}" }}}}\n{text}\n'
                "{{- end }}\n"
            )
        options = f" --env {name}" if file.environments else ""
        environments[name] = _deployment(file.base.spec, spec, options, template_names[shape])
    data = {"format": formats.FIRST, "helpers": prefix, "constants": CONSTANTS}
    return files | {
        "deployments.yaml": yamltext.document(data | {"environments": environments}, NOTE)
    }


def _helper(name: str) -> str:
    return (pkgutil.get_data("sturdis.deploy.gitops.helm", name) or b"").decode()


def _deployment(base: Spec, spec: Spec, options: str, template: str) -> dict[str, Any]:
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
        "storageFactor": specs.STORAGE_FACTOR * (2 if metadata.is_replicated(spec) else 1),
        "options": options,
        "template": template,
        "defaults": values.defaults(spec),
        "differences": overrides.differences(base, spec),
        "unused": dict(_unused(spec)),
    }


def _unused(spec: Spec) -> Iterator[tuple[str, str]]:
    """Yield the values that are refused because they would have no effect, with the reason."""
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


def _values(environment: str, deployments: Mapping[str, Spec]) -> str:
    """Return values.yaml. The defaults are comments, since each environment has its own."""
    unused = dict(_unused(deployments[environment]))
    defaults = values.defaults(deployments[environment])
    nested_defaults = overrides.nested(
        {key: defaults[key] for key in defaults if key not in unused}
    )
    comments = "".join(f"# {line}\n" for line in yamltext.document(nested_defaults).splitlines())
    return (
        yamltext.document({"environment": environment}, f"One of {', '.join(deployments)}.")
        + '\n# For the default StorageClass use class: ""; Helm drops a null in a parent chart.'
        + f"\n# These values override the spec, which has for {environment}:\n{comments}"
    )


def _json(value: object) -> str:
    return f"{msgspec.json.format(msgspec.json.encode(value), indent=2).decode()}\n"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _chart_metadata(spec: Spec, digest: str) -> dict[str, str]:
    return {
        "apiVersion": "v2",
        "name": spec.name,
        "description": f"{spec.engine.kind.capitalize()} for BullMQ, in namespace {spec.namespace}",
        "type": "application",
        "version": f"{SERIES}+{digest}",
        "appVersion": specs.engine_image(spec).rpartition(":")[2],
        "kubeVersion": ">=1.27.0-0",
    }


def _objects(spec: Spec) -> str:
    return yamltext.stream(_installed(spec), compact=metadata.is_plain(spec))


def _installed(spec: Spec) -> Iterator[Manifest]:
    """Yield every object except the Namespace, which Helm would delete along with its data."""
    for manifest in objects.deployment(spec).values():
        if manifest["kind"] != NAMESPACE.kind:
            yield objects.for_helm(manifest)
