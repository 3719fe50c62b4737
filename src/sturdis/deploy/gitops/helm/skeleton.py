"""Generate the Helm templates from `render` output to keep the two in sync.

The config is rendered with a placeholder for each value, once per combination of values that affect
the objects' structure. The results are merged, and each placeholder becomes a template action that
prints a field computed by values.tpl.
"""

import json
import math
import re
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from sturdis.deploy.gitops.helm import variants
from sturdis.deploy.gitops.helm.variants import Choice, Variant
from sturdis.model import liveness
from sturdis.model.manifests import NAMESPACE, NETWORK_POLICY, Manifest, get_pod_template
from sturdis.model.render import (
    dashboard,
    haproxy_conf,
    metadata,
    objects,
    redis_conf,
    replication,
    sentinel_conf,
    workload,
    yamltext,
)
from sturdis.model.spec import Memory, Spec, Thresholds
from sturdis.model.spec.failover import Failover
from sturdis.model.spec.pod import Toleration
from sturdis.text import units

NAME_MARKER = "0name-0"
NAMESPACE_MARKER = "0namespace0"
"""Like real names, these need no quotes in a shell. In YAML they get quotes, as `123` would."""

_MARKED_SPEC = Spec(NAME_MARKER, NAMESPACE_MARKER)
NAME_PLACEHOLDERS = {
    NAME_MARKER: "<<value:name>>",
    NAME_MARKER.upper().replace("-", "_"): "<<value:variableName>>",
    NAMESPACE_MARKER: "<<value:namespace>>",
    dashboard.compute_uid(_MARKED_SPEC): "<<value:dashboardId>>",
    **{
        replication.derive_sentinel_id(_MARKED_SPEC, number): f"<<value:sentinelId{number}>>"
        for number in range(metadata.SENTINEL_POD_COUNT)
    },
}
_NAME_PATTERN = re.compile("|".join(NAME_PLACEHOLDERS))

LIMIT_MARKER = 1_234_567_891
MAXMEMORY_MARKER = 612_745_679
SIZE_MARKER = 9_876_543_211
CPU_MARKER = "4091m"
CPU_LIMIT_MARKER = "4093m"
SCRIPT_TIMEOUT_MARKER = 7_364_519
NODE_TIMEOUT_MARKER = 8_475_621
THRESHOLD_MARKERS = Thresholds(connections=918_273, memory_percent=9173, waiting_jobs=564_738_291)
"""Unique placeholder numbers for Helm values in the rendered text. Numbers derived from them are
never capped, so they are also unique."""

_START_SECONDS = math.ceil(liveness.compute_start_timeout(MAXMEMORY_MARKER))

NUMBER_PLACEHOLDERS = {
    f"{LIMIT_MARKER}": "<<value:limit>>",
    f"{MAXMEMORY_MARKER}": "<<value:maxmemory>>",
    f"{MAXMEMORY_MARKER // 10}": "<<value:backlog>>",
    f"{SIZE_MARKER}": "<<value:size>>",
    units.format_quantity(MAXMEMORY_MARKER): "<<value:maxmemoryText>>",
    units.format_quantity(LIMIT_MARKER): "<<value:limitText>>",
    f"= {_START_SECONDS} s": "= <<value:startSeconds>> s",
    f"failureThreshold: {_START_SECONDS}": "failureThreshold: <<value:startSeconds>>",
    f"{NODE_TIMEOUT_MARKER}": "<<value:lostNodeSeconds>>",
    CPU_MARKER: "<<value:cpu>>",
    CPU_LIMIT_MARKER: "<<value:cpuLimit>>",
    f"{THRESHOLD_MARKERS.connections}": "<<value:connections>>",
    f"{THRESHOLD_MARKERS.memory_percent}%": "<<value:memoryPercent>>%",
    f"> {THRESHOLD_MARKERS.memory_percent / 100}": "> <<value:memoryShare>>",
    f"{THRESHOLD_MARKERS.waiting_jobs}": "<<value:waitingJobs>>",
    f"{sentinel_conf.compute_down_after_ms(SCRIPT_TIMEOUT_MARKER)}": "<<value:downAfter>>",
    f"{sentinel_conf.REPL_TIMEOUT + SCRIPT_TIMEOUT_MARKER}": "<<value:replTimeout>>",
    f"{haproxy_conf.master_timeout(SCRIPT_TIMEOUT_MARKER)}": "<<value:masterTimeout>>",
    f"{liveness.compute_failure_threshold(SCRIPT_TIMEOUT_MARKER)}": "<<value:silentProbes>>",
}
_NUMBER_PATTERN = re.compile(
    rf"(?<![\w.])(?:{'|'.join(map(re.escape, NUMBER_PLACEHOLDERS))})(?!\w)"
)

