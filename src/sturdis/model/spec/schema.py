"""The JSON Schema of a sturdis.yaml, and the messages for values that do not match it.

msgspec validates the config, but stops at the first problem. If it fails, a schema derived from the
same types is used to find the remaining problems. See docs/decisions/spec.md#strict-parsing.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from typing import Any

import msgspec

from sturdis import errors
from sturdis.model.spec import Spec, environments, value_types, yaml_lines
from sturdis.model.spec.yaml_lines import Path, Problem, Text
from sturdis.text import units

NO_OTHER_POLICY = ": with any other policy, the server can delete BullMQ's jobs and locks"
"""Hint for a policy other than noeviction; see BullMQ, Going to production."""

DIALECT = "https://json-schema.org/draft/2020-12/schema"
IDENTIFIER = "urn:sturdis:spec"
"""The schema's `$id`. It is a URN, so that validators do not try to fetch it."""

SECRETS = (("passwordSecret",), ("secret",))
"""Path suffixes of the settings that hold a Secret name."""

DURATIONS: Mapping[Path, str] = {("archive", "keep"): "d", ("archive", "maxLoss"): "s"}
"""Maps the path suffix of each duration setting to its usual unit."""

MOST_PROBLEMS = 20
"""Maximum number of problems in one error message."""

EXPECTED: Mapping[str, str] = {
    value_types.SHORT_NAME: "up to 52 lowercase letters, digits and hyphens, starting with a letter",
    value_types.DNS_LABEL: "up to 63 lowercase letters, digits and hyphens, with no hyphen at the start "
    "or end",
    value_types.DNS_SUBDOMAIN: "lowercase letters, digits, hyphens and dots, as in Kubernetes names",
    value_types.SUBDOMAIN_OR_EMPTY: "lowercase letters, digits, hyphens and dots, or an empty string",
    value_types.IMAGE_REFERENCE: "an image such as redis:8.2.10, optionally prefixed with a registry",
    value_types.QUEUE_NAME: "a queue name without a colon, which BullMQ does not allow",
    value_types.DISPLAY_NAME: "letters, digits, spaces and - . _ / : ( ), starting with a letter or "
    "digit",
    value_types.ONE_WORD: "printable ASCII characters without spaces",
    value_types.CPU: "a CPU amount such as 250m, 0.5 or 2",
    value_types.QUALIFIED_NAME: "a label key such as team or example.com/team",
    value_types.LABEL_VALUE: "up to 63 letters, digits, hyphens, dots and underscores",
    value_types.DURATION: "a duration such as 90s, 1h30m or 30d",
    value_types.BUCKET_ADDRESS: "a backup location such as s3://BUCKET/PREFIX",
    value_types.AGE_RECIPIENT: "a public key (age1…), as printed by `age-keygen -y FILE`",
    value_types.WEB_ADDRESS: "a URL such as https://example.com/operations, without a #",
}
"""The description of each pattern, for error messages."""


def schema() -> dict[str, Any]:
    """Return the JSON Schema of a sturdis.yaml, Draft 2020-12."""
    head = {"$schema": DIALECT, "$id": IDENTIFIER, "title": "sturdis.yaml"}
    return head | msgspec.json.schema(environments.whole())


def problems(text: Text) -> list[Problem]:
    """Return a problem for each key or value that does not match the schema."""
    has_environments = isinstance(text.plain, dict) and environments.KEY in text.plain
    kind = environments.whole() if has_environments else Spec  # `whole` takes 4 ms
    try:
        msgspec.convert(text.plain, kind)
    except msgspec.ValidationError as error:
        violations = sorted(islice(_schema_violations(text), MOST_PROBLEMS))
        return violations or _missed_by_schema(text) or [Problem(1, str(error))]
    return []


def _schema_violations(text: Text) -> Iterator[Problem]:
    import jsonschema_rs

    kinds = jsonschema_rs.ValidationErrorKind
    for error in jsonschema_rs.validator_for(schema(), mask=_VALUE).iter_errors(text.plain):
        path = tuple(error.instance_path)
        if isinstance(error.kind, kinds.AdditionalProperties):
            for key in error.kind.unexpected:
                yield Problem(text.get_line_number((*path, key), key=True), _unknown_key(path, key))
        elif isinstance(error.kind, kinds.PropertyNames):
            name_error: Any = error.kind.error
            key, pattern = str(name_error.instance), name_error.kind.pattern
            what = f"{_path_prefix(path)}{_shown(key)} is not a valid name; expected {EXPECTED[pattern]}"
            yield Problem(text.get_line_number((*path, key), key=True), what)
        else:
            yield Problem(
                text.get_line_number(path),
                _path_prefix(path) + _wrong_value(text.plain, path, error),
            )


