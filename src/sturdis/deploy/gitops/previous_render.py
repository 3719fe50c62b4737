"""Read the Kustomize tree or Helm chart written by a previous `render`.

A file that cannot be parsed is treated as missing here; the plan reports it as edited.
"""

from collections.abc import Mapping
from typing import Any

import yaml

from sturdis.deploy.gitops import chart, tree
from sturdis.model.manifests import STATEFUL_SET, Manifest

PARSE_ERRORS = (yaml.YAMLError, LookupError, TypeError, ValueError, AttributeError)


def load_stateful_set(name: str, environment: str, found: Mapping[str, str]) -> Manifest | None:
    """Load an environment's previously rendered StatefulSet, or None if it is unreadable."""
    root = f"{tree.APPS_DIR}/{name}"
    overlay = f"{root}/overlays/{environment}"
    if (
        environment != chart.BASE_ENVIRONMENT
        and f"{overlay}/{tree.KUSTOMIZATION_FILENAME}" not in found
    ):
        return load_chart_objects(name, environment, found).get(STATEFUL_SET.kind)
    try:
        manifest: Manifest = _load_yaml(found[f"{root}/{tree.BASE_STATEFUL_SET_PATH}"])
        for operation in _load_yaml(found.get(f"{overlay}/{tree.PATCH_FILENAME}", "[]")):
            _apply_patch(manifest, operation)
    except PARSE_ERRORS:
        return load_chart_objects(name, environment, found).get(STATEFUL_SET.kind)
    return manifest


def load_chart_objects(
    name: str, environment: str, found: Mapping[str, str]
) -> dict[str, Manifest]:
    """Return the first object of each kind in a chart environment."""
    text = found.get(f"{tree.CHARTS_DIR}/{name}/environments/{environment}.yaml", "")
    try:
        return {
            manifest["kind"]: manifest
            for manifest in reversed([*yaml.load_all(text, Loader=tree.YAML_LOADER)])
        }
    except PARSE_ERRORS:
        return {}


def get_selected_environment(name: str, files: Mapping[str, str]) -> str | None:
    """Return the environment selected in values.yaml or the Application, if any."""
    try:
        if text := files.get(f"{tree.CHARTS_DIR}/{name}/values.yaml"):
            return str(_load_yaml(text)["environment"])
        path = _load_yaml(files[f"{tree.APPS_DIR}/{name}.yaml"])["spec"]["source"]["path"]
        return str(path.rpartition("/")[2])
    except PARSE_ERRORS:
        return None


def find_environment_switch(
    name: str, found: Mapping[str, str], rendered: Mapping[str, str]
) -> tuple[str, str] | None:
    """Return the environments that the old and the new files deploy, if they differ."""
    old, new = (get_selected_environment(name, files) for files in (found, rendered))
    return (old, new) if old and new and old != new else None


def _load_yaml(text: str) -> Any:
    return yaml.load(text, Loader=tree.YAML_LOADER)  # noqa: S506  a safe loader, in C


def _apply_patch(manifest: Manifest, operation: Manifest) -> None:
    """Apply a JSON patch operation in place. Only supports those used by our overlays."""
    *parents, last = (
        part.replace("~1", "/").replace("~0", "~") for part in operation["path"].split("/")[1:]
    )
    parent: Any = manifest
    for part in parents:
        parent = parent[int(part) if isinstance(parent, list) else part]
    key = int(last) if isinstance(parent, list) else last
    if operation["op"] == "remove":
        del parent[key]
    else:
        parent[key] = operation["value"]
