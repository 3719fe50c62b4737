"""Compares an existing Argo CD Application with the one that Sturdis renders."""

import re
from collections.abc import Iterator
from typing import Any, NamedTuple

from sturdis.model.manifests import LAST_APPLIED, Manifest
from sturdis.model.render import objects
from sturdis.model.spec import Spec, overrides
from sturdis.model.spec.inline_yaml import format_value

DESTRUCTIVE_SYNC_OPTIONS = ("Replace=true", "Force=true")
"""Never kept, because they make Argo CD delete an object that it cannot update."""

_GENERATED_ANNOTATIONS = (
    LAST_APPLIED,
    "argocd.argoproj.io/tracking-id",
    "argocd.argoproj.io/refresh",
)
_COMPARED_FIELDS = ("project", "source", "destination", "syncPolicy")
_COMPARED_SOURCE_FIELDS = ("repoURL", "targetRevision", "path")


class ApplicationChange(NamedTuple):
    """A setting that the rendered Application does not keep."""

    name: str
    """The key under `gitops` in the config file."""
    old: Any
    new: Any
    is_intended: bool
    """Whether the config file sets the new value, or the old value cannot work."""

    def __str__(self) -> str:
        return f"changes from {format_value(self.old)} to {format_value(self.new)}"


def find_changes(spec: Spec, old: Manifest, repo_url: str) -> Iterator[ApplicationChange]:
    """Yield the settings of `old` that would change."""
    new = _read_settings(objects.build_argocd_application(spec, objects.GitSource(repo_url), ""))
    customized = overrides.diff_settings(Spec(), spec)
    for name, value in _read_settings(old).items():
        if value is None or value == new[name]:
            continue
        # A commit or a version tag cannot contain the rendered files.
        is_pinned = name == "revision" and bool(
            re.fullmatch(r"[0-9a-f]{40}|v?\d+\.\d+\.\d+", value)
        )
        yield ApplicationChange(name, value, new[name], is_pinned or f"gitops.{name}" in customized)


def list_dropped_fields(old: Manifest) -> list[str]:
    """Return the names of the fields that the config file cannot keep."""
    spec = old["spec"]
    options = (spec.get("syncPolicy") or {}).get("syncOptions") or ()
    annotations = old["metadata"].get("annotations") or ()
    return [
        *(f"the annotation {key}" for key in annotations if key not in _GENERATED_ANNOTATIONS),
        *(name for name in spec if name not in _COMPARED_FIELDS),
        *(
            f"source.{key}"
            for key in spec.get("source") or ()
            if key not in _COMPARED_SOURCE_FIELDS
        ),
        *(option for option in options if option in DESTRUCTIVE_SYNC_OPTIONS),
    ]


def _read_settings(application: Manifest) -> dict[str, Any]:
    spec = application["spec"]
    destination = spec.get("destination") or {}
    sources = spec.get("sources") or [spec.get("source") or {}]
    git_source: Manifest = next((source for source in sources if "chart" not in source), {})
    repo_url = git_source.get("repoURL")
    return {
        "project": spec.get("project"),
        "repoURL": repo_url and re.sub(r"^(https?://)[^/]*@", r"\1", repo_url),
        "revision": str(git_source.get("targetRevision") or "HEAD") if git_source else None,
        "cluster": destination.get("name") or destination.get("server"),
        "applicationNamespace": application["metadata"].get("namespace"),
        "syncPolicy": _normalize_policy(spec.get("syncPolicy") or {}),
    }


def _normalize_policy(policy: Manifest) -> Manifest:
    ignored = (*DESTRUCTIVE_SYNC_OPTIONS, objects.SERVER_SIDE_APPLY)
    options = [option for option in policy.get("syncOptions") or () if option not in ignored]
    fields = policy | {"syncOptions": options or None}
    return {name: value for name, value in fields.items() if value is not None}
