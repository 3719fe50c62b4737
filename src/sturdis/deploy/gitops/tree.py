"""Renders a sturdis.yaml as a GitOps tree: Kustomize base, overlays and Argo CD Application.

Each overlay is the diff between an environment and the base, so running `kubectl kustomize` on it
produces exactly that environment's objects.
"""

import hashlib
import re
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any

import yaml
from msgspec import Struct

from sturdis.model import formats, manifests, servers
from sturdis.model import spec as specs
from sturdis.model.manifests import Manifest
from sturdis.model.render import metadata, objects, yamltext
from sturdis.model.render.narrowing import get_stricter_policy_warnings
from sturdis.model.render.objects import GitSource
from sturdis.model.servers import ServerChange, ServerChangeVerdict
from sturdis.model.spec.file import SpecFile

APPS_DIR = "apps/infrastructure"
"""Directory that contains the Kustomize trees."""

CHARTS_DIR = "charts"
"""Directory that contains the Helm charts."""

COMPOSE_FILENAME = "compose.yaml"

SHARED_DIR = f"{APPS_DIR}/storage/"
"""Directory for objects shared by all deployments, such as the StorageClass."""

GENERATED_HEADER = "Written by sturdis render from the spec; edit the spec, not this file."

KUSTOMIZATION_FILENAME = "kustomization.yaml"

CHECKSUM_FILENAME = "rendered.sha256"
"""Name of the sha256sum-format file used to detect manual edits."""

FORMAT_LINE = f"# format: {formats.FIRST_VERSION}\n"
"""First line of the checksum file: a comment that holds the tree's format version."""

SPEC_PATH_PATTERN = re.compile(r"(?m)^# spec: (.*)\n")
"""Matches the config path in a checksum file, used to detect a renamed deployment."""

NETWORK_POLICY_FILENAME = "networkpolicy.yaml"

FileTree = Mapping[str, str]
"""Maps each relative path to the file's text."""


def render_tree(file: SpecFile, source: GitSource | None) -> FileTree:
    """Render all files of the GitOps tree, sorted by path.

    Args:
        file: The config file.
        source: The Git source for Argo CD, or None to omit the Application.
    """
    name = file.base.spec.name
    deployments = (file.base, *file.environments.values())
    base = objects.deployment(file.base.spec)
    compact = metadata.is_plain(file.base.spec)
    own_files = {f"base/{path}": text for path, text in _render_base(base, compact=compact)}
    for environment, deployment in file.environments.items():
        desired = objects.deployment(deployment.spec)
        for path, text in _render_overlay(base, desired):
            own_files[f"overlays/{environment}/{path}"] = text
    files = {f"{APPS_DIR}/{name}/{path}": text for path, text in own_files.items()}
    if source is not None:
        application = objects.build_argocd_application(file.base.spec, source, deployed_path(file))
        files[f"{APPS_DIR}/{name}.yaml"] = _dump_yaml(application)
    if any(specs.storage_class(item.spec) == objects.STORAGE_CLASS_NAME for item in deployments):
        files[f"{SHARED_DIR}{objects.STORAGE_CLASS_NAME}.yaml"] = _dump_yaml(
            objects.build_storage_class()
        )
    return dict(sorted(files.items()))


def checksum_file_path(file: SpecFile) -> str:
    """Return the path of the checksum file, relative to the tree root."""
    return f"{APPS_DIR}/{file.base.spec.name}/{CHECKSUM_FILENAME}"


def format_checksums(rendered: FileTree) -> str:
    """Return the contents of the checksum file, with paths relative to the tree root.

    Shared files are left out, so that no deployment removes them.
    """
    own_files = {path: text for path, text in rendered.items() if not path.startswith(SHARED_DIR)}
    return FORMAT_LINE + "".join(
        f"{file_digest(text)}  {path}\n" for path, text in own_files.items()
    )


def parse_format_version(sums: str) -> int:
    """Parse the format version from a checksum file."""
    match = re.search(r"(?m)^# format: ([0-9]{1,18})", sums)
    return int(match[1]) if match else formats.FIRST_VERSION


