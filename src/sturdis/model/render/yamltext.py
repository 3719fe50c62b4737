"""Writes YAML that every parser reads the same way.

YAML 1.1 and 1.2 read some plain words differently, such as `yes`, `1e3` and `0o7`. Strings are
therefore quoted unless both versions read them as strings.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any, cast

import yaml

from sturdis.model.render import plain

_PLAIN_SCALAR_PATTERN = re.compile(r"[A-Za-z/][A-Za-z0-9_./@+-]*(:[A-Za-z0-9_./@+-]+)*")
"""Matches plain scalars that are strings in every YAML version, except for `_RESERVED_WORDS`."""

_RESERVED_WORDS = frozenset(
    {"y", "n", "yes", "no", "on", "off", "true", "false", "null", "nan", "inf"}
)
"""Lowercase words that some YAML versions parse as a boolean, number or null."""

_UNLIMITED_WIDTH = 1 << 30
"""A line width large enough to disable folding, so that values stay searchable."""


Dumper = type[yaml.SafeDumper] | type[yaml.CSafeDumper]


def make_dumper_class(dumper: Dumper) -> Dumper:
    """Return a dumper subclass that quotes ambiguous strings and never emits aliases."""

    class Writer(dumper):  # type: ignore[misc, valid-type]
        def ignore_aliases(self, data: Any) -> bool:  # noqa: ARG002  the library's signature
            return True

    Writer.add_representer(str, _represent_string)
    return Writer


def _represent_string(writer: Any, text: str) -> yaml.ScalarNode:
    style = None
    if "\n" in text:
        style = "|"
    elif not _PLAIN_SCALAR_PATTERN.fullmatch(text) or text.lower() in _RESERVED_WORDS:
        style = '"'
    return cast("yaml.ScalarNode", writer.represent_scalar("tag:yaml.org,2002:str", text, style))


_DUMPER = make_dumper_class(getattr(yaml, "CSafeDumper", yaml.SafeDumper))
"""The YAML dumper. Uses libyaml if available, which is ten times faster with identical output."""


_QUANTITY_OR_OPTION_PATTERN = re.compile(
    r'[0-9]+([KMGT]i|[ms])|--?[a-z][a-z-]*( [A-Za-z0-9_./"-]+)?'
)
"""Matches quantities and options that need no quotes, such as `1Gi`, `30s` or `--appendonly yes`.
"""

_MAX_INLINE_WIDTH = 60
"""Maximum width in characters for inlining a list or mapping of scalars in compact style."""


def _represent_compact_string(writer: Any, text: str) -> yaml.ScalarNode:
    node = _represent_string(writer, text)
    if _QUANTITY_OR_OPTION_PATTERN.fullmatch(text):
        node.style = None
    elif '"' in text and "'" not in text and text.isprintable():
        node.style = "'"
    return node


def _fits_one_line(items: list[Any]) -> bool:
    if any(isinstance(item, dict | list | tuple) for item in items):
        return False
    line = ", ".join(map(str, items))
    return len(line) <= _MAX_INLINE_WIDTH and line.isprintable()


def _represent_compact_list(writer: Any, items: list[Any]) -> Any:
    return writer.represent_sequence("tag:yaml.org,2002:seq", items, _fits_one_line(items))


def _represent_compact_mapping(writer: Any, mapping: dict[str, Any]) -> Any:
    is_inline = _fits_one_line([*mapping, *mapping.values()])
    return writer.represent_mapping("tag:yaml.org,2002:map", mapping, is_inline)


_COMPACT_DUMPER = make_dumper_class(_DUMPER)
_COMPACT_DUMPER.add_representer(str, _represent_compact_string)
_COMPACT_DUMPER.add_representer(list, _represent_compact_list)
_COMPACT_DUMPER.add_representer(dict, _represent_compact_mapping)


def dump_document(
    value: Mapping[str, Any] | list[Any],
    comment: str = "",
    *,
    writer: Dumper = _DUMPER,
    compact: bool = False,
) -> str:
    """Serialize a value as YAML, preserving key order, with an optional header comment.

    With `compact`, inline short collections, use fewer quotes and add explanatory comments.
    """
    if compact:
        writer = _COMPACT_DUMPER
    text = yaml.dump(
        value,
        Dumper=writer,
        sort_keys=False,
        allow_unicode=True,
        width=_UNLIMITED_WIDTH,
        default_flow_style=False,
    )
    if compact:
        text = plain.add_comments(text)
    return f"# {comment}\n{text}" if comment else text


def dump_documents(values: Iterable[Mapping[str, Any]], *, compact: bool = False) -> str:
    """Serialize values as a multi-document YAML stream for kubectl."""
    return "---\n".join(dump_document(value, compact=compact) for value in values)
