"""Describes the shape of stored data, as the lines of `shapes.txt`, and compares two descriptions.

Each line has a format's name, a path into its data, and one fact about that path:

    journal version 1
    journal .block.changes[].id string
    journal .block.changes[].id required

`[]` stands for the items of an array, and `{}` for the values of a map. Class names and the order
of named fields are not stored, so they are not part of a shape.
"""

import enum
import json
import tomllib
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import NODEFAULT, inspect

DECLARATIONS_FILE = Path(__file__).with_name("compatible.toml")

VERSION = "version"
"""In place of a path, on the line with a format's version."""

_RECORDS = (inspect.StructType, inspect.DataclassType, inspect.NamedTupleType)

_ARRAYS = (inspect.ListType, inspect.SetType, inspect.FrozenSetType, inspect.VarTupleType)

_SCALARS = {
    inspect.AnyType: "any",
    inspect.BoolType: "boolean",
    inspect.BytesType: "base64",
    inspect.FloatType: "number",
    inspect.IntType: "integer",
    inspect.NoneType: "null",
    inspect.StrType: "string",
}


class Declaration(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry of compatible.toml: changes that need no new format version, and why."""

    format: str
    after: str
    """The last release without the change."""
    paths: tuple[str, ...]
    reason: str


class Change(NamedTuple):
    """A path whose facts differ between two shapes of a format."""

    format: str
    path: str
    before: frozenset[str]
    now: frozenset[str]

    def __str__(self):
        before, now = (", ".join(sorted(facts)) or "absent" for facts in (self.before, self.now))
        return f"{self.format} {self.path}: was {before}; is {now}"


def describe_type(annotation, path=""):
    """Yield `PATH FACT` for everything that a value of this type can hold as JSON."""
    return _describe_type(inspect.type_info(annotation), path, ())


def _describe_type(info, path, enclosing):
    label = path or "."
    if isinstance(info, inspect.Metadata):
        yield from _describe_type(info.type, path, enclosing)
    elif isinstance(info, inspect.UnionType):
        for member in info.types:
            yield from _describe_type(member, path, enclosing)
    elif isinstance(info, _RECORDS):
        yield from _describe_record(info, path, enclosing)
    elif isinstance(info, _ARRAYS):
        yield f"{label} array"
        yield from _describe_type(info.item_type, f"{path}[]", enclosing)
    elif isinstance(info, inspect.TupleType):
        yield f"{label} array"
        for index, item in enumerate(info.item_types):
            yield from _describe_type(item, f"{path}[{index}]", enclosing)
    elif isinstance(info, inspect.DictType):
        yield f"{label} map"
        yield from _describe_type(info.key_type, f"{path}{{key}}", enclosing)
        yield from _describe_type(info.value_type, f"{path}{{}}", enclosing)
    else:
        yield from (f"{label} {fact}" for fact in _describe_scalar(info))


def _describe_scalar(info):
    if isinstance(info, inspect.LiteralType):
        return [f"value {json.dumps(value)}" for value in info.values]
    if isinstance(info, inspect.EnumType):
        return [f"value {json.dumps(member.value)}" for member in info.cls]
    if isinstance(info, inspect.CustomType) and info.cls is object:
        return ["any"]
    return [_SCALARS[type(info)]]


def _describe_record(info, path, enclosing):
    if tag := getattr(info, "tag", None):
        path = f"{path}<{info.tag_field}={tag}>".replace(" ", "_")
    label = path or "."
    if info.cls in enclosing:
        yield f"{label} recursive"
        return
    is_positional = isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False)
    yield f"{label} {'array' if is_positional else 'object'}"
    if getattr(info, "forbid_unknown_fields", False):
        yield f"{label} refuses unknown fields"
    omits_defaults = (
        isinstance(info, inspect.StructType) and info.cls.__struct_config__.omit_defaults
    )
    for index, field in enumerate(info.fields):
        # The name stays in the path of a position, so that swapping two numbers is a change.
        inner = f"{path}[{index}:{field.name}]" if is_positional else f"{path}.{field.encode_name}"
        if field.required:
            yield f"{inner} required"
        elif omits_defaults and _is_scalar(field.default):
            # The value is left out of the data, so a new default changes what that data means.
            yield f"{inner} default {msgspec.json.encode(field.default).decode()}"
        yield from _describe_type(field.type, inner, (*enclosing, info.cls))


def _is_scalar(default):
    return default is not NODEFAULT and isinstance(default, str | int | float | enum.Enum | None)


def default_version(record_type):
    """Return the version that a type writes: the default of its field `format`."""
    fields = inspect.type_info(record_type).fields
    (version,) = (field.default for field in fields if field.name == "format")
    return version


def by_format(entries):
    """Return the facts in the lines of `shapes.txt`, by format and path."""
    shapes = defaultdict(lambda: defaultdict(frozenset))
    for entry in entries:
        name, path, fact = entry.split(" ", 2)
        shapes[name][path] |= {fact}
    return {name: dict(paths) for name, paths in shapes.items()}


def unversioned_changes(entries_before, entries_now):
    """Yield the changes of the formats whose version has not risen.

    A path that was added or removed is one change, including everything below it.
    """
    shapes_now = by_format(entries_now)
    for name, before in by_format(entries_before).items():
        if name not in shapes_now:
            yield Change(name, VERSION, before[VERSION], frozenset())
            continue
        now = shapes_now[name]
        if _version(now) > _version(before):
            continue
        added_or_removed = before.keys() ^ now.keys()
        for path in sorted(before.keys() | now.keys()):
            change = Change(name, path, before.get(path, frozenset()), now.get(path, frozenset()))
            is_included = any(_is_below(path, outer) for outer in added_or_removed)
            if change.before != change.now and not is_included:
                yield change


def _version(shape):
    (version,) = shape[VERSION]
    return int(version)


def _is_below(path, outer):
    return path.startswith(tuple(outer + separator for separator in ".[{<"))


def declarations():
    """Return the entries of compatible.toml."""
    return parse_declarations(DECLARATIONS_FILE.read_text())


def parse_declarations(text):
    """Return the entries in the text of such a file."""
    return msgspec.convert(tomllib.loads(text)["change"], list[Declaration])


def undeclared(changes, declared):
    """Return the changes that none of the declarations lists."""
    listed = {(entry.format, path) for entry in declared for path in entry.paths}
    return [change for change in changes if (change.format, change.path) not in listed]


def advice(changes, release):
    """Return the message of a failed test, with declarations that lack only their reason."""
    lines = [
        f"Stored formats have changed since {release} without a new version number:",
        *(f"  {change}" for change in changes),
        "Raise the version, or add this to tests/promises/compatible.toml with a reason",
        "(docs/releasing.md#changing-a-stored-format):",
    ]
    for name in dict.fromkeys(change.format for change in changes):
        paths = json.dumps([change.path for change in changes if change.format == name])
        lines += ["", "[[change]]", f'format = "{name}"', f'after = "{release}"']
        lines += [f"paths = {paths}", 'reason = ""']
    return "\n".join(lines)
