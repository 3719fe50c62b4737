"""Unused rendering functions, kept for backward compatibility."""

import re
from pathlib import Path

from sturdis.model.manifests import Manifest
from sturdis.model.render import objects
from sturdis.model.render.sentinel_conf import make_directive
from sturdis.model.spec.load import load_spec_file


def rendered_objects(
    spec_file: Path | None = None, environment: str | None = None
) -> tuple[Manifest, ...]:
    """Return the manifests for `environment`, or for the base deployment if it is None.

    Raises:
        SpecError: The config is unreadable or invalid.
        UsageError: `usage` if the environment does not exist.
    """
    spec = load_spec_file(spec_file).get_deployment(environment).spec
    return tuple(objects.deployment(spec).values())


def replace_dir_directive(text: str, folder: str) -> str:
    """Set `dir` to `folder` in a sentinel.conf that may have been moved or copied."""
    if f'dir "{folder}"' in text.splitlines():  # as the sentinel rewrites it
        return text
    line = make_directive("dir", folder, "", "").line
    return re.sub(r"(?m)^dir .*$", lambda _old: line, text)