def parse_spec_path(sums: str) -> str:
    """Return the config path recorded in a checksum file, or an empty string."""
    match = SPEC_PATH_PATTERN.search(sums)
    return match[1] if match else ""


def file_digest(text: str) -> str:
    """Return the SHA-256 of a file's text, which can contain surrogate-escaped bytes."""
    return hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()


def parse_checksums(text: str) -> dict[str, str]:
    """Parse a checksum file into a mapping of path to SHA-256, skipping malformed lines."""
    lines = (line.partition("  ") for line in text.splitlines())
    return {path: digest for digest, _two_blanks, path in lines if path and _is_inside_tree(path)}


def _is_inside_tree(path: str) -> bool:
    """Check that `path` is inside the tree, in case the checksum file was tampered with."""
    return path == COMPOSE_FILENAME or (
        path.startswith((f"{APPS_DIR}/", f"{CHARTS_DIR}/"))
        and ".." not in path.split("/")
        and path.isprintable()
    )


def deployed_path(file: SpecFile) -> str:
    """Return the overlay or base directory that the Argo CD Application deploys."""
    spec = file.base.spec
    environment = spec.gitops.environment
    has_overlay = environment in file.environments
    return f"{APPS_DIR}/{spec.name}/" + (f"overlays/{environment}" if has_overlay else "base")


def _render_base(base: Mapping[str, Manifest], *, compact: bool) -> Iterator[tuple[str, str]]:
    yield KUSTOMIZATION_FILENAME, _render_kustomization(resources=list(base))
    for path, manifest in base.items():
        yield path, yamltext.dump_document(manifest, GENERATED_HEADER, compact=compact)


def _render_overlay(
    base: Mapping[str, Manifest], desired: Mapping[str, Manifest]
) -> Iterator[tuple[str, str]]:
    """Yield the files of an overlay: new objects, patches, and its kustomization."""
    resources = ["../../base"]
    patches = []
    for path, manifest in desired.items():
        if path not in base:
            resources.append(path)
            yield path, _dump_yaml(manifest)
        elif operations := manifests.build_json_patch(base[path], manifest):
            patch_path = path.replace(".yaml", ".patch.yaml")
            patches.append({"path": patch_path, "target": _build_patch_target(manifest)})
            yield patch_path, _dump_yaml(operations)
    for path, manifest in base.items():
        if path not in desired:
            patches.append({"patch": yamltext.dump_document(_build_delete_patch(manifest))})
    yield KUSTOMIZATION_FILENAME, _render_kustomization(resources=resources, patches=patches)


def _render_kustomization(**lists: list[Any]) -> str:
    head = {"apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization"}
    return _dump_yaml(head | {key: value for key, value in lists.items() if value})


def _build_patch_target(manifest: Manifest) -> dict[str, str]:
    kind = manifests.get_kind(manifest)
    target = {"version": kind.version, "kind": kind.kind, "name": manifest["metadata"]["name"]}
    return ({"group": kind.group} if kind.group else {}) | target


def _build_delete_patch(manifest: Manifest) -> Manifest:
    meta = {key: manifest["metadata"][key] for key in ("name", "namespace")}
    head = {key: manifest[key] for key in ("apiVersion", "kind")}
    return head | {"metadata": meta, "$patch": "delete"}


def _dump_yaml(value: Mapping[str, Any] | list[Any]) -> str:
    return yamltext.dump_document(value, GENERATED_HEADER)


BASE_STATEFUL_SET_PATH = "base/statefulset.yaml"
PATCH_FILENAME = "statefulset.patch.yaml"
OVERLAY_PATTERN = re.compile(r"overlays/(?P<name>[^/]+)/kustomization\.yaml")

