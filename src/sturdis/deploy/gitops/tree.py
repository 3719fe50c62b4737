"""Renders a sturdis.yaml as a GitOps tree: Kustomize base, overlays and Argo CD Application.

Each overlay is computed as the difference between the objects of its environment and those of
the base, so `kubectl kustomize` of it gives exactly the environment's objects.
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
from sturdis.model.render.narrowing import narrowing_warnings
from sturdis.model.render.objects import Source
from sturdis.model.servers import MoveVerdict, ServerMove
from sturdis.model.spec.file import SpecFile

APPS = "apps/infrastructure"
"""Directory that contains the Kustomize trees."""

CHARTS = "charts"
"""Directory that contains the Helm charts."""

COMPOSE = "compose.yaml"

SHARED = f"{APPS}/storage/"
"""Folder for objects that all deployments share, such as the StorageClass."""

NOTE = "Written by sturdis render from the spec; edit the spec, not this file."

KUSTOMIZATION = "kustomization.yaml"

SUMS = "rendered.sha256"
"""Name of the sha256sum-format file used to detect manual edits."""

FORMAT_LINE = f"# format: {formats.FIRST}\n"
"""First line of the checksum file: a comment that holds the tree's format version."""

ORIGIN = re.compile(r"(?m)^# spec: (.*)\n")
"""Matches the config path in a checksum file, used to detect a renamed deployment."""

POLICY = "networkpolicy.yaml"

Tree = Mapping[str, str]
"""Maps each relative path to the file's text."""


def tree(file: SpecFile, source: Source | None) -> Tree:
    """Render all files of the GitOps tree, sorted by path.

    Args:
        file: The spec.
        source: Where Argo CD finds the tree; None: there is no Application.
    """
    name = file.base.spec.name
    deployments = (file.base, *file.environments.values())
    base = objects.deployment(file.base.spec)
    compact = metadata.is_plain(file.base.spec)
    own_files = {f"base/{path}": text for path, text in _base(base, compact=compact)}
    for environment, deployment in file.environments.items():
        desired = objects.deployment(deployment.spec)
        for path, text in _overlay(base, desired):
            own_files[f"overlays/{environment}/{path}"] = text
    files = {f"{APPS}/{name}/{path}": text for path, text in own_files.items()}
    if source is not None:
        application = objects.application(file.base.spec, source, deployed_path(file))
        files[f"{APPS}/{name}.yaml"] = _write(application)
    if any(specs.storage_class(item.spec) == objects.NAME for item in deployments):
        files[f"{SHARED}{objects.NAME}.yaml"] = _write(objects.storage_class())
    return dict(sorted(files.items()))


def sums_path(file: SpecFile) -> str:
    """Return the path of the checksum file, relative to the tree root."""
    return f"{APPS}/{file.base.spec.name}/{SUMS}"


def sums_text(rendered: Tree) -> str:
    """Return the contents of the checksum file, with paths relative to the tree root.

    Shared files are left out, so that no deployment removes them.
    """
    own_files = {path: text for path, text in rendered.items() if not path.startswith(SHARED)}
    return FORMAT_LINE + "".join(
        f"{file_digest(text)}  {path}\n" for path, text in own_files.items()
    )


def format_version(sums: str) -> int:
    """Return the format version of a tree, from the text of its checksum file."""
    match = re.search(r"(?m)^# format: ([0-9]{1,18})", sums)
    return int(match[1]) if match else formats.FIRST


def origin_of(sums: str) -> str:
    """Return the config path recorded in a checksum file, or an empty string."""
    match = ORIGIN.search(sums)
    return match[1] if match else ""


def file_digest(text: str) -> str:
    """Return the SHA-256 of a file's text, with surrogates for bytes that are not UTF-8."""
    return hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()


def read_sums(text: str) -> dict[str, str]:
    """Parse a checksum file into a mapping of path to SHA-256, skipping malformed lines."""
    lines = (line.partition("  ") for line in text.splitlines())
    return {path: digest for digest, _two_blanks, path in lines if path and _stays_below(path)}


def _stays_below(path: str) -> bool:
    """Return whether `path` is inside the tree: the file may have been tampered with."""
    return path == COMPOSE or (
        path.startswith((f"{APPS}/", f"{CHARTS}/"))
        and ".." not in path.split("/")
        and path.isprintable()
    )


def deployed_path(file: SpecFile) -> str:
    """Return the overlay or base directory that the Argo CD Application deploys."""
    spec = file.base.spec
    environment = spec.gitops.environment
    has_overlay = environment in file.environments
    return f"{APPS}/{spec.name}/" + (f"overlays/{environment}" if has_overlay else "base")


