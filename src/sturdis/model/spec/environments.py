"""Environments such as stage and prod, and how they differ from the base.

An environment only contains overrides, like a Kustomize overlay: mappings are merged, values and
lists are replaced, and null removes a base value. The order of precedence is the environment, the
base, the environment's defaults, and the global defaults. See docs/decisions/spec.md#environments.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from types import GenericAlias
from typing import Annotated, Any, get_args, get_origin

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from sturdis.model import formats
from sturdis.model import spec as specs
from sturdis.model.spec import Spec, document, value_types
from sturdis.model.spec.value_types import Section
from sturdis.model.spec.yaml_lines import KeyPath, ParsedYaml

ConfigTree = Mapping[str, Any]
"""Nested mappings, as parsed from YAML."""

ENVIRONMENTS_KEY = "environments"

DEFAULT_ENVIRONMENTS: Mapping[str, ConfigTree] = {
    "stage": {"storage": {"size": "5Gi"}},
    "prod": {"storage": {"size": "20Gi"}},
}
"""The environments to use when the file does not define any."""

NON_OVERRIDABLE_KEYS: Mapping[KeyPath, str] = {
    ("name",): "it is part of the address that clients connect to",
    ("namespace",): "it is part of the address that clients connect to",
    ("gitops", "environment"): "it selects the environment to deploy",
    (ENVIRONMENTS_KEY,): "environments cannot be nested",
}
"""The keys that an environment cannot override, each with the reason."""

EXPLICIT_NULL_KEYS: frozenset[KeyPath] = frozenset({("storage", "class"), ("archive", "keep")})
"""Keys where null in an environment is a literal value rather than removing the base value."""

DESCRIPTION = (
    "Overrides for each environment, selected with `--env`. Default: stage and prod, with 5Gi "
    "and 20Gi of storage unless storage.size is set. Mappings are merged, values and lists are "
    "replaced, and null removes a base value (docs/decisions/spec.md)."
)

_FORMAT_DESCRIPTION = "Version of this file's format. If omitted, it is 1."


class ValueOrigin(Struct, frozen=True):
    """The location in the config file where a value is set."""

    path: KeyPath
    """The key path in the file. For an environment override, it starts with
    `resolve_environments`."""
    line: int
    """The 1-based line number, or 0 for an environment default that is not in the file."""
    environment: str = ""
    """The environment name, or empty for the base configuration."""

    def __str__(self) -> str:
        if not self.environment:
            return f"from the base, line {self.line}"
        if not self.line:
            return f"default for {self.environment}"
        return f"from {ENVIRONMENTS_KEY}.{self.environment}, line {self.line}"


class ResolvedSpec(Struct, frozen=True):
    """The resolved spec for the base or one environment, with the origin of each value."""

    spec: Spec
    origins: Mapping[KeyPath, ValueOrigin]

    def find_origin(self, path: KeyPath) -> tuple[ValueOrigin, KeyPath] | None:
        """Return the origin of the value at `path`, and the value's path in the file.

        A list item has the same origin as the list that contains it.
        """
        for length in range(len(path), 0, -1):
            origin = self.origins.get(path[:length])
            if origin and origin.line:
                return origin, (*origin.path, *path[length:])
        return None


def resolve_base(text: ParsedYaml) -> ResolvedSpec:
    """Resolve the base configuration.

    Raises:
        msgspec.ValidationError: `text` does not match `build_config_file_type`.
    """
    explicit_values = _omit_key(text.plain, ENVIRONMENTS_KEY)
    origins = {
        path: ValueOrigin(path, text.get_line_number(path))
        for path, _value in iter_leaves(explicit_values)
    }
    return ResolvedSpec(msgspec.convert(explicit_values, Spec), origins)


def resolve_environments(text: ParsedYaml) -> Mapping[str, ResolvedSpec]:
    """Resolve the configuration of each environment.

    Raises:
        msgspec.ValidationError: `text` does not match `build_config_file_type`.
    """
    return {name: _resolve_environment(text, name) for name in list_environment_names(text)}


def list_environment_names(text: ParsedYaml) -> Sequence[str]:
    return tuple(text.plain.get(ENVIRONMENTS_KEY, DEFAULT_ENVIRONMENTS))


def build_overlay(text: ParsedYaml, name: str) -> ConfigTree:
    """Return an environment's overrides of the base, including its defaults."""
    default = _drop_overridden_defaults(_get_environment_defaults(text, name), text.plain)
    return _deep_merge(default, text.plain.get(ENVIRONMENTS_KEY, {}).get(name, {}))


def _get_environment_defaults(text: ParsedYaml, name: str) -> ConfigTree:
    """Return an environment's defaults, unless their storage is too small for maxmemory."""
    default = DEFAULT_ENVIRONMENTS.get(name, {})
    spec = msgspec.convert(_resolve_values(text, name, default), Spec)
    try:
        is_enough = specs.storage_size(spec) >= specs.min_storage_size(spec)
    except ValueError:  # an invalid quantity, which `rules` reports with its line
        return default
    # If the base's size is too small as well, the error should name the environment's own.
    base = msgspec.convert(_resolve_values(text, name, {}), Spec)
    return default if is_enough or specs.storage_size(base) <= specs.storage_size(spec) else {}


def _resolve_values(text: ParsedYaml, name: str, default: ConfigTree) -> ConfigTree:
    """Merge the defaults, base values and an environment's overrides."""
    explicit_values: ConfigTree = text.plain.get(ENVIRONMENTS_KEY, {}).get(name, {})
    return _deep_merge(
        _deep_merge(default, _get_inherited_values(text, explicit_values)),
        _prune(explicit_values, None),
    )