YAML_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def find_image_changes(
    root: str, found: Mapping[str, str], rendered: Mapping[str, str]
) -> Iterator[tuple[str, ServerChange]]:
    """Yield (directory, data compatibility) for each server image change.

    Args:
        root: The deployment's directory in the tree.
        found: Contents of the existing files, keyed by path.
        rendered: The newly rendered files.
    """
    stateful_set_paths = [
        path for path in rendered if path.endswith((BASE_STATEFUL_SET_PATH, PATCH_FILENAME))
    ]
    if all(found.get(path) == rendered[path] for path in stateful_set_paths):
        return  # avoid parsing YAML in the common case
    before = find_server_images(root, found)
    if not before:
        return
    after = find_server_images(root, rendered)
    for name, image in after.items():
        if name in before and before[name] != image:
            yield name, servers.evaluate_image_change(before[name], image)


def find_server_images(root: str, tree: Mapping[str, str]) -> dict[str, str]:
    """Map the base and each overlay directory to its server image.

    Files that are invalid YAML or have an unexpected structure are ignored.
    """
    index, base = _find_server_container(tree.get(f"{root}/{BASE_STATEFUL_SET_PATH}", ""))
    if base is None:
        return {}
    by_folder = {"base": base}
    for path in tree:
        if match := OVERLAY_PATTERN.fullmatch(path.removeprefix(f"{root}/")):
            patch = tree.get(f"{root}/overlays/{match['name']}/{PATCH_FILENAME}", "")
            by_folder[f"overlays/{match['name']}"] = _find_patched_image(patch, index) or base
    return by_folder


def _find_server_container(text: str) -> tuple[int, str | None]:
    """Return the index and image of the server container, or (0, None) if not found."""
    try:
        containers = _load_yaml(text)["spec"]["template"]["spec"]["containers"]
        for index, container in enumerate(containers):
            if container["name"] == "redis":
                return index, str(container["image"])
    except (KeyError, TypeError, IndexError):
        pass
    return 0, None


def _find_patched_image(text: str, index: int) -> str | None:
    path = f"/spec/template/spec/containers/{index}/image"
    try:
        values = [item["value"] for item in _load_yaml(text) or () if item.get("path") == path]
    except (KeyError, TypeError, AttributeError):
        return None
    return str(values[-1]) if values else None


def _load_yaml(text: str) -> Any:
    try:
        return yaml.load(text, Loader=YAML_LOADER)  # noqa: S506  a safe loader, in C
    except yaml.YAMLError:
        return None


def policy_paths(file: SpecFile) -> list[str]:
    """Return the paths of the files that `check_network_policies` needs."""
    root = f"{APPS_DIR}/{file.base.spec.name}"
    overlays = (f"{root}/overlays/{name}" for name in file.environments)
    overlay_paths = (
        f"{overlay}/{name}"
        for overlay in overlays
        for name in (KUSTOMIZATION_FILENAME, NETWORK_POLICY_FILENAME)
    )
    return [f"{root}/base/{NETWORK_POLICY_FILENAME}", *overlay_paths]


def check_network_policies(file: SpecFile, found: Mapping[str, str]) -> tuple[str, ...]:
    """Return warnings for NetworkPolicies that are stricter than in the existing tree."""
    root = f"{APPS_DIR}/{file.base.spec.name}"
    base = found.get(f"{root}/base/{NETWORK_POLICY_FILENAME}", "")
    existing = [(file.base.spec, base)]
    for name, deployment in file.environments.items():
        overlay = f"{root}/overlays/{name}"
        if f"{overlay}/{KUSTOMIZATION_FILENAME}" in found:
            existing.append(
                (deployment.spec, found.get(f"{overlay}/{NETWORK_POLICY_FILENAME}", base))
            )
    warnings: list[str] = []
    for spec, text in existing:
        warnings += get_stricter_policy_warnings(spec, _load_yaml(text))
    return tuple(dict.fromkeys(warnings))


class FileChangeKind(Enum):
    """The type of change made to a file."""

    NEW = "new"
    REPLACED = "replaced"
    REMOVED = "removed"