_FIELD_PATTERN = re.compile(r"<<value:(\w+)>>@?")
"""Matches the placeholder of a Helm value. A trailing @ marks an image pinned by digest."""

_OPTIONAL_LINE_PATTERN = re.compile(r'( *\w+:) "<<value:(\w+)\?>>"')
"""Matches a line that is omitted when its field is empty."""

_LIST_ITEMS_PATTERN = re.compile(r'( *-) key: "<<value:(\w+)\*>>"')
"""Matches a placeholder line that expands to the items of a list."""

CLIENT_NAMESPACE_MARKER = "<<client>>"
_CLIENT_PEER_PATTERN = re.compile(rf'( *-) (".*{CLIENT_NAMESPACE_MARKER}.*")')
"""Matches a NetworkPolicy peer, as JSON in a string, that is repeated for each namespace."""

_DIGEST_PATTERN = re.compile(r"<<digest:([\w-]+)>>")
"""Matches the placeholder for the digest of the ConfigMap in a file."""

_MAXMEMORY_COMMENT_PATTERN = re.compile(r"( *# )(<<value:maxmemoryText>>.*)")
"""Matches the maxmemory comment in redis.conf, which wraps differently depending on the values."""

POD_FIELD_MARKERS = {
    "nodeSelector": {"<<value:nodeSelector>>": ""},
    "tolerations": [{"key": "<<value:tolerations*>>"}],
    "affinity": {"<<value:affinity>>": ""},
    "imagePullSecrets": [{"name": "<<value:imagePullSecrets>>"}],
}
"""Placeholders for pod fields that are lists or mappings."""

OPTIONAL_OBJECTS = {
    "servicemonitor.yaml": "serviceMonitor",
    "prometheusrule.yaml": "rules",
    "dashboard.yaml": "dashboard",
}


def group_by_shape(environments: Mapping[str, Spec]) -> dict[str, str]:
    """Map each environment to the first one that differs from it only in Helm values."""
    first_names: dict[str, str] = {}
    return {
        name: first_names.setdefault(repr(insert_placeholders(spec)), name)
        for name, spec in environments.items()
    }


