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
from sturdis.model.spec import Section, Spec, document, value_types
from sturdis.model.spec.yaml_lines import Path, Text

Tree = Mapping[str, Any]
"""Nested mappings, as parsed from YAML."""

KEY = "environments"

DEFAULTS: Mapping[str, Tree] = {
    "stage": {"storage": {"size": "5Gi"}},
    "prod": {"storage": {"size": "20Gi"}},
}
"""The environments to use when the file does not define any."""

SAME_EVERYWHERE: Mapping[Path, str] = {
    ("name",): "it is part of the address that clients connect to",
    ("namespace",): "it is part of the address that clients connect to",
    ("gitops", "environment"): "it selects the environment to deploy",
    (KEY,): "environments cannot be nested",
}
"""The keys that an environment cannot override, each with the reason."""

NULL_IS_A_VALUE: frozenset[Path] = frozenset({("storage", "class"), ("archive", "keep")})
"""Keys for which null in an environment is a value, instead of removing the base's value."""

DESCRIPTION = (
    "Overrides for each environment, selected with `--env`. Default: stage and prod, with 5Gi "
    "and 20Gi of storage unless storage.size is set. Mappings are merged, values and lists are "
    "replaced, and null removes a base value (docs/decisions/spec.md)."
)

_FORMAT_DESCRIPTION = "Version of this file's format. If omitted, it is 1."


class ValueOrigin(Struct, frozen=True):
    """The location in the config file where a value is set."""

    path: Path
    """The key path in the file. For an environment override, it starts with `environments`."""
    line: int
    """Line number, from 1; 0 for an environment's default, which is not in the file."""
    environment: str = ""
    """The environment name, or empty for the base configuration."""

    def __str__(self) -> str:
        if not self.environment:
            return f"from the base, line {self.line}"
        if not self.line:
            return f"default for {self.environment}"
        return f"from {KEY}.{self.environment}, line {self.line}"


class Deployment(Struct, frozen=True):
    """The resolved spec for the base or one environment, with the origin of each value."""

    spec: Spec
    origins: Mapping[Path, ValueOrigin]

    def find_origin(self, path: Path) -> tuple[ValueOrigin, Path] | None:
        """Return the origin of the value at `path`, and the value's path in the file.

        A list item has the same origin as the list that contains it.
        """
        for length in range(len(path), 0, -1):
            origin = self.origins.get(path[:length])
            if origin and origin.line:
                return origin, (*origin.path, *path[length:])
        return None


def base(text: Text) -> Deployment:
    """Resolve the base configuration.

    Raises:
        msgspec.ValidationError: `text` does not match `whole`.
    """
    explicit_values = _without(text.plain, KEY)
    origins = {
        path: ValueOrigin(path, text.get_line_number(path))
        for path, _value in leaves(explicit_values)
    }
    return Deployment(msgspec.convert(explicit_values, Spec), origins)


def environments(text: Text) -> Mapping[str, Deployment]:
    """Resolve the configuration of each environment.

    Raises:
        msgspec.ValidationError: `text` does not match `whole`.
    """
    return {name: _environment(text, name) for name in names(text)}


def names(text: Text) -> Sequence[str]:
    """Return the names of the environments."""
    return tuple(text.plain.get(KEY, DEFAULTS))


def overlay(text: Text, name: str) -> Tree:
    """Return an environment's overrides of the base, including its defaults."""
    default = _unwritten(_defaults(text, name), text.plain)
    return _merged(default, text.plain.get(KEY, {}).get(name, {}))


def _defaults(text: Text, name: str) -> Tree:
    """Return an environment's defaults, unless their storage is too small for maxmemory."""
    default = DEFAULTS.get(name, {})
    spec = msgspec.convert(_values(text, name, default), Spec)
    try:
        is_enough = specs.storage_size(spec) >= specs.STORAGE_FACTOR * specs.maxmemory(spec)
    except ValueError:  # an invalid quantity, which `rules` reports with its line
        return default
    return default if is_enough else {}


def _values(text: Text, name: str, default: Tree) -> Tree:
    """Return all values of an environment with these defaults."""
    explicit_values: Tree = text.plain.get(KEY, {}).get(name, {})
    return _merged(
        _merged(default, _from_base(text, explicit_values)), _pruned(explicit_values, None)
    )


def _from_base(text: Text, explicit_values: Tree) -> Tree:
    """Return the values of the base that an environment does not remove."""
    removed = {path for path, value in leaves(explicit_values) if value is None}
    return _pruned(_without(text.plain, KEY), removed)


