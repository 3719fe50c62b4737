"""The JSON Schema for sturdis.yaml and its validation error messages.

msgspec validates the config, but stops at the first problem. If it fails, a schema derived from the
same types is used to find the remaining problems. See docs/decisions/spec.md#strict-parsing.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import msgspec

from sturdis import errors
from sturdis.model.spec import Spec, environments, server_settings, value_types, yaml_lines
from sturdis.model.spec.yaml_lines import KeyPath, ParsedYaml, YamlProblem
from sturdis.text import units
from sturdis.text.redaction import redact_passwords

EVICTION_POLICY_HINT = ": with any other policy, the server can delete BullMQ's jobs and locks"
"""Hint shown for policies other than noeviction. See BullMQ's "Going to production" guide."""

DIALECT = "https://json-schema.org/draft/2020-12/schema"
SCHEMA_ID = "urn:sturdis:spec"
"""The schema's `$id`. It is a URN, so that validators do not try to fetch it."""

SECRET_PATH_SUFFIXES = (
    ("caSecret",),
    ("keySecret",),
    ("passwordSecret",),
    ("pullSecrets",),
    ("secret",),
    ("tlsSecret",),
)
"""Path suffixes of the settings that hold a Secret name."""

DURATION_UNITS: Mapping[KeyPath, str] = {("archive", "keep"): "d", ("archive", "maxLoss"): "s"}
"""Maps the path suffix of each duration setting to its usual unit."""

MAX_PROBLEMS_SHOWN = 20
"""Maximum number of problems in one error message."""

PATTERN_DESCRIPTIONS: Mapping[str, str] = {
    value_types.SHORT_NAME_PATTERN: "up to 52 lowercase letters, digits and hyphens, "
    "starting with a letter",
    value_types.DNS_LABEL_PATTERN: "up to 63 lowercase letters, digits and hyphens, "
    "with no hyphen at the start "
    "or end",
    value_types.DNS_SUBDOMAIN_PATTERN: "lowercase letters, digits, hyphens and dots, "
    "as in Kubernetes names",
    value_types.OPTIONAL_SUBDOMAIN_PATTERN: "lowercase letters, digits, "
    "hyphens and dots, or an empty string",
    value_types.IMAGE_REFERENCE_PATTERN: "an image such as redis:8.2.10, "
    "optionally prefixed with a registry",
    value_types.QUEUE_NAME_PATTERN: "a queue name without a colon, which BullMQ does not allow",
    value_types.DISPLAY_NAME_PATTERN: "letters, digits, spaces and - . _ / : ( ), "
    "starting with a letter or "
    "digit",
    value_types.VISIBLE_ASCII_PATTERN: "printable ASCII characters without spaces",
    value_types.SETTING_NAME_PATTERN: "a redis.conf setting in lowercase, such as maxclients",
    value_types.SETTING_VALUE_PATTERN: "letters, digits, spaces and - _ . , : / * + ! @ $ %",
    value_types.PORT_NAME_PATTERN: "a port name such as metrics or http-metrics",
    value_types.CPU_PATTERN: "a CPU amount such as 250m, 0.5 or 2",
    value_types.QUALIFIED_NAME_PATTERN: "a label key such as team or example.com/team",
    value_types.LABEL_VALUE_PATTERN: "up to 63 letters, digits, hyphens, dots and underscores",
    value_types.DURATION_PATTERN: "a duration such as 90s, 1h30m or 30d",
    value_types.BUCKET_URL_PATTERN: "a backup location such as s3://BUCKET/PREFIX",
    value_types.AGE_RECIPIENT_PATTERN: "a public key (age1…), as printed by `age-keygen -y FILE`",
    value_types.HTTP_URL_PATTERN: "a URL such as https://example.com/operations, without a #",
}
"""The description of each pattern, for error messages."""


def build_schema() -> dict[str, Any]:
    """Build the JSON Schema (Draft 2020-12) for sturdis.yaml."""
    head = {"$schema": DIALECT, "$id": SCHEMA_ID, "title": "sturdis.yaml"}
    return head | msgspec.json.schema(environments.build_config_file_type())


