"""Read the Kustomize tree or Helm chart written by a previous `render`.

A file that cannot be parsed is treated as missing here; the plan reports it as edited.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import yaml

from sturdis.deploy.gitops import chart, tree
from sturdis.errors import SpecError
from sturdis.model.manifests import STATEFUL_SET, Manifest
from sturdis.model.render import hand_over, objects
from sturdis.model.render.passwords import Destination
from sturdis.model.spec import Spec, overrides
from sturdis.model.spec.file import SpecFile

PARSE_ERRORS = (yaml.YAMLError, LookupError, TypeError, ValueError, AttributeError)

EXAMPLE_ORIGIN = "https://git.example/run-make-render.git"
"""The repository in the Application of apps/infrastructure, until `make render` has run."""

_ENVIRONMENT_FILE_PATTERN = re.compile(
    r"/overlays/([^/]+)/kustomization\.yaml$|/environments/([^/]+)\.yaml$"
)


class Succession(NamedTuple):
    """A previously rendered environment, and the environment that will take over its data."""

    old: str
    new: str
    spec: Spec

    @property
    def label(self) -> str:
        """The prefix for messages about this change."""
        return self.new if self.old == self.new else f"{self.old} to {self.new}"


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
    try:
        # Format 1 has each environment's objects, and later formats have its config.
        if text := found.get(f"{tree.CHARTS_DIR}/{name}/environments/{environment}.yaml"):
            manifests = [*yaml.load_all(text, Loader=tree.YAML_LOADER)]
        else:
            config = _load_chart_environments(name, found)[environment]["config"]
            manifests = [*objects.deployment(overrides.apply_overrides(Spec(), config)).values()]
        return {manifest["kind"]: manifest for manifest in reversed(manifests)}
    except (*PARSE_ERRORS, SpecError):
        return {}


def _load_chart_environments(name: str, files: Mapping[str, str]) -> Any:
    text = files[f"{tree.CHARTS_DIR}/{name}/{chart.ENVIRONMENTS_FILENAME}"]
    return _load_yaml(text)["environments"]


def list_environments(name: str, files: Mapping[str, str]) -> set[str]:
    """Return the names of a tree's or a chart's environments."""
    matches = filter(None, map(_ENVIRONMENT_FILE_PATTERN.search, files))
    names = {match[1] or match[2] for match in matches}
    with suppress(*PARSE_ERRORS):
        names.update(map(str, _load_chart_environments(name, files)))
    return names


def has_pinned_names(name: str, files: Mapping[str, str]) -> bool:
    """Return whether a chart gives every release the config's name and namespace.

    Format 1 always did. Argo CD lets no template look at the cluster, so later renders keep that.
    """
    root = f"{tree.CHARTS_DIR}/{name}"
    with suppress(*PARSE_ERRORS):
        if _load_yaml(files[f"{root}/values.yaml"])["fullnameOverride"]:
            return True
    return any(path.startswith(f"{root}/environments/") for path in files)


def list_named_secrets(name: str, files: Mapping[str, str]) -> set[str]:
    """Return the Secrets that a chart uses whatever the release's name is."""
    with suppress(*PARSE_ERRORS):
        environments = _load_chart_environments(name, files).values()
        return {entry["defaults"]["access.passwordSecret"] for entry in environments} - {None}
    return set()


def get_selected_environment(name: str, files: Mapping[str, str]) -> str | None:
    """Return the environment selected in values.yaml or the Application, if any."""
    try:
        if text := files.get(f"{tree.CHARTS_DIR}/{name}/values.yaml"):
            return str(_load_yaml(text)["environment"])
        path = _load_yaml(files[f"{tree.APPS_DIR}/{name}.yaml"])["spec"]["source"]["path"]
        return str(path.rpartition("/")[2])
    except PARSE_ERRORS:
        return None


def get_revision(text: str) -> str | None:
    """Return the revision that a rendered Application tracks, unless it only has a placeholder."""
    with suppress(*PARSE_ERRORS):
        source = _load_yaml(text)["spec"]["source"]
        if text.startswith(f"# {tree.GENERATED_HEADER}") and source["repoURL"] != EXAMPLE_ORIGIN:
            return str(source["targetRevision"])
    return None


def _find_environment_switch(
    name: str, found: Mapping[str, str], rendered: Mapping[str, str]
) -> tuple[str, str] | None:
    """Return the environments that the old and the new files deploy, if they differ."""
    old, new = (get_selected_environment(name, files) for files in (found, rendered))
    return (old, new) if old and new and old != new else None


def iter_successions(
    file: SpecFile, found: Mapping[str, str], rendered: Mapping[str, str]
) -> Iterator[Succession]:
    """Yield each environment as its own successor, and then any change of the deployed one."""
    specs = chart.get_environment_specs(file)
    for environment, spec in specs.items():
        yield Succession(environment, environment, spec)
    if switch := _find_environment_switch(file.base.spec.name, found, rendered):
        old, new = switch
        yield Succession(old, new, specs[new])


def find_secret(name: str, environment: str, found: Mapping[str, str]) -> str | Destination:
    """Return the password Secret in the previous render of an environment.

    A new environment continues the one that is deployed, or else the base.
    """
    selected = get_selected_environment(name, found)
    for candidate in (environment, selected, chart.BASE_ENVIRONMENT):
        with suppress(*PARSE_ERRORS):
            if candidate and (stateful_set := load_stateful_set(name, candidate, found)):
                return hand_over.get_password_secret(stateful_set) or Destination.OPEN
    return Destination.UNREADABLE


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
