"""Detect handwritten manifests in the output directory on the first render."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Any

import yaml
from yaml.constructor import SafeConstructor

from sturdis.access.kubernetes import pruning
from sturdis.deploy.gitops import previous_render, tree
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest, get_ref
from sturdis.model.render import application_changes, hand_over, objects
from sturdis.model.render.metadata import FIELD_MANAGER, MANAGED_BY_LABEL
from sturdis.model.spec import Spec, inline_yaml

DEPLOYMENT_KINDS = ("Application", "StatefulSet", "Deployment")
"""Kinds that indicate an existing deployment. An Application may point elsewhere."""

NEVER_PRUNED_KINDS = ("Application", "Namespace", "Kustomization")


def find_location(spec: Spec, texts: Iterable[str], elsewhere: Mapping[str, str]) -> str:
    """Return the path of a handwritten deployment, or "". See `find_problems` for the arguments."""
    deployments = [item for item in _parse_objects(texts) if item["kind"] in DEPLOYMENT_KINDS]
    if deployments:
        return "" if any(map(_is_rendered, deployments)) else f"{tree.APPS_DIR}/{spec.name}"
    return next(_find_other_locations(spec, elsewhere), "")


def find_problems(
    spec: Spec, texts: Sequence[str], commands: Commands, elsewhere: Mapping[str, str] | None = None
) -> Iterator[str]:
    """Yield a problem with migration steps if syncing the new tree would disconnect clients.

    Args:
        spec: The deployment selected by the Application.
        texts: Existing YAML from the deployment's directory and its Application file.
        commands: Builds suggested commands for the deployment.
        elsewhere: Other YAML files in the repository, by path.
    """
    existing = list(_parse_objects(texts))
    location = find_location(spec, texts, elsewhere or {})
    if not location:
        return
    rendered_refs = {str(get_ref(manifest)) for manifest in objects.deployment(spec).values()}
    names = {
        f"{item['kind'].lower()}/{item['metadata']['name']}"
        for item in existing
        if item["kind"] not in NEVER_PRUNED_KINDS
    }
    steps = []
    # With a prefix or a suffix, only `--prepare` knows the names in the cluster.
    is_renamed = len(_list_base_names(spec.name, [*_parse_documents(texts)])) > 1
    if not is_renamed and (pruned := sorted(names - rendered_refs)):
        steps.append(
            "keep the sync from deleting these objects, including any PVC and its data:\n"
            f"  {pruning.build_protect_command(pruned, commands)}"
        )
    steps.append(
        "do not continue until this confirms that the sync deletes no data, and that the new "
        f"server will find the jobs:\n  {commands.sturdis('apply', '--prepare')}"
    )
    apply_hint = (
        f", then apply the Application:\n  kubectl apply -f {tree.APPS_DIR}/{spec.name}.yaml"
    )
    steps.append(
        f"render with --yes, commit and push{apply_hint if spec.gitops.application else ''}"
    )
    steps += hand_over.takeover_steps(spec, commands)
    yield (
        f"{location} contains a deployment that Sturdis did not render. Kubernetes "
        "cannot change its StatefulSet's selector, so a sync alone would disconnect its clients\n"
        "follow these steps, which restart the server once and keep its jobs:\n"
        + hand_over.format_numbered_steps(steps)
    )


def check_application(spec: Spec, texts: Iterable[str], repo_url: str) -> Iterator[str]:
    """Yield a problem if the rendered Application lacks settings of a handwritten one."""
    application = next(_iter_namesakes({spec.name}, texts, "Application"), None)
    if not application:
        return
    changes = []
    with suppress(*previous_render.PARSE_ERRORS):
        all_changes = application_changes.find_changes(spec, application, repo_url)
        changes = [change for change in all_changes if not change.is_intended]
        if dropped := application_changes.list_dropped_fields(application):
            yield (
                f"the rendered Application {spec.name} does not have {', '.join(dropped)}\n"
                "to keep your own Application, set gitops.application: false"
            )
    if changes:
        kept = {f"gitops.{change.name}": change.old for change in changes}
        (line,) = inline_yaml.format_sections(spec, kept)
        yield (
            f"the rendered Application {spec.name} does not keep the settings of yours: "
            + "; ".join(f"{change.name} {change}" for change in changes)
            + f"\nto keep them, put this line in sturdis.yaml, in place of `gitops`:\n  {line}"
        )


def _find_other_locations(spec: Spec, files: Mapping[str, str]) -> Iterator[str]:
    """Yield the files that deploy a handwritten StatefulSet with this name and namespace."""
    namespaces: list[str | None] = [spec.namespace]
    if any(_assigns_namespace(item, spec) for item in _parse_documents(files.values())):
        namespaces.append(None)
    names = _list_base_names(spec.name, [*_parse_documents(files.values())])
    for path, text in files.items():
        for item in _iter_namesakes(names, [text], "StatefulSet"):
            namespace = item["metadata"].get("namespace") or _find_kustomized_namespace(path, files)
            if namespace in namespaces:
                yield path


def _list_base_names(name: str, documents: Sequence[object]) -> set[str]:
    """Return the names that the kustomizations' prefixes and suffixes can turn into this one."""
    shorter = set()
    for document in documents:
        if isinstance(document, dict):
            prefix, suffix = (str(document.get(key) or "") for key in ("namePrefix", "nameSuffix"))
            if name.startswith(prefix) and name.endswith(suffix):
                shorter.add(name.removeprefix(prefix).removesuffix(suffix))
    return {name}.union(*(_list_base_names(base, documents) for base in shorter - {name}))


