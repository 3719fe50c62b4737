"""A stored format that changes gets a new version number, unless it is declared compatible."""

import ast
import importlib
import itertools
import re
from typing import Literal, NamedTuple

import msgspec
import pytest
from msgspec import Struct, defstruct, inspect

from tests.documents import ROOT
from tests.promises import releases, shapes, stored_formats
from tests.promises.releases import LATEST_RELEASE, RELEASES_WITH_SHAPES
from tests.promises.stored_formats import FORMATS, NOT_STORED, PARTIAL_TYPES
from tests.promises.today import CurrentBuild

SOURCE = ROOT / "src/sturdis"

STORES_DATA = re.compile(
    r"import .*\bformats\b|sturdis\.formats|json\.(encode|dumps?)\(|msgpack\.encode"
    r"|sqlite3\.connect|store\.(create|upload)\(|(write|replace)_durably\("
)
"""Matches the source of a module that may store data."""

DECODING_FUNCTIONS = ("decode", "Decoder", "read_json")


def read_recorded_shapes(release):
    return releases.read(release, "shapes")


def require_declared(release, later_entries):
    """Fail unless the declarations after a release list exactly the changes since then."""
    changes = [*shapes.unversioned_changes(read_recorded_shapes(release), later_entries)]
    declared = [entry for entry in shapes.declarations() if entry.after == release]
    if undeclared := shapes.undeclared(changes, declared):
        pytest.fail(shapes.advice(undeclared, release), pytrace=False)
    listed = {(entry.format, path) for entry in declared for path in entry.paths}
    unchanged = listed - {(change.format, change.path) for change in changes}
    assert not unchanged, "compatible.toml lists paths that need no declaration"


@pytest.mark.tier("embedded")
def test_stored_format_changes_require_new_version_or_declaration(tmp_path):
    entries = {*stored_formats.entries(CurrentBuild(tmp_path))}
    versions = [entry.split()[0] for entry in entries if entry.split()[1] == shapes.VERSION]
    assert sorted(versions) == sorted(FORMATS), "each format needs exactly one version"
    require_declared(LATEST_RELEASE, entries)


@pytest.mark.parametrize(("release", "following"), [*itertools.pairwise(RELEASES_WITH_SHAPES)])
def test_changes_between_releases_are_declared(release, following):
    require_declared(release, read_recorded_shapes(following))


def test_each_declaration_has_a_release_and_a_reason():
    for entry in shapes.declarations():
        assert entry.after in RELEASES_WITH_SHAPES, entry
        assert entry.reason.strip(), entry


def test_changes_of_0_4_0_fail_without_their_declarations():
    changes = shapes.unversioned_changes(
        read_recorded_shapes("0.3.0"), read_recorded_shapes("0.4.0")
    )
    message = shapes.advice(shapes.undeclared(changes, []), "0.3.0")
    assert "activity.json .queues{}.lives: was object, required; is absent" in message
    assert "activity.json .queues{}.stalls: was absent; is array" in message
    assert "journal .block.children: was absent; is array" in message
    assert "journal .block.was_busy: was absent; is boolean, default false" in message


def source_by_module():
    paths = SOURCE.rglob("*.py")
    names = {path: ".".join(path.relative_to(SOURCE).with_suffix("").parts) for path in paths}
    return {name.removesuffix(".__init__"): path.read_text() for path, name in names.items()}


def modules_with_formats():
    return {module for stored in FORMATS.values() for module in stored.modules.split()}


def test_every_module_that_may_store_data_is_listed():
    sources = source_by_module()
    listed = modules_with_formats().union(*map(str.split, NOT_STORED.values()))
    storing_modules = {module for module, source in sources.items() if STORES_DATA.search(source)}
    unlisted = sorted(storing_modules - listed)
    removed = sorted(listed - sources.keys())
    assert not unlisted, f"add {unlisted} to FORMATS or NOT_STORED in stored_formats.py"
    assert not removed, f"stored_formats.py lists {removed}, which do not exist"


def collect_classes(info, found):
    """Add the classes that a type consists of to the given set."""
    if isinstance(info, tuple):
        for item in info:
            collect_classes(item, found)
    elif isinstance(info, inspect.Type | inspect.Field) and getattr(info, "cls", None) not in found:
        if hasattr(info, "cls"):
            found.add(info.cls)
        collect_classes(msgspec.structs.astuple(info), found)


def has_version_field(class_node):
    fields = (node for node in class_node.body if isinstance(node, ast.AnnAssign))
    return any(re.match(r"format: (int|Literal)", ast.unparse(field)) for field in fields)


