"""Read and override individual settings by dotted key, such as `memory.limit`."""

from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from sturdis.model.spec import Spec
from sturdis.model.spec.value_types import Section

Settings = Mapping[str, Any]
"""Maps dotted keys to JSON values. A mapping such as `labels` is one value."""


def flatten_settings(spec: Spec) -> Settings:
    """Flatten a spec into a mapping of dotted keys to values."""
    return dict(_iter_settings(spec, ""))


def _iter_settings(section: Section, prefix: str) -> Iterator[tuple[str, Any]]:
    for name, key in zip(section.__struct_fields__, section.__struct_encode_fields__, strict=True):
        value = getattr(section, name)
        if isinstance(value, Section):
            yield from _iter_settings(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", msgspec.json.decode(msgspec.json.encode(value))


def diff_settings(base: Spec, other: Spec) -> Settings:
    """Return the settings in `other` that differ from `base`."""
    before = flatten_settings(base)
    return {key: value for key, value in flatten_settings(other).items() if value != before[key]}


def unflatten_settings(flat: Settings) -> dict[str, Any]:
    """Convert dotted keys to the nested mappings used in the config file."""
    tree: dict[str, Any] = {}
    for key, value in flat.items():
        *sections, last = key.split(".")
        parent = tree
        for section in sections:
            parent = parent.setdefault(section, {})
        parent[last] = value
    return tree


def apply_overrides(spec: Spec, changes: Settings) -> Spec:
    """Return a copy of the spec with the given settings replaced.

    Raises:
        msgspec.ValidationError: A key is unknown or a value is invalid.
    """
    return msgspec.convert(unflatten_settings({**flatten_settings(spec), **changes}), Spec)
