"""Renders a spec as YAML, annotated with each key's description and origin."""

import json
import textwrap
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from sturdis.model import spec as specs
from sturdis.model.spec import Spec, environments, rules
from sturdis.model.spec.environments import ConfigTree, ValueOrigin
from sturdis.model.spec.file import SpecFile
from sturdis.model.spec.yaml_lines import KeyPath
from sturdis.text import units

COMMENT_WIDTH = 90
"""Maximum comment line length."""


def render_annotated_yaml(file: SpecFile, environment: str | None = None) -> str:
    """Render an environment's config as YAML, or the whole file if `environment` is None.

    Each key is preceded by its description, and each explicit value is followed by its origin.

    Raises:
        UsageError: `usage`: there is no such environment.
    """
    deployment = file.get_deployment(environment)
    lines = list(_render_section(deployment.spec, deployment.spec, deployment.origins, ()))
    if environment is None:
        lines += _wrap_comment(environments.DESCRIPTION, "")
        lines += _render_tree({environments.ENVIRONMENTS_KEY: file.overlays}, "")
    else:
        lines += (
            f"# Empty, because the settings above already include the environment {environment}.",
            "environments: {}",
        )
    return "\n".join(lines)


def _render_section(
    spec: Spec, section: msgspec.Struct, origins: Mapping[KeyPath, ValueOrigin], path: KeyPath
) -> Iterator[str]:
    indent = "  " * len(path)
    for field in msgspec.structs.fields(section):
        value = getattr(section, field.name)
        key_path = (*path, field.encode_name)
        yield from _wrap_comment(field.type.__metadata__[-1].description, indent)
        if isinstance(value, msgspec.Struct):
            yield f"{indent}{field.encode_name}:"
            yield from _render_section(spec, value, origins, key_path)
        elif key_path == rules.DASHBOARD_PATH and value and spec.profile == "plain":
            yield f"{indent}# {field.encode_name}: requires profile: full"
        else:
            remark = _format_inline_comment(spec, key_path, value, origins)
            yield f"{indent}{field.encode_name}: {_format_value(value)}{remark}"


def _format_inline_comment(
    spec: Spec, path: KeyPath, value: object, origins: Mapping[KeyPath, ValueOrigin]
) -> str:
    remarks = []
    if value is None and path in _DERIVED_VALUE_FORMATTERS:
        remarks.append(_DERIVED_VALUE_FORMATTERS[path](spec))
    if path in origins:
        remarks.append(str(origins[path]))
    return f"  # {'; '.join(remarks)}" if remarks else ""


def _render_tree(tree: ConfigTree, indent: str) -> Iterator[str]:
    for key, value in tree.items():
        if isinstance(value, Mapping) and value:
            yield f"{indent}{_format_value(key) if _needs_quotes(key) else key}:"
            yield from _render_tree(value, indent + "  ")
        else:
            yield (
                f"{indent}{_format_value(key) if _needs_quotes(key) else key}: "
                f"{_format_value(value)}"
            )


def _needs_quotes(key: str) -> bool:
    """Return whether a key such as `on` or `1e3` must be quoted to parse as a string."""
    keywords = ("y", "n", "yes", "no", "on", "off", "true", "false", "null")
    return not key.isalpha() or key.lower() in keywords


def _format_value(value: Any) -> str:
    return json.dumps(msgspec.to_builtins(value), ensure_ascii=False)


def _wrap_comment(text: str, indent: str) -> list[str]:
    return [f"{indent}# {line}" for line in textwrap.wrap(text, COMMENT_WIDTH - len(indent))]


_DERIVED_VALUE_FORMATTERS: Mapping[KeyPath, Callable[[Spec], str]] = {
    ("memory", "maxmemory"): lambda spec: (
        f"which is {units.format_quantity(specs.maxmemory(spec))}"
    ),
    ("engine", "image"): lambda spec: f"which is {specs.engine_image(spec)}",
}
"""Formatters for the effective values of settings with derived defaults."""
