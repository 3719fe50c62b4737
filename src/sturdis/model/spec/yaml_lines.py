"""Parse YAML strictly, keeping track of line numbers.

In YAML, `no` is false, `010` is eight, `1:30` is ninety, the last of two equal keys wins, and ten
lines of aliases expand to gigabytes. Each is reported with its line, in time proportional to the
length of the text: docs/decisions/spec.md#strict-parsing.
"""

import re
from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, cast

import yaml
from msgspec import Struct

MAX_BYTES = 64 << 10
"""Maximum config file size. A file with every key and its comment is about 6 KiB."""

MAX_NESTING_DEPTH = 16
"""Maximum nesting depth. A config file uses five levels."""

MAX_INT_DIGITS = 19
"""Maximum number of digits in a signed 64-bit integer."""

KeyPath = tuple[str | int, ...]
"""The path to a value, as a sequence of mapping keys and list indexes."""


def format_key_path(path: KeyPath) -> str:
    """Format a path in dotted notation, such as monitoring.exporter.port."""
    return ".".join(map(str, path))


class YamlProblem(Struct, frozen=True, order=True):
    """A problem in a file, with a 1-based line number and a one-line message."""

    line: int
    what: str

    def __str__(self) -> str:
        return f"line {self.line}: {self.what}"


class ParsedYaml(Struct, frozen=True, dict=True):
    """A parsed YAML document, along with the node tree that holds its line numbers."""

    plain: Any
    node: yaml.Node | None = None

    def get_line_number(self, path: KeyPath, *, key: bool = False) -> int:
        """Return the 1-based line number of the value at `path`, or of its key.

        If the path does not exist, use the nearest enclosing value.
        """
        for length in range(len(path), 0, -1):
            if path[:length] in self._lines:
                key_line, value_line = self._lines[path[:length]]
                return key_line if key and length == len(path) else value_line
        return _first_line(self.node) if self.node else 1

    @cached_property
    def _lines(self) -> Mapping[KeyPath, tuple[int, int]]:
        """Maps each path to the line numbers of its key and value."""
        return {} if self.node is None else dict(_iter_line_numbers(self.node, ()))


def _iter_line_numbers(node: yaml.Node, path: KeyPath) -> Iterator[tuple[KeyPath, tuple[int, int]]]:
    if isinstance(node, yaml.SequenceNode):
        for position, item in enumerate(node.value):
            yield (*path, position), (_first_line(item), _first_line(item))
            yield from _iter_line_numbers(item, (*path, position))
    elif isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            is_empty = value.start_mark == value.end_mark  # empty values get the next key's line
            yield (*path, key.value), (_first_line(key), _first_line(key if is_empty else value))
            yield from _iter_line_numbers(value, (*path, key.value))


def read(text: str, kind: str = "spec") -> tuple[ParsedYaml, list[YamlProblem]]:
    """Parse YAML and return it with any problems. `kind` is the file type used in messages."""
    if len(text) > MAX_BYTES:
        return ParsedYaml(None), [
            YamlProblem(
                1, f"the file is larger than {MAX_BYTES >> 10} KiB, the maximum for a {kind}"
            )
        ]
    try:
        loader = _Loader(text)
        node = loader.get_single_node()
        problems = list(_iter_node_problems(node)) if node else []
        plain = loader.construct_document(node) if node and not problems else None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        problem = YamlProblem(mark.line + 1 if mark else 1, _describe_yaml_error(error, kind))
        return ParsedYaml(None), [_detect_paste_artifact(text, problem.line) or problem]
    except yaml.reader.ReaderError as error:
        line = text.count("\n", 0, error.position) + 1
        what = f"invalid YAML: the character U+{ord(text[error.position]):04X} is not allowed"
        return ParsedYaml(None), [YamlProblem(line, what)]
    else:
        return ParsedYaml({} if plain is None and not problems else plain, node), problems


def _describe_yaml_error(error: yaml.MarkedYAMLError, kind: str) -> str:
    if isinstance(error, _AliasError):
        return "YAML aliases are not supported; repeat the value instead"
    reason = error.problem or error.context or "cannot parse the file"
    if "'\\t'" in reason:
        return "invalid YAML: use spaces instead of a tab"
    if reason == "but found another document":
        return f"found a second YAML document, but a {kind} can only contain one"
    return f"invalid YAML: {reason}"


def _detect_paste_artifact(text: str, up_to_line: int) -> YamlProblem | None:
    """Detect a pasted code fence or non-breaking space, which cause confusing YAML errors."""
    for number, line in enumerate(text.split("\n")[:up_to_line], start=1):
        if line.lstrip("\ufeff ").startswith("```"):
            return YamlProblem(number, "``` is a Markdown code fence, not YAML; remove this line")
        if "\xa0" in line.partition("#")[0]:
            return YamlProblem(
                number, "found a no-break space (U+00A0); replace it with a normal space"
            )
    return None


