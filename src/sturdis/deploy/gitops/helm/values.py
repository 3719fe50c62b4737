"""The config settings exposed as Helm values, with their documentation and JSON Schema."""

import textwrap
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec

from sturdis.model import spec as specs
from sturdis.model.render import yamltext
from sturdis.model.spec import Spec, overrides, rules, value_types

IMAGE_KEYS = ("engine.image", "monitoring.exporter.image", "tools.image", "proxy.image")

VALUE_KEYS = (
    *IMAGE_KEYS,
    "memory.limit", "memory.maxmemory",
    "storage.class", "storage.size",
    "access.passwordSecret", "access.networkPolicy", "access.clientNamespaces",
    "pod.cpu", "pod.cpuLimit", "pod.nodeSelector", "pod.tolerations", "pod.affinity",
    "pod.priorityClass", "pod.pullSecrets", "pod.lostNodeSeconds", "pod.labels", "pod.annotations",
    "labels", "annotations",
    "monitoring.serviceMonitor", "monitoring.rules", "monitoring.dashboard", "monitoring.labels",
    "monitoring.thresholds.connections", "monitoring.thresholds.memoryPercent",
    "monitoring.thresholds.waitingJobs",
    "failover.longestScriptSeconds",
)  # fmt: skip
"""The chart's values, each with the same name and meaning as in sturdis.yaml."""

NON_NULLABLE_KEYS = (*IMAGE_KEYS, "access.passwordSecret")
"""Values that cannot be null, since that would remove the server's password or a workload."""

JSON_SCHEMA_DIALECT = "http://json-schema.org/draft-07/schema#"
"""The newest JSON Schema draft supported by all Helm 3 versions."""

Schema = dict[str, Any]

_NAME_SCHEMA = {"type": "string", "pattern": f"^$|{value_types.DNS_LABEL_PATTERN}"}

RELEASE_VALUES: Mapping[str, Schema] = {
    "environment": {
        "type": ["string", "integer"],
        "description": "The environment of sturdis.yaml to install.",
    },
    "nameOverride": _NAME_SCHEMA
    | {"description": "Replaces the chart's name in the objects' name, which is RELEASE-CHART."},
    "fullnameOverride": _NAME_SCHEMA
    | {"description": "The objects' name. It selects the volume, so an upgrade cannot change it."},
    "namespaceOverride": _NAME_SCHEMA
    | {"description": "The objects' namespace. Default: the release's namespace."},
    "global": {"type": "object", "description": "Helm passes it to every subchart; unused."},
    "enabled": {"type": "boolean", "description": "For `condition` in a parent chart."},
}
"""The values that are not settings of sturdis.yaml."""

COMMENT_WIDTH = 90


def get_defaults(spec: Spec) -> dict[str, Any]:
    """Return the default Helm values, taken from the config."""
    settings = {**overrides.flatten_settings(spec), "engine.image": specs.engine_image(spec)}
    return {key: settings[key] for key in VALUE_KEYS}


def render_file(
    release: Mapping[str, str], defaults: overrides.Settings, environments: Sequence[str]
) -> str:
    """Render values.yaml from the values in `RELEASE_VALUES`, and the defaults of the others."""
    schema = build_schema()
    settings = _iter_documented_lines(overrides.unflatten_settings(defaults), schema)
    lines = [
        f"# The environments are: {', '.join(environments)}.",
        "",
        *_iter_documented_lines(release, schema),
        "",
        "# The values below override sturdis.yaml. They are commented out, because each",
        f"# environment has its own defaults. These are the ones of {release['environment']}.",
        '# For the default StorageClass, use class: "". Helm drops a null in a parent chart.',
        "",
        *(f"# {line}" for line in settings),
    ]
    return "".join(f"{line}\n" for line in lines)


def _iter_documented_lines(section: Mapping[str, Any], schema: Schema) -> Iterator[str]:
    for name, entry in schema["properties"].items():
        if name not in section:
            continue
        value = section[name]
        if "description" not in entry:
            yield f"{name}:"
            yield from (f"  {line}" for line in _iter_documented_lines(value, entry))
        else:
            yield from (f"# {line}" for line in textwrap.wrap(entry["description"], COMMENT_WIDTH))
            if value is None and entry.get("type") == "string":
                yield f"# {name}: NAME"  # it has no default, and the schema rejects null
            else:
                yield from yamltext.dump_document({name: value}).splitlines()


def build_schema() -> Schema:
    """Return values.schema.json, which enforces config constraints and rejects unknown keys."""
    full_schema = msgspec.json.schema(Spec)
    root = _build_section_schema(
        _inline_refs(full_schema["$defs"]["Spec"], full_schema["$defs"]), ""
    )
    root["properties"] |= RELEASE_VALUES
    return {"$schema": JSON_SCHEMA_DIALECT, **root}


def _inline_refs(node: Any, definitions: Schema) -> Any:
    """Inline a schema's references and drop its defaults, which come from the config."""
    if isinstance(node, list):
        return [_inline_refs(item, definitions) for item in node]
    if not isinstance(node, dict):
        return node
    if "$ref" in node:
        return _inline_refs(definitions[node["$ref"].rpartition("/")[2]], definitions)
    keys = (key for key in node if key not in {"default", "title", "required"})
    return {key: _inline_refs(node[key], definitions) for key in keys}


def _build_section_schema(section: Schema, prefix: str) -> Schema:
    """Return a section's schema, limited to the keys exposed as Helm values."""
    properties = {}
    for name, schema in section["properties"].items():
        key = f"{prefix}{name}"
        if key in VALUE_KEYS:
            properties[name] = _build_value_schema(key, schema)
        elif any(value.startswith(f"{key}.") for value in VALUE_KEYS):
            properties[name] = _build_section_schema(schema, f"{key}.")
    return {"type": "object", "additionalProperties": False, "properties": properties}


def _build_value_schema(key: str, schema: Schema) -> Schema:
    if key in NON_NULLABLE_KEYS and "anyOf" in schema:
        (non_null_schema,) = (
            branch for branch in schema.pop("anyOf") if branch != {"type": "null"}
        )
        return {**schema, **non_null_schema}
    if key == "pod.affinity":
        properties = {name: {"type": "object"} for name in rules.AFFINITY_KEYS}
        return schema | {"properties": properties, "additionalProperties": False}
    return schema
