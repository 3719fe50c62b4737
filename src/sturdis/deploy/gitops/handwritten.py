"""Detect handwritten manifests in the output directory on the first render."""

from collections.abc import Iterable, Iterator
from contextlib import suppress

import yaml

from sturdis.deploy.gitops import previous_render, tree
from sturdis.model.commands import Commands
from sturdis.model.manifests import get_ref
from sturdis.model.render import hand_over, objects
from sturdis.model.render.metadata import FIELD_MANAGER, MANAGED_BY_LABEL
from sturdis.model.spec import Spec

DEPLOYMENT_KINDS = ("Application", "StatefulSet", "Deployment")
"""Kinds that indicate an existing deployment. An Application may point elsewhere."""

NEVER_PRUNED_KINDS = ("Application", "Namespace", "Kustomization")


def find_problems(spec: Spec, texts: Iterable[str], commands: Commands) -> Iterator[str]:
    """Yield a problem with migration steps if syncing the new tree would disconnect clients.

    Args:
        spec: The deployment selected by the Application.
        texts: Existing YAML from the deployment's directory and its Application file.
        commands: Builds suggested commands for the deployment.
    """
    existing = list(_parse_objects(texts))
    deployment_labels = [labels for kind, _name, labels in existing if kind in DEPLOYMENT_KINDS]
    if not deployment_labels or any(
        labels.get(MANAGED_BY_LABEL) == FIELD_MANAGER for labels in deployment_labels
    ):
        return
    rendered_refs = {str(get_ref(manifest)) for manifest in objects.deployment(spec).values()}
    names = {
        f"{kind.lower()}/{name}"
        for kind, name, _labels in existing
        if kind not in NEVER_PRUNED_KINDS
    }
    steps = [
        f"check that the new server will find the jobs:\n  {commands.sturdis('apply', '--prepare')}"
    ]
    if pruned := sorted(names - rendered_refs):
        annotate_command = commands.kubectl(
            "annotate", *pruned, "argocd.argoproj.io/sync-options=Prune=false"
        )
        steps.append(
            "keep the sync from deleting these objects, "
            f"including any PVC and its data:\n  {annotate_command}"
        )
    apply_hint = (
        f", then apply the Application:\n  kubectl apply -f {tree.APPS_DIR}/{spec.name}.yaml"
    )
    steps.append(
        f"render with --yes, commit and push{apply_hint if spec.gitops.application else ''}"
    )
    steps += hand_over.takeover_steps(spec, commands)
    yield (
        f"{tree.APPS_DIR}/{spec.name} contains a deployment that Sturdis did not render. "
        "Kubernetes "
        "cannot change its StatefulSet's selector, so a sync alone would disconnect its clients\n"
        "follow these steps, which restart the server once and keep its jobs:\n"
        + hand_over.format_numbered_steps(steps)
    )


def _parse_objects(texts: Iterable[str]) -> Iterator[tuple[str, str, dict[str, str]]]:
    """Yield the kind, name and labels of each object."""
    for text in texts:
        with suppress(*previous_render.PARSE_ERRORS):  # also skips kustomizations and JSON patches
            for document in filter(None, yaml.load_all(text, Loader=tree.YAML_LOADER)):
                meta = document["metadata"]
                yield str(document["kind"]), str(meta["name"]), dict(meta.get("labels") or {})
