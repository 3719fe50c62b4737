"""Handling of the `format` key, shared by all user-written YAML files."""

import re

import yaml

from sturdis.model import formats
from sturdis.model.spec import yaml_lines
from sturdis.model.spec.yaml_lines import ParsedYaml, YamlProblem

FORMAT_KEY = "format"
"""The optional top-level key with the file's format version."""

_VERSION_PATTERN = "[1-9][0-9]{0,8}"
_VERSION_LINE_PATTERN = re.compile(
    rf"^\ufeff?{FORMAT_KEY}: +({_VERSION_PATTERN})\s*(?:#.*)?$", re.MULTILINE
)


def read(text: str, kind: str, *, source: str) -> tuple[ParsedYaml, list[YamlProblem]]:
    """Parse a YAML document, strip its `format` key, and return it with any problems found.

    Args:
        text: The file contents.
        kind: The file type shown in messages, such as `spec`.
        source: The file name shown in messages.

    Raises:
        FormatError: The file uses a newer format (`format.newer`). This takes
            precedence over any other problems.
    """
    parsed, problems = yaml_lines.read(text, kind)
    version = _read_format_version(parsed, text)
    formats.require_known(f"the {kind} {source}", version or formats.FIRST_VERSION)
    if problems or not isinstance(parsed.plain, dict) or FORMAT_KEY not in parsed.plain:
        return parsed, problems
    if version is None:
        what = (
            f"{FORMAT_KEY}: must be the version of the file format; "
            f"set it to {formats.FIRST_VERSION}, or remove "
            "it"
        )
        return parsed, [YamlProblem(parsed.get_line_number((FORMAT_KEY,)), what)]
    return ParsedYaml(
        {key: value for key, value in parsed.plain.items() if key != FORMAT_KEY}, parsed.node
    ), []


def _read_format_version(parsed: ParsedYaml, text: str) -> int | None:
    """Return the file's declared format version, or None if it is missing or invalid."""
    if not isinstance(parsed.node, yaml.MappingNode):  # a newer format may allow more YAML features
        line = _VERSION_LINE_PATTERN.search(text)
        return int(line[1]) if line else None
    raw_version = next(
        (str(value.value) for key, value in parsed.node.value if key.value == FORMAT_KEY), ""
    )
    return int(raw_version) if re.fullmatch(_VERSION_PATTERN, raw_version) else None