def _base(base: Mapping[str, Manifest], *, compact: bool) -> Iterator[tuple[str, str]]:
    yield KUSTOMIZATION, _kustomization(resources=list(base))
    for path, manifest in base.items():
        yield path, yamltext.document(manifest, NOTE, compact=compact)


def _overlay(
    base: Mapping[str, Manifest], desired: Mapping[str, Manifest]
) -> Iterator[tuple[str, str]]:
    """Yield the files of an overlay: new objects, patches, and its kustomization."""
    resources, patches = ["../../base"], []
    for path, manifest in desired.items():
        if path not in base:
            resources.append(path)
            yield path, _write(manifest)
        elif operations := manifests.patch(base[path], manifest):
            patch_path = path.replace(".yaml", ".patch.yaml")
            patches.append({"path": patch_path, "target": _target(manifest)})
            yield patch_path, _write(operations)
    for path, manifest in base.items():
        if path not in desired:
            patches.append({"patch": yamltext.document(_deletion(manifest))})
    yield KUSTOMIZATION, _kustomization(resources=resources, patches=patches)


def _kustomization(**lists: list[Any]) -> str:
    head = {"apiVersion": "kustomize.config.k8s.io/v1beta1", "kind": "Kustomization"}
    return _write(head | {key: value for key, value in lists.items() if value})


def _target(manifest: Manifest) -> dict[str, str]:
    kind = manifests.kind_of(manifest)
    target = {"version": kind.version, "kind": kind.kind, "name": manifest["metadata"]["name"]}
    return ({"group": kind.group} if kind.group else {}) | target


def _deletion(manifest: Manifest) -> Manifest:
    meta = {key: manifest["metadata"][key] for key in ("name", "namespace")}
    head = {key: manifest[key] for key in ("apiVersion", "kind")}
    return head | {"metadata": meta, "$patch": "delete"}


def _write(value: Mapping[str, Any] | list[Any]) -> str:
    return yamltext.document(value, NOTE)


BASE = "base/statefulset.yaml"
PATCH = "statefulset.patch.yaml"
OVERLAY = re.compile(r"overlays/(?P<name>[^/]+)/kustomization\.yaml")

LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


def server_moves(
    root: str, found: Mapping[str, str], rendered: Mapping[str, str]
) -> Iterator[tuple[str, ServerMove]]:
    """Yield each folder whose server image changes, and whether the new one can read the data.

    Args:
        root: Folder of the deployment in the tree.
        found: The existing files: path to text.
        rendered: The new files.
    """
    stateful_set_paths = [path for path in rendered if path.endswith((BASE, PATCH))]
    if all(found.get(path) == rendered[path] for path in stateful_set_paths):
        return  # avoid parsing YAML in the common case
    before = images(root, found)
    if not before:
        return
    after = images(root, rendered)
    for name, image in after.items():
        if name in before and before[name] != image:
            yield name, servers.judge(before[name], image)


def images(root: str, tree: Mapping[str, str]) -> dict[str, str]:
    """Map the base and each overlay directory to its server image.

    Files that are invalid YAML or have an unexpected structure are ignored.
    """
    index, base = _server_container(tree.get(f"{root}/{BASE}", ""))
    if base is None:
        return {}
    by_folder = {"base": base}
    for path in tree:
        if match := OVERLAY.fullmatch(path.removeprefix(f"{root}/")):
            patch = tree.get(f"{root}/overlays/{match['name']}/{PATCH}", "")
            by_folder[f"overlays/{match['name']}"] = _patched_image(patch, index) or base
    return by_folder


def _server_container(text: str) -> tuple[int, str | None]:
    """Return the index and image of the server container, or (0, None) if not found."""
    try:
        containers = _read(text)["spec"]["template"]["spec"]["containers"]
        for index, container in enumerate(containers):
            if container["name"] == "redis":
                return index, str(container["image"])
    except (KeyError, TypeError, IndexError):
        pass
    return 0, None


def _patched_image(text: str, index: int) -> str | None:
    path = f"/spec/template/spec/containers/{index}/image"
    try:
        values = [item["value"] for item in _read(text) or () if item.get("path") == path]
    except (KeyError, TypeError, AttributeError):
        return None
    return str(values[-1]) if values else None


def _read(text: str) -> Any:
    try:
        return yaml.load(text, Loader=LOADER)  # noqa: S506  a safe loader, in C
    except yaml.YAMLError:
        return None