class FileChange(Struct, frozen=True):
    """A difference between an existing file and the rendered output."""

    path: str
    """Path relative to the output directory."""
    change: FileChangeKind
    old: str | None
    new: str | None
    edited: bool
    """Whether the existing file was created or edited outside of Sturdis."""


class RenderPlan(Struct, frozen=True):
    """The changes that rendering makes to the output directory."""

    folder: str
    changes: tuple[FileChange, ...]
    sums_path: str
    sums: str
    problems: tuple[str, ...] = ()
    """Reasons why the new servers could not access or read the existing data."""
    notes: tuple[str, ...] = ()
    """Notes about image upgrades that are irreversible or might fail."""
    warnings: tuple[str, ...] = ()
    """Warnings that need no confirmation, such as a missing password or a narrower policy."""

    @property
    def edited(self) -> tuple[str, ...]:
        """Paths of manually edited files that would be overwritten."""
        return tuple(change.path for change in self.changes if change.edited)


def plan_changes(
    folder: str, rendered: FileTree, sums_path: str, found: Mapping[str, str], origin: str = ""
) -> RenderPlan:
    """Compare the rendered files with the existing ones and return the changes.

    Args:
        folder: The output directory, for display.
        rendered: The rendered files.
        sums_path: Path of the checksum file.
        found: Current contents of the files in this render and the previous one.
        origin: The config path to record, relative to the output directory.
    """
    before = parse_checksums(found.get(sums_path, ""))
    sums = format_checksums(rendered)
    text = f"{sums}# spec: {origin}\n" if origin else sums
    desired = {**rendered, sums_path: text}
    changes = [
        _build_file_change(
            path,
            old=found.get(path),
            new=desired.get(path),
            recorded=before.get(path),
            sums_path=sums_path,
        )
        for path in sorted(desired.keys() | before.keys())
        if found.get(path) != desired.get(path)
    ]
    recorded = SPEC_PATH_PATTERN.sub("", found.get(sums_path, ""))
    if [change.path for change in changes] == [sums_path] and sums in {
        recorded,
        FORMAT_LINE + recorded,
    }:
        changes = []  # ignore changes that only affect comments
    problems, notes = _check_image_changes(sums_path, found, desired)
    return RenderPlan(
        folder=folder,
        changes=tuple(changes),
        sums_path=sums_path,
        sums=text,
        problems=problems,
        notes=notes,
    )


def _check_image_changes(
    sums_path: str, existing: Mapping[str, str], desired: Mapping[str, str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return (problems, notes) for any server image changes."""
    problems: list[str] = []
    notes: list[str] = []
    for name, move in find_image_changes(sums_path.rpartition("/")[0], existing, desired):
        reasons = problems if move.verdict is ServerChangeVerdict.FORBIDDEN else notes
        if move.why:
            reasons.append(f"{name}: {move.why}")
    return tuple(problems), tuple(notes)


def list_managed_paths(rendered: FileTree, sums_path: str, sums: str) -> set[str]:
    """Return the paths of all rendered files, plus the previous ones listed in `sums`."""
    return {*rendered, sums_path, *parse_checksums(sums)}


def _build_file_change(
    path: str, old: str | None, new: str | None, recorded: str | None, sums_path: str
) -> FileChange:
    if old is None:
        return FileChange(path, FileChangeKind.NEW, None, new, edited=False)
    edited = path != sums_path and file_digest(old) != recorded
    return FileChange(
        path, FileChangeKind.REPLACED if new else FileChangeKind.REMOVED, old, new, edited=edited
    )


def format_diff(plan: RenderPlan) -> Iterator[str]:
    """Yield the lines of a unified diff from the existing files to the rendered ones."""
    import difflib

    for change in plan.changes:
        if change.path != plan.sums_path:
            yield from difflib.unified_diff(
                (change.old or "").splitlines(),
                (change.new or "").splitlines(),
                f"a/{change.path}" if change.old is not None else "/dev/null",
                f"b/{change.path}" if change.new is not None else "/dev/null",
                lineterm="",
            )