def insert_placeholders(spec: Spec, variant: Variant = frozenset()) -> Spec:
    """Replace each Helm value in the spec with a placeholder, or with its choice in a variant."""
    on = {field for field, value in variant if value is True}
    server, tools, proxy = (
        "@" if f"{image}Digest" in on else "" for image in ("server", "tools", "proxy")
    )
    access = replace(
        spec.access,
        password_secret=spec.access.password_secret and "<<value:passwordSecret>>",
        network_policy="namespaces" if "admitsNamespaces" in on else "networkPolicy" in on,
        client_namespaces=(CLIENT_NAMESPACE_MARKER,),
    )
    pod = replace(
        spec.pod,
        cpu=CPU_MARKER,
        cpu_limit=CPU_LIMIT_MARKER if "cpuLimit" in on else None,
        node_selector={"<<value:nodeSelector>>": ""},
        tolerations=(Toleration(key="<<value:tolerations*>>"),),
        affinity={"<<value:affinity>>": ""} if "affinity" in on else {},
        priority_class="<<value:priorityClass?>>",
        pull_secrets=("<<value:imagePullSecrets>>",),
        lost_node_seconds=NODE_TIMEOUT_MARKER if "lostNodeSeconds" in on else None,
        labels={},
        annotations={},
        service_name=NAME_MARKER if spec.pod.service_name == spec.name else spec.pod.service_name,
    )
    monitoring = replace(
        spec.monitoring,
        exporter=replace(spec.monitoring.exporter, image=f"<<value:exporterImage>>{server}"),
        service_monitor=True,
        rules=True,
        dashboard=True,
        thresholds=THRESHOLD_MARKERS,
        labels={},
    )
    return replace(
        spec,
        name=NAME_MARKER,
        namespace=NAMESPACE_MARKER,
        engine=replace(spec.engine, image=f"<<value:engineImage>>{server}"),
        tools=replace(spec.tools, image=f"<<value:toolsImage>>{tools}"),
        proxy=replace(spec.proxy, image=spec.proxy.image and f"<<value:proxyImage>>{proxy}"),
        memory=Memory(limit=LIMIT_MARKER, maxmemory=MAXMEMORY_MARKER),
        storage=replace(spec.storage, storage_class="<<value:storageClass?>>", size=SIZE_MARKER),
        access=access,
        failover=Failover(SCRIPT_TIMEOUT_MARKER),
        pod=pod,
        monitoring=monitoring,
        labels={},
        annotations={},
    )


def build_templates(shapes: Mapping[str, Spec]) -> dict[str, str]:
    """Return each object's template by file name. `shapes` has one environment of each shape."""
    choices = {"shape": [*shapes], **_list_switches(shapes.values())}
    texts: dict[str, dict[Variant, str]] = {}
    meaningless = {("networkPolicy", False), ("admitsNamespaces", True)}
    all_variants = [item for item in variants.list_variants(choices) if not meaningless <= item]
    cache: dict[str, str] = {}  # most objects are the same in most variants
    for variant in all_variants:
        spec = insert_placeholders(shapes[str(dict(variant)["shape"])], variant)
        by_file = objects.deployment(spec)
        for name, manifest in by_file.items():
            if manifest["kind"] == NAMESPACE.kind:  # Helm would delete it, along with the data
                continue
            if (key := repr(manifest)) not in cache:
                cache[key] = _render_manifest(manifest, by_file, spec)
            texts.setdefault(name, dict.fromkeys(all_variants, ""))[variant] = cache[key]
    return {name: _build_template(name, by_variant) for name, by_variant in texts.items()}


def _list_switches(specs: Iterable[Spec]) -> dict[str, Sequence[Choice]]:
    """Return the template fields that toggle optional parts of the manifests."""
    names = ["cpuLimit", "affinity", "serverDigest", "lostNodeSeconds"]
    names += ["networkPolicy", "admitsNamespaces"]
    for spec in specs:
        if metadata.has_proxy(spec):
            names.append("proxyDigest")
        if spec.archive.store or spec.monitoring.watch.secret:
            names.append("toolsDigest")
    return dict.fromkeys(names, (False, True))


def _build_template(file_name: str, texts: Mapping[Variant, str]) -> str:
    lines = [*variants.merge(texts, _to_template_line)]
    if switch := OPTIONAL_OBJECTS.get(file_name):
        lines = [f"{{{{- if .{switch} }}}}", *lines, "{{- end }}"]
    name = f'"sturdis.{file_name.removesuffix(".yaml")}"'
    head = f'{{{{- include "sturdis.print" (list . {name}) }}}}\n{{{{- define {name} }}}}'
    return "\n".join([head, *lines, "{{- end }}\n"])


