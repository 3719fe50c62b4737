"""Derives the chart's template of a deployment from `render`, so that the two cannot drift apart.

The spec is rendered with a marker in place of each value, once for every combination of the values
that change the objects' structure. The results are merged, and each marker becomes an action that
prints a field which values.tpl computes.
"""

import math
import re
from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from sturdis.deploy.gitops.helm import variants
from sturdis.deploy.gitops.helm.variants import Variant
from sturdis.model import liveness
from sturdis.model.manifests import NAMESPACE, STATEFUL_SET, Manifest
from sturdis.model.render import (
    haproxy_conf,
    metadata,
    objects,
    redis_conf,
    sentinel_conf,
    workload,
    yamltext,
)
from sturdis.model.spec import Memory, Pod, Spec, Thresholds, Toleration
from sturdis.model.spec.failover import Failover
from sturdis.text import units

LIMIT, MAXMEMORY, SIZE = 1_234_567_891, 612_745_679, 9_876_543_211
CPU, CPU_LIMIT = "4091m", "4093m"
LONGEST_SCRIPT, LOST_NODE = 7_364_519, 8_475_621
THRESHOLDS = Thresholds(connections=918_273, memory_percent=9173, waiting_jobs=564_738_291)
"""Unique numbers that stand for Helm values in the rendered text. Numbers derived from them stay
below every cap, so they are unique too."""

_START_SECONDS = math.ceil(liveness.start_budget(MAXMEMORY))

NUMBERS = {
    f"{LIMIT}": "<<value:limit>>",
    f"{MAXMEMORY}": "<<value:maxmemory>>",
    f"{MAXMEMORY // 10}": "<<value:backlog>>",
    f"{SIZE}": "<<value:size>>",
    units.rounded_quantity(MAXMEMORY): "<<value:maxmemoryText>>",
    units.rounded_quantity(LIMIT): "<<value:limitText>>",
    f"= {_START_SECONDS} s": "= <<value:startSeconds>> s",
    f"failureThreshold: {_START_SECONDS}": "failureThreshold: <<value:startSeconds>>",
    f"{LOST_NODE}": "<<value:lostNodeSeconds>>",
    CPU: "<<value:cpu>>",
    CPU_LIMIT: "<<value:cpuLimit>>",
    f"{THRESHOLDS.connections}": "<<value:connections>>",
    f"{THRESHOLDS.memory_percent} %": "<<value:memoryPercent>> %",
    f"> {THRESHOLDS.memory_percent / 100}": "> <<value:memoryShare>>",
    f"{THRESHOLDS.waiting_jobs}": "<<value:waitingJobs>>",
    f"{sentinel_conf.down_after(LONGEST_SCRIPT)}": "<<value:downAfter>>",
    f"{sentinel_conf.REPL_TIMEOUT + LONGEST_SCRIPT}": "<<value:replTimeout>>",
    f"{haproxy_conf.master_timeout(LONGEST_SCRIPT)}": "<<value:masterTimeout>>",
    f"{liveness.silent_probes(LONGEST_SCRIPT)}": "<<value:silentProbes>>",
}
_NUMBER = re.compile(rf"(?<![\w.])(?:{'|'.join(map(re.escape, NUMBERS))})(?!\w)")

_FIELD = re.compile(r"<<value:(\w+)>>@?")
"""Matches the placeholder of a Helm value. A trailing @ marks an image pinned by digest."""

_OPTIONAL = re.compile(r'( *\w+:) "<<value:(\w+)\?>>"')
"""Matches a line that is omitted when its field is empty."""

_ITEMS = re.compile(r'( *-) key: "<<value:(\w+)\*>>"')
"""Matches a placeholder line that expands to the items of a list."""

_COMMENT = re.compile(r"( *# )(<<value:maxmemoryText>>.*)")
"""The comment on maxmemory in redis.conf, whose line breaks depend on the numbers in it."""

PLACEMENT = {
    "nodeSelector": {"<<value:nodeSelector>>": ""},
    "tolerations": [{"key": "<<value:tolerations*>>"}],
    "affinity": {"<<value:affinity>>": ""},
    "imagePullSecrets": [{"name": "<<value:imagePullSecrets>>"}],
}
"""Markers for the pod fields that are lists or mappings."""

OPTIONAL_OBJECTS = {
    "servicemonitor.yaml": "serviceMonitor",
    "prometheusrule.yaml": "rules",
    "dashboard.yaml": "dashboard",
}