def _find_kustomized_namespace(path: str, files: Mapping[str, str]) -> str | None:
    """Return the namespace that a kustomization in a file's own directory sets, if any."""
    names = ("kustomization.yaml", "kustomization.yml")
    texts = (files.get(str(PurePosixPath(path).with_name(name)), "") for name in names)
    for document in _parse_documents(texts):
        match document:
            case {"namespace": str(namespace)}:
                return namespace
    return None


def _assigns_namespace(document: object, spec: Spec) -> bool:
    """Return whether Argo CD, Flux or Kustomize puts objects into the deployment's namespace."""
    match document:
        case (
            {"spec": {"destination": {"namespace": spec.namespace}}}
            | {"spec": {"targetNamespace": spec.namespace}}
            | {"namespace": spec.namespace}
        ):
            return True
    return False


def _iter_namesakes(names: Collection[str], texts: Iterable[str], kind: str) -> Iterator[Manifest]:
    """Yield the handwritten objects that have one of these names."""
    for item in _parse_objects(texts):
        if item["kind"] == kind and item["metadata"]["name"] in names and not _is_rendered(item):
            yield item


def _is_rendered(manifest: Manifest) -> bool:
    labels = manifest["metadata"].get("labels")
    return isinstance(labels, dict) and labels.get(MANAGED_BY_LABEL) == FIELD_MANAGER


def _parse_objects(texts: Iterable[str]) -> Iterator[Manifest]:
    """Yield the objects in YAML files, skipping kustomizations, JSON patches and templates."""
    for document in _parse_documents(texts):
        match document:
            case {"kind": str(), "metadata": {"name": str()}}:
                yield document


def _parse_documents(texts: Iterable[str]) -> Iterator[Any]:
    """Yield the documents in YAML files, and the items of lists that kubectl has printed."""
    for text in texts:
        with suppress(*previous_render.PARSE_ERRORS):
            for node in yaml.compose_all(text, Loader=tree.YAML_LOADER):
                # PyYAML rejects some values that kubectl accepts, such as a bare `=`.
                with suppress(*previous_render.PARSE_ERRORS):
                    match SafeConstructor().construct_document(node):
                        case {"kind": str(kind), "items": list(items)} if kind.endswith("List"):
                            yield from items
                        case document:
                            yield document