def decoded_names(tree):
    """Yield the names that are passed to a decoding function."""
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        if ast.unparse(call.func).endswith(DECODING_FUNCTIONS):
            arguments = (*call.args, *(keyword.value for keyword in call.keywords))
            yield from (node.id for node in arguments if isinstance(node, ast.Name))


def test_every_versioned_or_decoded_class_is_part_of_a_format():
    """A module that is listed already can gain a second format."""
    covered = {*map(stored_formats.resolve, PARTIAL_TYPES)}
    for stored in FORMATS.values():
        collect_classes(inspect.multi_type_info(stored.types_by_path().values()), covered)
    covered = {base for cls in covered for base in cls.__mro__}
    storing = modules_with_formats()
    stored_classes = set()
    for module, source in source_by_module().items():
        if module not in storing and "    format: " not in source:
            continue
        tree = ast.parse(source)
        classes = (node for node in tree.body if isinstance(node, ast.ClassDef))
        names = {node.name for node in classes if has_version_field(node)}
        if module in storing:
            names.update(decoded_names(tree))
        members = vars(importlib.import_module(f"sturdis.{module}"))
        stored_classes |= {members[name] for name in names if isinstance(members.get(name), type)}
    assert stored_formats.resolve("health.watch.observe.observer:ActivityFile") in stored_classes
    unlisted = sorted(f"{cls.__module__}:{cls.__name__}" for cls in stored_classes - covered)
    assert not unlisted, f"add {unlisted} to FORMATS in stored_formats.py"


def changed_paths(before, now, version=1):
    entries_before = [f"file {fact}" for fact in ("version 1", *shapes.describe_type(before))]
    entries_now = [f"file {fact}" for fact in (f"version {version}", *shapes.describe_type(now))]
    return [change.path for change in shapes.unversioned_changes(entries_before, entries_now)]


def make_record_type(*fields, **options):
    return defstruct("Record", fields, **options)


class Size(NamedTuple):
    width: int
    height: int


class SwappedSize(NamedTuple):
    height: int
    width: int


class Named(Struct):
    name: str


@pytest.mark.parametrize(
    ("before", "now", "paths"),
    [
        (make_record_type(), make_record_type(("a", int, 0)), [".a"]),
        (make_record_type(), make_record_type(("a", list[Named], [])), [".a"]),
        (make_record_type(("a", int), ("ab", int)), make_record_type(), [".a", ".ab"]),
        (make_record_type(("a", int)), make_record_type(("a", str)), [".a"]),
        (make_record_type(("a", int)), make_record_type(("a", int | None)), [".a"]),
        (make_record_type(("a", int, 0)), make_record_type(("a", int)), [".a"]),
        (make_record_type(("a", int)), make_record_type(("a", int), rename="upper"), [".A", ".a"]),
        (make_record_type(("a", Literal["x"])), make_record_type(("a", Literal["x", "y"])), [".a"]),
        (dict[str, list[Named]], dict[str, list[make_record_type()]], ["{}[].name"]),
        (Size, SwappedSize, ["[0:height]", "[0:width]", "[1:height]", "[1:width]"]),
        (make_record_type(), make_record_type(forbid_unknown_fields=True), ["."]),
        (
            make_record_type(("a", int, 0), omit_defaults=True),
            make_record_type(("a", int, 1), omit_defaults=True),
            [".a"],
        ),
    ],
)
def test_changed_shape_is_detected_unless_the_version_rises(before, now, paths):
    assert changed_paths(before, now) == paths
    assert changed_paths(before, now, version=2) == []


def test_renaming_class_or_reordering_fields_is_not_a_format_change():
    assert changed_paths(Named, make_record_type(("name", str))) == []
    assert (
        changed_paths(
            make_record_type(("a", int), ("b", str)), make_record_type(("b", str), ("a", int))
        )
        == []
    )


def test_removed_format_or_a_lower_version_is_detected():
    for entries_now in ([], ["file version 1"]):
        (change,) = shapes.unversioned_changes(["file version 2"], entries_now)
        assert change.format == "file"
        assert change.path == shapes.VERSION


def test_suggested_declaration_covers_only_its_changes():
    before = ["file version 1", "other version 1"]
    first = [*shapes.unversioned_changes(before, [*before, "file .a integer"])]
    message = shapes.advice(first, "0.4.0")
    declared = shapes.parse_declarations(message[message.index("[[change]]") :])
    assert shapes.undeclared(first, declared) == []
    later = [*before, "file .a integer", "file .b integer", "other .a integer"]
    undeclared = shapes.undeclared(shapes.unversioned_changes(before, later), declared)
    assert [(change.format, change.path) for change in undeclared] == [
        ("file", ".b"),
        ("other", ".a"),
    ]