class _AliasError(yaml.MarkedYAMLError):
    """The text has a YAML alias (`*name`), which is not supported."""


class _Loader(yaml.SafeLoader):
    """Rejects aliases and deep nesting, which could make parsing very slow."""

    _depth = 0

    def get_event(self) -> yaml.Event:
        event: yaml.Event = super().get_event()  # type: ignore[no-untyped-call]  # types-PyYAML leaves it out
        mark = cast("yaml.error.Mark", event.start_mark)
        if isinstance(event, yaml.AliasEvent):
            raise _AliasError(problem_mark=mark)
        if isinstance(event, yaml.CollectionStartEvent):
            self._depth += 1
        elif isinstance(event, yaml.CollectionEndEvent):
            self._depth -= 1
        if self._depth > MAX_NESTING_DEPTH:
            raise yaml.MarkedYAMLError(problem="nested too deeply", problem_mark=mark)
        return event


def _iter_node_problems(node: yaml.Node) -> Iterator[YamlProblem]:
    """Yield problems for invalid values and for invalid or duplicate keys."""
    if isinstance(node, yaml.SequenceNode):
        for item in node.value:
            yield from _iter_node_problems(item)
    if what := _check_value(node):
        yield YamlProblem(_first_line(node), what)
    if not isinstance(node, yaml.MappingNode):
        return
    first_lines: dict[str, int] = {}
    for key, value in node.value:
        line = _first_line(key)
        if what := _check_key(key):
            yield YamlProblem(line, what)
        elif key.value in first_lines:
            yield YamlProblem(
                line, f'duplicate key "{key.value}", first defined on line {first_lines[key.value]}'
            )
        else:
            first_lines[key.value] = line
        yield from _iter_node_problems(value)


def _check_key(key: yaml.Node) -> str:
    if key.tag == _TAG_PREFIX + "merge":
        return "merge keys (<<) are not supported; repeat the values instead"
    if not isinstance(key, yaml.ScalarNode) or key.tag != _TAG_PREFIX + "str":
        return "keys must be plain strings"
    return _check_printable(key.value)


def _check_value(node: yaml.Node) -> str:
    """Explain why YAML would misinterpret a value, or return an empty string if it is fine."""
    kind = node.tag.removeprefix(_TAG_PREFIX)
    if not isinstance(node, yaml.ScalarNode):
        return "" if kind in ("map", "seq") else f"a {kind} is not allowed here"
    if what := _check_printable(node.value):
        return what
    excerpt = (
        node.value if len(node.value) <= _MAX_CHARS_SHOWN else node.value[:_MAX_CHARS_SHOWN] + "…"
    )
    if kind not in _PLAIN_KINDS:
        return f"YAML reads {excerpt!r} as a {kind}, which is not allowed here; put it in quotes"
    if kind != "str" and node.tag != _resolve_implicit_tag(node.value):
        return f"{excerpt!r} is tagged as {kind}, but has another type; remove the tag"
    return _check_number(kind, node.value, excerpt)


def _resolve_implicit_tag(value: str) -> str:
    """Return the tag that YAML infers for an untagged scalar."""
    resolver = yaml.resolver.Resolver()
    return str(resolver.resolve(yaml.ScalarNode, value, (True, False)))  # type: ignore[no-untyped-call]  # types-PyYAML leaves it out


def _check_number(kind: str, value: str, excerpt: str) -> str:
    if (kind == "int" and not _DECIMAL_PATTERN.fullmatch(value)) or (
        kind == "float" and ":" in value
    ):
        return (
            f"YAML does not read {excerpt} as a decimal number; put it in quotes, or write it as a "
            "plain decimal"
        )
    if kind == "int" and len(value.lstrip("+-")) > MAX_INT_DIGITS:
        return f"{excerpt} does not fit in 64 bits"
    return ""


def _check_printable(text: str) -> str:
    """Return an error message if `text` has an unprintable character, or an empty string."""
    # Between letters of Persian and Indic scripts, a joiner is part of the spelling.
    for char in re.sub("(?<=[^\\x00-\\x7f])[\u200c\u200d](?=[^\\x00-\\x7f])", "", text):
        if char in "\r\n\x85\u2028\u2029":
            return "line breaks are not allowed here"
        if "\ud800" <= char <= "\udfff":
            return "found an unpaired Unicode surrogate"
        if not char.isprintable():
            return f"found an invisible character (U+{ord(char):04X})"
    return ""


def _first_line(node: yaml.Node) -> int:
    return node.start_mark.line + 1


_TAG_PREFIX = "tag:yaml.org,2002:"
_PLAIN_KINDS = ("bool", "float", "int", "null", "str")
_DECIMAL_PATTERN = re.compile(r"[-+]?(0|[1-9][0-9]*)")
_MAX_CHARS_SHOWN = 60
