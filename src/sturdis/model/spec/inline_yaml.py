"""Formats config changes as lines that can be pasted into the config file."""

import json
import re
from typing import Any

from sturdis.model.spec import Spec, overrides

_PLAIN_SCALAR_PATTERN = re.compile(
    r"(?!(?i:y|n|yes|no|on|off|true|false|null)$)[A-Za-z][-./\w]*|\d+([KMGT]i|m)", re.ASCII
)
"""Strings that need no quotes in YAML."""


def format_value(value: Any) -> str:
    """Format a value as YAML on a single line."""
    if isinstance(value, dict):
        entries = (f"{format_value(key)}: {format_value(item)}" for key, item in value.items())
        return f"{{{', '.join(entries)}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(format_value, value))}]"
    if isinstance(value, str) and _PLAIN_SCALAR_PATTERN.fullmatch(value):
        return value
    return json.dumps(value, ensure_ascii=False)


def format_sections(spec: Spec, changes: overrides.Settings) -> list[str]:
    """Return one line for each section that changes.

    Each section includes its current values, so the line can replace the section in the file.
    """
    customized = dict(overrides.diff_settings(Spec(), spec))
    customized["storage.size"] = spec.storage.size  # its default depends on the environment
    unchanged = {key: value for key, value in customized.items() if key not in changes}
    sections = overrides.unflatten_settings({**changes, **unchanged})
    return [
        f"{name}: {format_value(sections[name])}" for name in overrides.unflatten_settings(changes)
    ]