def find_problems(text: ParsedYaml) -> list[YamlProblem]:
    """Return a problem for each key or value that does not match the schema."""
    has_environments = isinstance(text.plain, dict) and environments.ENVIRONMENTS_KEY in text.plain
    # Full type takes 4 ms.
    kind = environments.build_config_file_type() if has_environments else Spec
    try:
        msgspec.convert(text.plain, kind)
    except msgspec.ValidationError as error:
        violations = sorted(islice(_iter_schema_violations(text), MAX_PROBLEMS_SHOWN))
        return violations or _find_float_problems(text) or [YamlProblem(1, str(error))]
    return []


def _iter_schema_violations(text: ParsedYaml) -> Iterator[YamlProblem]:
    import jsonschema_rs

    kinds = jsonschema_rs.ValidationErrorKind
    validator = jsonschema_rs.validator_for(build_schema(), mask=_VALUE_PLACEHOLDER)
    for error in _iter_innermost_errors(text.plain, validator.iter_errors(text.plain)):
        path = tuple(error.instance_path)
        if isinstance(error.kind, kinds.AdditionalProperties):
            for key in error.kind.unexpected:
                yield YamlProblem(
                    text.get_line_number((*path, key), key=True), _describe_unknown_key(path, key)
                )
        elif isinstance(error.kind, kinds.PropertyNames):
            name_error: Any = error.kind.error
            key = str(name_error.instance)
            pattern = name_error.kind.pattern
            what = (
                f"{_path_prefix(path)}{_format_value(key)} is not a valid name; "
                f"expected {PATTERN_DESCRIPTIONS[pattern]}"
            )
            yield YamlProblem(text.get_line_number((*path, key), key=True), what)
        else:
            yield YamlProblem(
                text.get_line_number(path),
                _path_prefix(path) + _describe_invalid_value(text.plain, path, error),
            )


def _iter_innermost_errors(data: object, found: Iterable[Any]) -> Iterator[Any]:
    """Replace each error about a nullable mapping or list with the errors about its entries.

    The message for the whole value would print every entry, and one may be a password.
    """
    for error in found:
        value = _get_value_at(data, tuple(error.instance_path))
        causes = []
        if error.kind.name == "anyOf" and isinstance(value, dict | list):
            causes = [
                cause
                for branch in error.kind.context
                for cause in branch
                if cause.kind.name != "type" or cause.instance_path != error.instance_path
            ]
        yield from _iter_innermost_errors(data, causes) if causes else (error,)


def _find_float_problems(text: ParsedYaml) -> list[YamlProblem]:
    """Report numbers like 9121.0, which JSON Schema accepts as integers but msgspec rejects."""
    return [
        YamlProblem(
            text.get_line_number(path), f"{_path_prefix(path)}{value} must be written as an integer"
        )
        for path, value in environments.iter_leaves(text.plain)
        if isinstance(value, float) and value.is_integer()
    ]


def _describe_unknown_key(path: KeyPath, key: str) -> str:
    if (
        path[:1] == (environments.ENVIRONMENTS_KEY,)
        and (*path[2:], key) in environments.NON_OVERRIDABLE_KEYS
    ):
        why = environments.NON_OVERRIDABLE_KEYS[(*path[2:], key)]
        return f'{_path_prefix(path)}"{key}" cannot differ between environments: {why}'
    known_keys = sorted(_get_subschema(path)["properties"])
    return (
        f"{_path_prefix(path)}unknown key {_format_value(key)}; "
        f"{errors.did_you_mean(key, known_keys)}"
    )