def _get_inherited_values(text: ParsedYaml, explicit_values: ConfigTree) -> ConfigTree:
    """Return the base values that an environment does not remove."""
    removed = {path for path, value in iter_leaves(explicit_values) if value is None}
    return _prune(_omit_key(text.plain, ENVIRONMENTS_KEY), removed)


def _resolve_environment(text: ParsedYaml, name: str) -> ResolvedSpec:
    explicit_values: ConfigTree = text.plain.get(ENVIRONMENTS_KEY, {}).get(name, {})
    overrides = dict(iter_leaves(explicit_values))
    default = _get_environment_defaults(text, name)
    from_base = _get_inherited_values(text, explicit_values)
    origins = {path: ValueOrigin(path, 0, name) for path, _value in iter_leaves(default)}
    origins |= {
        path: ValueOrigin(path, text.get_line_number(path))
        for path, _value in iter_leaves(from_base)
    }
    for path, value in overrides.items():
        if value is not None or path in EXPLICIT_NULL_KEYS:
            whole_path = (ENVIRONMENTS_KEY, name, *path)
            origins[path] = ValueOrigin(whole_path, text.get_line_number(whole_path), name)
    return ResolvedSpec(msgspec.convert(_resolve_values(text, name, default), Spec), origins)


def iter_leaves(tree: ConfigTree, path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Yield (path, value) for every leaf in a tree, treating lists as leaves."""
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from iter_leaves(value, (*path, key))
        else:
            yield (*path, key), value


def _deep_merge(defaults: ConfigTree, overrides: ConfigTree) -> dict[str, Any]:
    merged = dict(defaults)
    for key, value in overrides.items():
        inherited = merged.get(key)
        if isinstance(value, Mapping) and isinstance(inherited, Mapping):
            merged[key] = _deep_merge(inherited, value)
        else:
            merged[key] = value
    return merged


def _drop_overridden_defaults(default: ConfigTree, explicit_values: ConfigTree) -> dict[str, Any]:
    """Return the defaults that the file does not override."""
    remaining = {}
    for key, value in default.items():
        if isinstance(value, Mapping):
            remaining[key] = _drop_overridden_defaults(value, explicit_values.get(key, {}))
        elif key not in explicit_values:
            remaining[key] = value
    return remaining


def _prune(tree: ConfigTree, paths: set[KeyPath] | None, path: KeyPath = ()) -> dict[str, Any]:
    """Return `tree` without the values at `paths`.

    If `paths` is None, drop all nulls instead, except at the keys in `EXPLICIT_NULL_KEYS`.
    """
    remaining = {}
    for key, value in tree.items():
        key_path = (*path, key)
        if paths is not None and key_path in paths:
            continue
        if isinstance(value, Mapping):
            remaining[key] = _prune(value, paths, key_path)
        elif paths is not None or value is not None or key_path in EXPLICIT_NULL_KEYS:
            remaining[key] = value
    return remaining


def _omit_key(tree: ConfigTree, key: str) -> dict[str, Any]:
    return {other: value for other, value in tree.items() if other != key}


@cache
def build_config_file_type() -> type[msgspec.Struct]:
    """Build the sturdis.yaml struct type: a spec plus environments and a format version."""
    name = Annotated[str, Meta(pattern=value_types.DNS_LABEL_PATTERN)]
    by_name = GenericAlias(dict, (name, _build_overlay_type(Spec)))
    description = Meta(description=DESCRIPTION, extra_json_schema={"default": DEFAULT_ENVIRONMENTS})
    version = Meta(
        ge=formats.FIRST_VERSION, le=formats.FIRST_VERSION, description=_FORMAT_DESCRIPTION
    )
    fields = [
        (ENVIRONMENTS_KEY, Annotated[by_name, description] | UnsetType, UNSET),
        (document.FORMAT_KEY, Annotated[int, version] | UnsetType, UNSET),
    ]
    return msgspec.defstruct(
        "Sturdis", fields, bases=(Spec,), frozen=True, forbid_unknown_fields=True
    )


def _build_overlay_type(section: type[msgspec.Struct], path: KeyPath = ()) -> type[msgspec.Struct]:
    """Build the override type for `section`, in which keys are optional and nullable."""
    fields = []
    for field in msgspec.structs.fields(section):
        key_path = (*path, field.encode_name)
        if key_path in NON_OVERRIDABLE_KEYS:
            continue
        inner = get_section_type(field.type)
        field_meta = field.type.__metadata__[-1]
        kind = (
            Annotated[_build_overlay_type(inner, key_path), field_meta]
            if inner
            else _make_nullable(field.type)
        )
        default = msgspec.field(default=UNSET, name=field.encode_name)
        fields.append((field.name, kind | UnsetType, default))
    return msgspec.defstruct(f"{section.__name__}Overlay", fields, bases=(Section,), frozen=True)


def _make_nullable(annotated: Any) -> Any:
    """Make a field type nullable, including its values if it is a mapping."""
    kind = annotated.__origin__
    if get_origin(kind) is not dict:
        return annotated | None
    key, value = get_args(kind)
    return Annotated[GenericAlias(dict, (key, value | None)), *annotated.__metadata__] | None


def get_section_type(annotated: Any) -> type[msgspec.Struct] | None:
    """Return the type of a field if it is a section, else None."""
    kind = annotated.__origin__
    return kind if isinstance(kind, type) and issubclass(kind, msgspec.Struct) else None