def _missed_by_schema(text: Text) -> list[Problem]:
    """Report numbers like 9121.0, which JSON Schema accepts as integers but msgspec rejects."""
    return [
        Problem(
            text.get_line_number(path), f"{_path_prefix(path)}{value} must be written as an integer"
        )
        for path, value in environments.leaves(text.plain)
        if isinstance(value, float)
    ]


def _unknown_key(path: Path, key: str) -> str:
    if path[:1] == (environments.KEY,) and (*path[2:], key) in environments.SAME_EVERYWHERE:
        why = environments.SAME_EVERYWHERE[(*path[2:], key)]
        return f'{_path_prefix(path)}"{key}" cannot differ between environments: {why}'
    known_keys = sorted(_schema_at(path)["properties"])
    return f"{_path_prefix(path)}unknown key {_shown(key)}; {errors.did_you_mean(key, known_keys)}"


def _schema_at(path: Path) -> Mapping[str, Any]:
    """Return the part of the schema for the value at `path`."""
    root = schema()
    node: Any = root
    for part in (None, *path):
        if isinstance(part, int):
            node = node["items"]
        elif part is not None:
            node = node.get("properties", {}).get(part) or node["additionalProperties"]
        if "$ref" in node:
            node = root["$defs"][node["$ref"].removeprefix("#/$defs/")]
    return dict(node)


def _wrong_value(data: object, path: Path, error: Any) -> str:
    value = _value_at(data, path)
    expected_types = error.kind.types if error.kind.name == "type" else ()
    if not path:
        return (
            f"{_message(error, value)}; the config file must contain keys and values, such as "
            "name: redis"
        )
    if value is None:
        missing = "keys, or {}" if expected_types == ["object"] else "a value"
        return f"the value is empty; add {missing}, or remove the key"
    if path[-1:] in SECRETS:  # it may be the password itself
        return f"not a valid Secret name; expected {EXPECTED[value_types.DNS_SUBDOMAIN]}"
    if isinstance(value, bool):
        hint = "YAML reads an unquoted yes, no, on or off as a boolean, so put it in quotes"
        return f"{_message(error, value)}; {hint}"
    if _takes_quantity(_schema_at(path)):
        return _quantity_error(value)
    return _message(error, value) + _hint(path, value, expected_types)


def _hint(path: Path, value: object, expected_types: Sequence[str]) -> str:
    if "integer" in expected_types and isinstance(value, str) and value.isdecimal():
        return "; remove the quotes"
    if path[-2:] in DURATIONS and isinstance(value, int | float):
        return f"; add a unit, as in {value}{DURATIONS[path[-2:]]}"
    return NO_OTHER_POLICY if path[-1] == "maxmemoryPolicy" else ""


def _takes_quantity(subschema: Mapping[str, Any]) -> bool:
    branches = subschema.get("anyOf", ())
    return subschema.get("pattern") == units.QUANTITY or any(map(_takes_quantity, branches))


def _message(error: Any, value: object) -> str:
    if error.kind.name == "anyOf":
        causes = [cause for branch in error.kind.context for cause in branch]
        same_type_causes = [cause for cause in causes if cause.kind.name != "type"]
        return _message((same_type_causes or causes)[0], value)
    if error.kind.name == "pattern":
        return f"{_shown(value)} is not valid; expected {EXPECTED[error.kind.pattern]}"
    return str(error.message).replace(_VALUE, _shown(value))


def _quantity_error(value: Any) -> str:
    try:
        units.parse_bytes(value)
    except ValueError as error:
        return str(error)
    return f"{_shown(value)} is not a valid size. Use a value such as 512Mi or 1.5Gi"


def _shown(value: object) -> str:
    import json

    text = json.dumps(value, ensure_ascii=False)
    return units.shortened(re.sub(r"://[^/]*@", "://…@", text))  # it may contain a password


def _value_at(data: Any, path: Path) -> Any:
    for part in path:
        data = data[part]
    return data


def _path_prefix(path: Path) -> str:
    return f"{yaml_lines.dotted(path)}: " if path else ""


_VALUE = "\0"
"""Placeholder for the value in messages of jsonschema-rs; no value contains it."""
