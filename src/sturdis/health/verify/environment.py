"""Detects which environment Argo CD or Flux deployed. See docs/spec.md#environments."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from msgspec import structs

from sturdis.access.kubernetes import owners
from sturdis.access.kubernetes.api import Cluster, connect
from sturdis.errors import ClusterError, SpecError
from sturdis.model import manifests
from sturdis.model.manifests import STATEFUL_SET, Manifest, Ref, get_ref
from sturdis.model.render import objects
from sturdis.model.spec import Spec
from sturdis.model.spec.file import SpecFile
from sturdis.model.spec.load import load_spec, load_spec_file
from sturdis.model.target import ClusterRequest


@contextmanager
def connect_as_deployed(
    request: ClusterRequest, spec: Spec | None
) -> Iterator[tuple[Cluster, Spec]]:
    """Connect to the cluster. If no environment was chosen, use the one deployed from Git.

    Raises:
        SturdisError: Same as `connect` and `load_spec`.
    """
    base = spec or load_spec()
    with connect(request, base) as (cluster, resolved_spec):
        live = (
            None
            if request.commands.environment
            else _get_gitops_stateful_set(cluster, resolved_spec)
        )
        file = live and _find_spec_file(base, request.commands.spec_file)
        environment = find_closest_environment(file, live) if file and live else None
        if not file or environment is None:
            yield cluster, resolved_spec
            return
    env_request = replace(request, commands=replace(request.commands, environment=environment))
    with connect(env_request, file.get_deployment(environment).spec) as connected:
        yield connected


def find_closest_environment(file: SpecFile, live: Manifest) -> str | None:
    """Return the environment that best matches the live StatefulSet, or None for the base.

    Ties are resolved in favor of `gitops.environment`, which the rendered Application deploys, and
    then the base configuration.
    """
    ref = get_ref(live)
    preferred = [name for name in file.environments if name == file.base.spec.gitops.environment]
    differences: dict[str | None, int] = {}
    for name in (*preferred, None, *file.environments):
        spec = structs.replace(file.get_deployment(name).spec, namespace=ref.namespace)
        try:
            (desired,) = (
                manifest
                for manifest in objects.build_cluster_deployment(spec).wanted
                if get_ref(manifest) == ref
            )
        except SpecError:  # an environment that fails to render cannot be the deployed one
            continue
        differences[name] = len([*manifests.find_drift(desired, live)])
    return min(differences, key=differences.__getitem__, default=None)


def _get_gitops_stateful_set(cluster: Cluster, spec: Spec) -> Manifest | None:
    """Return the live StatefulSet if Argo CD or Flux manages it, else None.

    Also returns None for a Helm release, which records its own environment.
    """
    try:
        live = cluster.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    except ClusterError as error:
        if error.code != "cluster.forbidden":
            raise
        return None
    return (
        live
        if live and owners.detect_gitops_tool(live, ()) and not owners.get_helm_release(live)
        else None
    )


def _find_spec_file(base: Spec, spec_path: str | None) -> SpecFile | None:
    """Return the config file for `base`, or None if it came from code or a pipe."""
    path = None if spec_path is None else Path(spec_path)
    if path is not None and not path.is_file():
        return None
    try:
        file = load_spec_file(path)
    except SpecError:  # so `base` did not come from this file
        return None
    return file if file.base.spec == base else None