def _get_subschema(path: KeyPath) -> Mapping[str, Any]:
    """Return the part of the schema for the value at `path`."""
    root = build_schema()
    node: Any = root
    for part in (None, *path):
        if "anyOf" in node:  # a nullable mapping or list
            node = next(branch for branch in node["anyOf"] if branch.get("type") != "null")
        if isinstance(part, int):
            node = node["items"]
        elif part is not None:
            node = node.get("properties", {}).get(part) or node["additionalProperties"]
        if "$ref" in node:
            node = root["$defs"][node["$ref"].removeprefix("#/$defs/")]
    return dict(node)


def _describe_invalid_value(data: object, path: KeyPath, error: Any) -> str:
    value = _get_value_at(data, path)
    expected_types = error.kind.types if error.kind.name == "type" else ()
    if not path:
        return (
            f"{_format_error_message(error, value)}; "
            "the config file must contain keys and values, such as "
            "name: redis"
        )
    if value is None:
        missing = "keys, or {}" if expected_types == ["object"] else "a value"
        return f"the value is empty; add {missing}, or remove the key"
    setting = path[-2:-1] if isinstance(path[-1], int) else path[-1:]
    if setting in SECRET_PATH_SUFFIXES:  # it may be the password itself
        if "array" in expected_types:
            return "expected a list of Secret names"
        return (
            "not a valid Secret name; expected "
            f"{PATTERN_DESCRIPTIONS[value_types.DNS_SUBDOMAIN_PATTERN]}"
        )
    if path[-3:-1] == ("engine", "settings") and (
        reason := server_settings.get_validation_error(str(path[-1]))
    ):
        return reason  # without the value, which may be a password
    if isinstance(value, bool):
        hint = "YAML reads an unquoted yes, no, on or off as a boolean, so put it in quotes"
        return f"{_format_error_message(error, value)}; {hint}"
    if _is_quantity_schema(_get_subschema(path)):
        return _quantity_error(value)
    return _format_error_message(error, value) + _build_hint(path, value, expected_types)


def _build_hint(path: KeyPath, value: object, expected_types: Sequence[str]) -> str:
    if "integer" in expected_types and isinstance(value, str) and value.isdecimal():
        return "; remove the quotes"
    if path[-2:] in DURATION_UNITS and isinstance(value, int | float):
        return f"; add a unit, as in {value}{DURATION_UNITS[path[-2:]]}"
    return EVICTION_POLICY_HINT if path[-1] == "maxmemoryPolicy" else ""


def _is_quantity_schema(subschema: Mapping[str, Any]) -> bool:
    branches = subschema.get("anyOf", ())
    return subschema.get("pattern") == units.QUANTITY_PATTERN or any(
        map(_is_quantity_schema, branches)
    )


def _format_error_message(error: Any, value: object) -> str:
    if error.kind.name == "anyOf":
        causes = [cause for branch in error.kind.context for cause in branch]
        if error.instance_path[-1:] == ["networkPolicy"]:
            return f"{_format_value(value)} is not valid; expected true, false or namespaces"
        same_type_causes = [cause for cause in causes if cause.kind.name != "type"]
        return _format_error_message((same_type_causes or causes)[0], value)
    if error.kind.name == "pattern":
        return (
            f"{_format_value(value)} is not valid; "
            f"expected {PATTERN_DESCRIPTIONS[error.kind.pattern]}"
        )
    return str(error.message).replace(_VALUE_PLACEHOLDER, _format_value(value))


def _quantity_error(value: Any) -> str:
    try:
        units.parse_bytes(value)
    except ValueError as error:
        return str(error)
    return f"{_format_value(value)} is not a valid size. Use a value such as 512Mi or 1.5Gi"


def _format_value(value: object) -> str:
    import json

    text = json.dumps(value, ensure_ascii=False)
    return units.truncate(redact_passwords(text))


def _get_value_at(data: Any, path: KeyPath) -> Any:
    for part in path:
        data = data[part]
    return data


def _path_prefix(path: KeyPath) -> str:
    return f"{yaml_lines.format_key_path(path)}: " if path else ""


_VALUE_PLACEHOLDER = "\0"
"""Placeholder for the value in jsonschema-rs messages. Never occurs in a real value."""