def marked(spec: Spec, on: Variant = frozenset()) -> Spec:
    """Return the spec with a placeholder for each Helm value; `on` names the options that are set.

    Environments that give the same result can share one template.
    """
    server, tools, proxy = (
        "@" * (f"{image}Digest" in on) for image in ("server", "tools", "proxy")
    )
    has_password = "passwordSecret" in on or metadata.is_replicated(spec)
    secret = "<<value:passwordSecret>>" if has_password else None
    pod = Pod(
        cpu=CPU,
        cpu_limit=CPU_LIMIT if "cpuLimit" in on else None,
        node_selector={"<<value:nodeSelector>>": ""},
        tolerations=(Toleration(key="<<value:tolerations*>>"),),
        affinity={"<<value:affinity>>": ""} if "affinity" in on else {},
        priority_class="<<value:priorityClass?>>",
        pull_secrets=("<<value:imagePullSecrets>>",),
        lost_node_seconds=LOST_NODE if "lostNodeSeconds" in on else None,
    )
    monitoring = replace(
        spec.monitoring,
        exporter=replace(spec.monitoring.exporter, image=f"<<value:exporterImage>>{server}"),
        service_monitor=True, rules=True, dashboard=True, thresholds=THRESHOLDS,
    )  # fmt: skip
    return replace(
        spec,
        engine=replace(spec.engine, image=f"<<value:engineImage>>{server}"),
        tools=replace(spec.tools, image=f"<<value:toolsImage>>{tools}"),
        proxy=replace(spec.proxy, image=spec.proxy.image and f"<<value:proxyImage>>{proxy}"),
        memory=Memory(limit=LIMIT, maxmemory=MAXMEMORY),
        storage=replace(spec.storage, storage_class="<<value:storageClass?>>", size=SIZE),
        access=replace(spec.access, password_secret=secret),
        failover=Failover(LONGEST_SCRIPT),
        pod=pod, monitoring=monitoring, labels={}, annotations={},
    )  # fmt: skip


def template(spec: Spec) -> str:
    """Return the template of a deployment's objects, without the user's labels and annotations."""
    rendered = {
        variant: objects.deployment(marked(spec, variant))
        for variant in variants.every_variant(list(_switches(spec)))
    }
    lines: list[str] = []
    for name, manifest in rendered[frozenset()].items():
        if manifest["kind"] == NAMESPACE.kind:
            continue
        texts = _texts({variant: by_file[name] for variant, by_file in rendered.items()}, spec)
        document = ["---", *variants.merge(texts, _fill)]
        switch = OPTIONAL_OBJECTS.get(name)
        lines += [f"{{{{- if .{switch} }}}}", *document, "{{- end }}"] if switch else document
    return "\n".join(lines)


def _switches(spec: Spec) -> Iterator[str]:
    """Yield the template fields that add or remove parts of the objects when they are set."""
    yield from ("cpuLimit", "affinity", "serverDigest", "lostNodeSeconds")
    if not metadata.is_replicated(spec):
        yield "passwordSecret"
    if metadata.has_proxy(spec):
        yield "proxyDigest"
    if spec.archive.store or spec.monitoring.watch.secret:
        yield "toolsDigest"


def _texts(manifests: Mapping[Variant, Manifest], spec: Spec) -> dict[Variant, str]:
    """Return the YAML for each variant of an object, rendering identical variants only once."""
    distinct = {repr(manifest): manifest for manifest in manifests.values()}
    texts = {key: _text(manifest, spec) for key, manifest in distinct.items()}
    return {variant: texts[repr(manifest)] for variant, manifest in manifests.items()}


def _text(manifest: Manifest, spec: Spec) -> str:
    manifest = objects.for_helm(manifest)
    if workload.CONF in manifest.get("data", ()):
        manifest["data"][workload.CONF] = _unwrapped(manifest["data"][workload.CONF], spec)
    owner = manifest.get("spec", {}).get("jobTemplate", manifest)
    if pod := owner.get("spec", {}).get("template"):
        for field, marker in PLACEMENT.items():
            if pod["spec"].get(field) == marker:
                pod["spec"][field] = f"<<value:{field}?>>"
        is_proxy = manifest["metadata"]["name"] == metadata.proxy_name(spec)
        has_scripts = manifest["kind"] == STATEFUL_SET.kind and not metadata.is_plain(spec)
        if has_scripts or is_proxy:  # values.tpl computes the digest
            pod["metadata"]["annotations"][workload.CONFIG_DIGEST] = ""
    return yamltext.document(manifest)


def _unwrapped(conf: str, spec: Spec) -> str:
    """Return redis.conf with the maxmemory comment joined into a single line."""
    directives = redis_conf.directives(marked(spec), redis_conf.ServerSetup("", "", 0))
    directive = next(candidate for candidate in directives if candidate.name == "maxmemory")
    wrapped = str(directive).partition("# Source:")[0]
    return conf.replace(wrapped, f"# {directive.reason}\n")


def _fill(line: str) -> str:
    """Return a line of YAML as template text."""
    line = _NUMBER.sub(lambda number: NUMBERS[number[0]], line)
    if match := _OPTIONAL.fullmatch(line):
        return f"{{{{- with .{match[2]} }}}}\n{match[1]} {{{{ toJson . }}}}\n{{{{- end }}}}"
    if match := _ITEMS.fullmatch(line):
        return f"{{{{- range .{match[2]} }}}}\n{match[1]} {{{{ toJson . }}}}\n{{{{- end }}}}"
    if match := _COMMENT.fullmatch(line):
        fields = " ".join(f".{field}" for field in _FIELD.findall(match[2]))
        text = f'printf "{_FIELD.sub("%s", match[2])}" {fields}'
        return f'{match[1]}{{{{ {text} | wrapWith {redis_conf.COMMENT_WIDTH} "\\n{match[1]}" }}}}'
    line = _FIELD.sub(r"{{ .\1 }}", re.sub(r"\{(?=\{|<<)", '{{ "{" }}', line))
    # Stop a following `{{-` from trimming significant whitespace in scripts or blank lines.
    return line if line and not line[-1].isspace() else f'{line}{{{{ "" }}}}'