def _environment(text: Text, name: str) -> Deployment:
    explicit_values: Tree = text.plain.get(KEY, {}).get(name, {})
    overrides, default = dict(leaves(explicit_values)), _defaults(text, name)
    from_base = _from_base(text, explicit_values)
    origins = {path: ValueOrigin(path, 0, name) for path, _value in leaves(default)}
    origins |= {
        path: ValueOrigin(path, text.get_line_number(path)) for path, _value in leaves(from_base)
    }
    for path, value in overrides.items():
        if value is not None or path in NULL_IS_A_VALUE:
            whole_path = (KEY, name, *path)
            origins[path] = ValueOrigin(whole_path, text.get_line_number(whole_path), name)
    return Deployment(msgspec.convert(_values(text, name, default), Spec), origins)


def leaves(tree: Tree, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield (path, value) for every leaf in a tree, treating lists as leaves."""
    for key, value in tree.items():
        if isinstance(value, Mapping):
            yield from leaves(value, (*path, key))
        else:
            yield (*path, key), value


def _merged(defaults: Tree, overrides: Tree) -> dict[str, Any]:
    merged = dict(defaults)
    for key, value in overrides.items():
        inherited = merged.get(key)
        if isinstance(value, Mapping) and isinstance(inherited, Mapping):
            merged[key] = _merged(inherited, value)
        else:
            merged[key] = value
    return merged


def _unwritten(default: Tree, explicit_values: Tree) -> dict[str, Any]:
    """Return the defaults that the file does not override."""
    remaining = {}
    for key, value in default.items():
        if isinstance(value, Mapping):
            remaining[key] = _unwritten(value, explicit_values.get(key, {}))
        elif key not in explicit_values:
            remaining[key] = value
    return remaining


def _pruned(tree: Tree, paths: set[Path] | None, path: Path = ()) -> dict[str, Any]:
    """Return `tree` without the values at `paths`.

    If `paths` is None, drop all nulls instead, except at the keys in `NULL_IS_A_VALUE`.
    """
    remaining = {}
    for key, value in tree.items():
        key_path = (*path, key)
        if isinstance(value, Mapping):
            remaining[key] = _pruned(value, paths, key_path)
        elif paths is None:
            if value is not None or key_path in NULL_IS_A_VALUE:
                remaining[key] = value
        elif key_path not in paths:
            remaining[key] = value
    return remaining


def _without(tree: Tree, key: str) -> dict[str, Any]:
    return {other: value for other, value in tree.items() if other != key}


@cache
def whole() -> type[msgspec.Struct]:
    """Return the type of a sturdis.yaml: a spec with environments and a format version."""
    name = Annotated[str, Meta(pattern=value_types.DNS_LABEL)]
    by_name = GenericAlias(dict, (name, _overlay_of(Spec)))
    description = Meta(description=DESCRIPTION, extra_json_schema={"default": DEFAULTS})
    version = Meta(ge=formats.FIRST, le=formats.FIRST, description=_FORMAT_DESCRIPTION)
    fields = [
        (KEY, Annotated[by_name, description] | UnsetType, UNSET),
        (document.KEY, Annotated[int, version] | UnsetType, UNSET),
    ]
    return msgspec.defstruct(
        "Sturdis", fields, bases=(Spec,), frozen=True, forbid_unknown_fields=True
    )


def _overlay_of(section: type[msgspec.Struct], path: Path = ()) -> type[msgspec.Struct]:
    """Build the override type for `section`, in which keys are optional and nullable."""
    fields = []
    for field in msgspec.structs.fields(section):
        key_path = (*path, field.encode_name)
        if key_path in SAME_EVERYWHERE:
            continue
        inner = section_of(field.type)
        field_meta = field.type.__metadata__[-1]
        kind = (
            Annotated[_overlay_of(inner, key_path), field_meta] if inner else _or_null(field.type)
        )
        default = msgspec.field(default=UNSET, name=field.encode_name)
        fields.append((field.name, kind | UnsetType, default))
    return msgspec.defstruct(f"{section.__name__}Overlay", fields, bases=(Section,), frozen=True)


def _or_null(annotated: Any) -> Any:
    """Make a field type nullable, including its values if it is a mapping."""
    kind = annotated.__origin__
    if get_origin(kind) is not dict:
        return annotated | None
    key, value = get_args(kind)
    return Annotated[GenericAlias(dict, (key, value | None)), *annotated.__metadata__] | None


def section_of(annotated: Any) -> type[msgspec.Struct] | None:
    """Return the type of a field if it is a section, else None."""
    kind = annotated.__origin__
    return kind if isinstance(kind, type) and issubclass(kind, msgspec.Struct) else None