def _render_manifest(manifest: Manifest, by_file: Mapping[str, Manifest], spec: Spec) -> str:
    manifest = objects.relabel_for_helm(manifest)
    if workload.CONFIG_FILENAME in manifest.get("data", ()):
        manifest["data"][workload.CONFIG_FILENAME] = _unwrap_maxmemory_comment(
            manifest["data"][workload.CONFIG_FILENAME], spec
        )
    if manifest["kind"] == NETWORK_POLICY.kind:
        for rule in manifest["spec"].get("ingress", ()):
            if "from" in rule:
                rule["from"] = [*map(_collapse_client_peer, rule["from"])]
    if pod := get_pod_template(manifest):
        for field, marker in POD_FIELD_MARKERS.items():
            if pod["spec"].get(field) == marker:
                pod["spec"][field] = f"<<value:{field}?>>"
        _insert_digest_placeholder(pod["metadata"].get("annotations", {}), by_file)
    return yamltext.dump_document(manifest)


def _collapse_client_peer(peer: Manifest) -> Manifest | str:
    text = json.dumps(peer)
    return text if CLIENT_NAMESPACE_MARKER in text else peer


def _insert_digest_placeholder(annotations: Manifest, by_file: Mapping[str, Manifest]) -> None:
    digest = annotations.get(workload.CONFIG_DIGEST_ANNOTATION)
    for name, config in by_file.items():
        if digest and name.endswith("configmap.yaml") and digest == workload.config_digest(config):
            placeholder = f"<<digest:{name.removesuffix('.yaml')}>>"
            annotations[workload.CONFIG_DIGEST_ANNOTATION] = placeholder


def _unwrap_maxmemory_comment(conf: str, spec: Spec) -> str:
    """Return redis.conf with the maxmemory comment joined into a single line."""
    directives = redis_conf.iter_directives(spec, redis_conf.ServerSetup("", "", 0))
    directive = next(candidate for candidate in directives if candidate.name == "maxmemory")
    wrapped = str(directive).partition("# Source:")[0]
    return conf.replace(wrapped, f"# {directive.reason}\n")


def _to_template_line(line: str) -> str:
    """Convert a line of YAML to Go template syntax."""
    line = _NUMBER_PATTERN.sub(lambda number: NUMBER_PLACEHOLDERS[number[0]], line)
    line = _NAME_PATTERN.sub(lambda name: NAME_PLACEHOLDERS[name[0]], line)
    if match := _CLIENT_PEER_PATTERN.fullmatch(line):
        peer = _FIELD_PATTERN.sub(r"{{ $.\1 }}", json.loads(match[2]))
        item = peer.replace(CLIENT_NAMESPACE_MARKER, "{{ . }}")
        return f"{{{{- range .clientNamespaces }}}}\n{match[1]} {item}\n{{{{- end }}}}"
    if match := _OPTIONAL_LINE_PATTERN.fullmatch(line):
        return f"{{{{- with .{match[2]} }}}}\n{match[1]} {{{{ toJson . }}}}\n{{{{- end }}}}"
    if match := _LIST_ITEMS_PATTERN.fullmatch(line):
        return f"{{{{- range .{match[2]} }}}}\n{match[1]} {{{{ toJson . }}}}\n{{{{- end }}}}"
    if match := _MAXMEMORY_COMMENT_PATTERN.fullmatch(line):
        fields = " ".join(f".{field}" for field in _FIELD_PATTERN.findall(match[2]))
        text = f'printf "{_FIELD_PATTERN.sub("%s", match[2])}" {fields}'
        return f'{match[1]}{{{{ {text} | wrapWith {redis_conf.COMMENT_WIDTH} "\\n{match[1]}" }}}}'
    line = _FIELD_PATTERN.sub(r"{{ .\1 }}", re.sub(r"\{(?=\{|<<)", '{{ "{" }}', line))
    line = _DIGEST_PATTERN.sub(r'{{ include "sturdis.digest" (list . "sturdis.\1") }}', line)
    # Stop a following `{{-` from trimming significant whitespace in scripts or blank lines.
    return line if line and not line[-1].isspace() else f'{line}{{{{ "" }}}}'
