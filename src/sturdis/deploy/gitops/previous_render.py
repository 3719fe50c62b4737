"""Read the Kustomize tree or Helm chart written by a previous `render`.

A file that cannot be parsed is treated as missing here; the plan reports it as edited.
"""

from collections.abc import Mapping
from typing import Any

import yaml

from sturdis.deploy.gitops import chart, tree
from sturdis.model.manifests import STATEFUL_SET, Manifest

UNREADABLE = (yaml.YAMLError, LookupError, TypeError, ValueError, AttributeError)


def stateful_set(name: str, environment: str, found: Mapping[str, str]) -> Manifest | None:
    """Return an environment's StatefulSet from the existing files; None if it cannot be read."""
    root = f"{tree.APPS}/{name}"
    overlay = f"{root}/overlays/{environment}"
    if environment != chart.BASE and f"{overlay}/{tree.KUSTOMIZATION}" not in found:
        return of_chart(name, environment, found).get(STATEFUL_SET.kind)
    try:
        manifest: Manifest = _load(found[f"{root}/{tree.BASE}"])
        for operation in _load(found.get(f"{overlay}/{tree.PATCH}", "[]")):
            _patch(manifest, operation)
    except UNREADABLE:
        return of_chart(name, environment, found).get(STATEFUL_SET.kind)
    return manifest


def of_chart(name: str, environment: str, found: Mapping[str, str]) -> dict[str, Manifest]:
    """Return the first object of each kind in an environment of the chart."""
    text = found.get(f"{tree.CHARTS}/{name}/environments/{environment}.yaml", "")
    try:
        return {
            manifest["kind"]: manifest
            for manifest in reversed([*yaml.load_all(text, Loader=tree.LOADER)])
        }
    except UNREADABLE:
        return {}


def selected_environment(name: str, files: Mapping[str, str]) -> str | None:
    """Return the environment that the chart's values or the Application select, if any."""
    try:
        if text := files.get(f"{tree.CHARTS}/{name}/values.yaml"):
            return str(_load(text)["environment"])
        path = _load(files[f"{tree.APPS}/{name}.yaml"])["spec"]["source"]["path"]
        return str(path.rpartition("/")[2])
    except UNREADABLE:
        return None


def _load(text: str) -> Any:
    return yaml.load(text, Loader=tree.LOADER)  # noqa: S506  a safe loader, in C


def _patch(manifest: Manifest, operation: Manifest) -> None:
    """Apply one JSON patch operation in place; supports only those that our overlays use."""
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
