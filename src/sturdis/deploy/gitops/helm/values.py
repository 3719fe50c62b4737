"""The config settings exposed as Helm values, and their JSON Schema."""

from typing import Any

import msgspec

from sturdis.model import spec as specs
from sturdis.model.render import objects
from sturdis.model.spec import Spec, overrides, rules

IMAGE_KEYS = ("engine.image", "monitoring.exporter.image", "tools.image", "proxy.image")

VALUE_KEYS = (
    *IMAGE_KEYS,
    "memory.limit", "memory.maxmemory",
    "storage.class", "storage.size",
    "access.passwordSecret",
    "pod.cpu", "pod.cpuLimit", "pod.nodeSelector", "pod.tolerations", "pod.affinity",
    "pod.priorityClass", "pod.pullSecrets", "pod.lostNodeSeconds",
    "labels", "annotations",
    "monitoring.serviceMonitor", "monitoring.rules", "monitoring.dashboard",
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


def get_defaults(spec: Spec) -> overrides.Settings:
    """Return the default Helm values, taken from the config."""
    settings = {
        **overrides.flatten_settings(objects.ensure_sentinel_password(spec)),
        "engine.image": specs.engine_image(spec),
    }
    return {key: settings[key] for key in VALUE_KEYS}


def build_schema() -> Schema:
    """Return values.schema.json, which enforces config constraints and rejects unknown keys."""
    full_schema = msgspec.json.schema(Spec)
    root = _build_section_schema(
        _inline_refs(full_schema["$defs"]["Spec"], full_schema["$defs"]), ""
    )
    root["properties"] |= {
        "environment": {
            "type": ["string", "integer"],
            "description": "An environment defined in sturdis.yaml.",
        },
        "global": {"type": "object", "description": "Helm passes it to every subchart; unused."},
        "enabled": {"type": "boolean", "description": "For `condition` in a parent chart."},
    }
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