def policy_paths(file: SpecFile) -> list[str]:
    """Return the paths of the files that `narrowed_policies` needs."""
    root = f"{APPS}/{file.base.spec.name}"
    overlays = (f"{root}/overlays/{name}" for name in file.environments)
    overlay_paths = (
        f"{overlay}/{name}" for overlay in overlays for name in (KUSTOMIZATION, POLICY)
    )
    return [f"{root}/base/{POLICY}", *overlay_paths]


def narrowed_policies(file: SpecFile, found: Mapping[str, str]) -> tuple[str, ...]:
    """Return warnings for NetworkPolicies that are stricter than in the existing tree."""
    root = f"{APPS}/{file.base.spec.name}"
    base = found.get(f"{root}/base/{POLICY}", "")
    existing = [(file.base.spec, base)]
    for name, deployment in file.environments.items():
        overlay = f"{root}/overlays/{name}"
        if f"{overlay}/{KUSTOMIZATION}" in found:
            existing.append((deployment.spec, found.get(f"{overlay}/{POLICY}", base)))
    warnings: list[str] = []
    for spec, text in existing:
        warnings += narrowing_warnings(spec, _read(text))
    return tuple(dict.fromkeys(warnings))


class FileChangeKind(Enum):
    """What happens to a file."""

    NEW = "new"
    REPLACED = "replaced"
    REMOVED = "removed"


class FileChange(Struct, frozen=True):
    """A file that differs from the rendered one."""

    path: str
    """Relative to the output folder."""
    change: FileChangeKind
    old: str | None
    new: str | None
    edited: bool
    """Whether the existing file was written or edited by someone else."""


class RenderPlan(Struct, frozen=True):
    """The changes that rendering makes to a folder."""

    folder: str
    changes: tuple[FileChange, ...]
    sums_path: str
    sums: str
    problems: tuple[str, ...] = ()
    """Reasons why the new servers could not access or read the existing data."""
    notes: tuple[str, ...] = ()
    """Notes on image upgrades that cannot be reverted, or may fail."""
    warnings: tuple[str, ...] = ()
    """Warnings that need no confirmation, such as a missing password or a narrower policy."""

    @property
    def edited(self) -> tuple[str, ...]:
        """The edited files, which would be overwritten."""
        return tuple(change.path for change in self.changes if change.edited)


def plan(
    folder: str, rendered: Tree, sums_path: str, found: Mapping[str, str], origin: str = ""
) -> RenderPlan:
    """Compare the rendered files with the existing ones and return the changes.

    Args:
        folder: The folder, for display.
        rendered: The rendered files.
        sums_path: The path of the checksum file.
        found: The text of each existing file, of those rendered now and before.
        origin: The path of the spec from the folder, to be recorded.
    """
    before = read_sums(found.get(sums_path, ""))
    sums = sums_text(rendered)
    text = f"{sums}# spec: {origin}\n" if origin else sums
    desired = {**rendered, sums_path: text}
    changes = [
        _change(
            path,
            old=found.get(path),
            new=desired.get(path),
            recorded=before.get(path),
            sums_path=sums_path,
        )
        for path in sorted(desired.keys() | before.keys())
        if found.get(path) != desired.get(path)
    ]
    recorded = ORIGIN.sub("", found.get(sums_path, ""))
    if [change.path for change in changes] == [sums_path] and sums in {
        recorded,
        FORMAT_LINE + recorded,
    }:
        changes = []  # ignore changes that only affect comments
    problems, notes = _moves(sums_path, found, desired)
    return RenderPlan(
        folder=folder,
        changes=tuple(changes),
        sums_path=sums_path,
        sums=text,
        problems=problems,
        notes=notes,
    )


def _moves(
    sums_path: str, existing: Mapping[str, str], desired: Mapping[str, str]
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the problems and the notes that changed server images cause."""
    problems: list[str] = []
    notes: list[str] = []
    for name, move in server_moves(sums_path.rpartition("/")[0], existing, desired):
        reasons = problems if move.verdict is MoveVerdict.FORBIDDEN else notes
        if move.why:
            reasons.append(f"{name}: {move.why}")
    return tuple(problems), tuple(notes)


def paths(rendered: Tree, sums_path: str, sums: str) -> set[str]:
    """Return the paths of all rendered files, plus the previous ones listed in `sums`."""
    return {*rendered, sums_path, *read_sums(sums)}


def _change(
    path: str, old: str | None, new: str | None, recorded: str | None, sums_path: str
) -> FileChange:
    if old is None:
        return FileChange(path, FileChangeKind.NEW, None, new, edited=False)
    edited = path != sums_path and file_digest(old) != recorded
    return FileChange(
        path, FileChangeKind.REPLACED if new else FileChangeKind.REMOVED, old, new, edited=edited
    )


def difference(plan: RenderPlan) -> Iterator[str]:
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
