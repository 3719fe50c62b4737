"""Generate the Helm template from `render` output to keep the two in sync.

The config is rendered with a placeholder for each value, once per combination of values that affect
the objects' structure. The results are merged, and each placeholder becomes a template action that
prints a field computed by values.tpl.
"""

import math
import re
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from sturdis.deploy.gitops.helm import variants
from sturdis.deploy.gitops.helm.variants import Variant
from sturdis.model import liveness
from sturdis.model.manifests import NAMESPACE, STATEFUL_SET, Manifest, get_pod_template
from sturdis.model.render import (
    haproxy_conf,
    metadata,
    objects,
    redis_conf,
    sentinel_conf,
    workload,
    yamltext,
)
from sturdis.model.spec import Memory, Spec, Thresholds
from sturdis.model.spec.failover import Failover
from sturdis.model.spec.pod import Toleration
from sturdis.text import units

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


def insert_placeholders(spec: Spec, on: Variant = frozenset()) -> Spec:
    """Replace each Helm value in the spec with a placeholder, enabling the options in `on`.

    Environments that give the same result can share one template.
    """
    server, tools, proxy = (
        "@" if f"{image}Digest" in on else "" for image in ("server", "tools", "proxy")
    )
    has_password = "passwordSecret" in on or metadata.is_replicated(spec)
    secret = "<<value:passwordSecret>>" if has_password else None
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
    )
    monitoring = replace(
        spec.monitoring,
        exporter=replace(spec.monitoring.exporter, image=f"<<value:exporterImage>>{server}"),
        service_monitor=True,
        rules=True,
        dashboard=True,
        thresholds=THRESHOLD_MARKERS,
    )
    return replace(
        spec,
        engine=replace(spec.engine, image=f"<<value:engineImage>>{server}"),
        tools=replace(spec.tools, image=f"<<value:toolsImage>>{tools}"),
        proxy=replace(spec.proxy, image=spec.proxy.image and f"<<value:proxyImage>>{proxy}"),
        memory=Memory(limit=LIMIT_MARKER, maxmemory=MAXMEMORY_MARKER),
        storage=replace(spec.storage, storage_class="<<value:storageClass?>>", size=SIZE_MARKER),
        access=replace(spec.access, password_secret=secret),
        failover=Failover(SCRIPT_TIMEOUT_MARKER),
        pod=pod,
        monitoring=monitoring,
        labels={},
        annotations={},
    )


def build_template(spec: Spec) -> str:
    """Build the deployment's Helm template, excluding user labels and annotations."""
    rendered = {
        variant: objects.deployment(insert_placeholders(spec, variant))
        for variant in variants.list_variants(list(_iter_switches(spec)))
    }
    lines: list[str] = []
    for name, manifest in rendered[frozenset()].items():
        if manifest["kind"] == NAMESPACE.kind:
            continue
        texts = _render_variants(
            {variant: by_file[name] for variant, by_file in rendered.items()}, spec
        )
        document = ["---", *variants.merge(texts, _to_template_line)]
        switch = OPTIONAL_OBJECTS.get(name)
        lines += [f"{{{{- if .{switch} }}}}", *document, "{{- end }}"] if switch else document
    return "\n".join(lines)


def _iter_switches(spec: Spec) -> Iterator[str]:
    """Yield the template fields that toggle optional parts of the manifests."""
    yield from ("cpuLimit", "affinity", "serverDigest", "lostNodeSeconds")
    if not metadata.is_replicated(spec):
        yield "passwordSecret"
    if metadata.has_proxy(spec):
        yield "proxyDigest"
    if spec.archive.store or spec.monitoring.watch.secret:
        yield "toolsDigest"


def _render_variants(manifests: Mapping[Variant, Manifest], spec: Spec) -> dict[Variant, str]:
    """Return the YAML for each variant of an object, rendering identical variants only once."""
    distinct = {repr(manifest): manifest for manifest in manifests.values()}
    texts = {key: _render_manifest(manifest, spec) for key, manifest in distinct.items()}
    return {variant: texts[repr(manifest)] for variant, manifest in manifests.items()}


def _render_manifest(manifest: Manifest, spec: Spec) -> str:
    manifest = objects.relabel_for_helm(manifest)
    if workload.CONFIG_FILENAME in manifest.get("data", ()):
        manifest["data"][workload.CONFIG_FILENAME] = _unwrap_maxmemory_comment(
            manifest["data"][workload.CONFIG_FILENAME], spec
        )
    if pod := get_pod_template(manifest):
        for field, marker in POD_FIELD_MARKERS.items():
            if pod["spec"].get(field) == marker:
                pod["spec"][field] = f"<<value:{field}?>>"
        is_proxy = manifest["metadata"]["name"] == metadata.proxy_name(spec)
        has_scripts = manifest["kind"] == STATEFUL_SET.kind and not metadata.is_plain(spec)
        if has_scripts or is_proxy:  # values.tpl computes the digest
            pod["metadata"]["annotations"][workload.CONFIG_DIGEST_ANNOTATION] = ""
    return yamltext.dump_document(manifest)


def _unwrap_maxmemory_comment(conf: str, spec: Spec) -> str:
    """Return redis.conf with the maxmemory comment joined into a single line."""
    directives = redis_conf.iter_directives(
        insert_placeholders(spec), redis_conf.ServerSetup("", "", 0)
    )
    directive = next(candidate for candidate in directives if candidate.name == "maxmemory")
    wrapped = str(directive).partition("# Source:")[0]
    return conf.replace(wrapped, f"# {directive.reason}\n")


def _to_template_line(line: str) -> str:
    """Convert a line of YAML to Go template syntax."""
    line = _NUMBER_PATTERN.sub(lambda number: NUMBER_PLACEHOLDERS[number[0]], line)
    if match := _OPTIONAL_LINE_PATTERN.fullmatch(line):
        return f"{{{{- with .{match[2]} }}}}\n{match[1]} {{{{ toJson . }}}}\n{{{{- end }}}}"
    if match := _LIST_ITEMS_PATTERN.fullmatch(line):
        return f"{{{{- range .{match[2]} }}}}\n{match[1]} {{{{ toJson . }}}}\n{{{{- end }}}}"
    if match := _MAXMEMORY_COMMENT_PATTERN.fullmatch(line):
        fields = " ".join(f".{field}" for field in _FIELD_PATTERN.findall(match[2]))
        text = f'printf "{_FIELD_PATTERN.sub("%s", match[2])}" {fields}'
        return f'{match[1]}{{{{ {text} | wrapWith {redis_conf.COMMENT_WIDTH} "\\n{match[1]}" }}}}'
    line = _FIELD_PATTERN.sub(r"{{ .\1 }}", re.sub(r"\{(?=\{|<<)", '{{ "{" }}', line))
    # Stop a following `{{-` from trimming significant whitespace in scripts or blank lines.
    return line if line and not line[-1].isspace() else f'{line}{{{{ "" }}}}'
