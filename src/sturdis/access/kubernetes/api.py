"""A minimal Kubernetes API client."""

import builtins
import json
import re
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Any

import httpx2
import msgspec

from sturdis.access.kubernetes import errors, helm, owners
from sturdis.access.kubernetes.rbac import Permission
from sturdis.access.kubernetes.session import (
    RESPONSE_TIMEOUT_SECONDS,
    KubeSession,
    api_root_path,
    build_selector_params,
    resource_path,
)
from sturdis.errors import ClusterError, UsageError, suppress_codes
from sturdis.model import running_command
from sturdis.model.commands import DEFAULT_COMMANDS, Commands
from sturdis.model.manifests import (
    SECRET,
    SERVICE,
    STATEFUL_SET,
    Manifest,
    Ref,
    ResourceKind,
    get_ref,
)
from sturdis.model.render import metadata, objects
from sturdis.model.render.metadata import FIELD_MANAGER
from sturdis.model.render.redis_conf import APPLICATION_USER
from sturdis.model.spec import Spec, value_types
from sturdis.model.target import ClusterRequest
from sturdis.text.redaction import redact_server_log

WATCH_SECONDS = 30
"""Timeout of a single watch request. A longer watch is a series of requests."""

PAGE_SIZE = "500"
"""Page size of list requests, the same as kubectl's."""

MERGE_PATCH_TYPE = "application/merge-patch+json"
APPLY_PATCH_TYPE = "application/apply-patch+yaml"
ACCESS_REVIEW_KIND = ResourceKind(
    "authorization.k8s.io",
    "v1",
    "SelfSubjectAccessReview",
    "selfsubjectaccessreviews",
    namespaced=False,
)
DELETED_LOG_PREFIX = "unable to retrieve container logs for "
"""Prefix of the message that a kubelet returns for a deleted log."""

_DELETED_LOG_FILE_PREFIXES = ("failed to try resolving symlinks in ", "failed to open log file ")
"""What the kubelet returns instead if it has deleted the file, but not yet the container."""

HTTP_GONE = 410
"""The HTTP status of a watch whose resource version has expired. The watch then restarts."""


class Cluster(AbstractContextManager["Cluster"]):
    """API client for one kubeconfig context. Closes its connections on exit.

    Args:
        context: The kubeconfig context, or None for the current context.
        commands: Builds the commands suggested in errors and results.

    Raises:
        ClusterError: `cluster.none`, `cluster.unknown_context` or `cluster.kubeconfig`.
    """

    def __init__(self, context: str | None = None, commands: Commands = DEFAULT_COMMANDS) -> None:
        self._session = KubeSession(context, commands)
        self.commands = self._session.commands
        """Builds suggested commands that include this context."""
        self.name = self._session.config.name
        self.namespace = self._session.config.namespace

    @property
    def server(self) -> str:
        """The API server's address."""
        return self._session.server

    def stream(self, where: str, **request: Any) -> AbstractContextManager[httpx2.Response]:
        """Return a context manager for a streaming GET request to the path `where`.

        Raises:
            ClusterError: The connections were closed.
            httpx2.HTTPError: The API server cannot be reached, or the connection broke.
        """
        return self._session.stream(where, **request)

    def __exit__(self, *_error: object) -> None:
        self._session.close()

    def get(self, ref: Ref) -> Manifest | None:
        """Return an object, or None if it does not exist.

        Raises:
            ClusterError: The object cannot be read.
        """
        with suppress_codes("cluster.not_found"):
            return self._session.request_json("get", ref)
        return None

    def list(
        self,
        kind: ResourceKind,
        namespace: str | None = None,
        *,
        labels: Mapping[str, str] | None = None,
        fields: Mapping[str, str] | None = None,
    ) -> builtins.list[Manifest]:
        """List objects of the given kind in one namespace or across all namespaces.

        Raises:
            ClusterError: The objects cannot be listed.
        """
        ref = Ref(kind, "", namespace or "")
        params = build_selector_params(labels, fields) | {"limit": PAGE_SIZE}
        items: list[Manifest] = []
        while True:
            response = self._session.request_json("list", ref, params=params)
            # The items of a list lack apiVersion and kind.
            items += [kind.build_manifest() | item for item in response.get("items") or ()]
            continue_token = (response.get("metadata") or {}).get("continue")
            if not continue_token:
                return items
            params["continue"] = continue_token

    def apply(self, manifest: Manifest, *, dry_run: bool = False, force: bool = False) -> Manifest:
        """Apply an object with server-side apply, as field manager `sturdis`, and return it.

        Args:
            manifest: The object, with every field that Sturdis manages.
            dry_run: Return the resulting object without persisting it.
            force: Take ownership of fields from other managers.

        Raises:
            ClusterError: Another manager owns some of the fields (`cluster.conflict`),
                or the request is rejected.
        """
        params = {"fieldManager": FIELD_MANAGER, "force": json.dumps(force)}
        params |= {"dryRun": "All"} if dry_run else {}
        return self._session.request_json(
            "patch", get_ref(manifest), params=params, body=manifest, content_type=APPLY_PATCH_TYPE
        )

    def dry_run_create(self, manifest: Manifest, namespace: str | None = None) -> Manifest:
        """Create an object as a dry run, and return it with the API server's defaults.

        Args:
            manifest: The object. Its name may already be in use.
            namespace: A namespace to use if the object's namespace does not exist yet.

        Raises:
            ClusterError: The object would be rejected.
        """
        original_meta = manifest["metadata"]
        meta = {key: value for key, value in original_meta.items() if key != "name"}
        # A generated name avoids a conflict with an existing object.
        meta |= {"generateName": f"{original_meta['name']}-"}
        meta |= {"namespace": namespace} if namespace else {}
        ref = Ref(get_ref(manifest).kind, "", meta.get("namespace", ""))
        params = {"fieldManager": FIELD_MANAGER, "dryRun": "All"}
        body = manifest | {"metadata": meta}
        created = self._session.request_json(
            "create", ref, params=params, body=body, named=get_ref(manifest)
        )
        return created | {"metadata": created["metadata"] | {"name": original_meta["name"]}}

    def patch(self, ref: Ref, changes: Manifest) -> Manifest:
        """Merge `changes` into an object (RFC 7396).

        Raises:
            ClusterError: The object does not exist, or the patch is rejected.
        """
        params = {"fieldManager": FIELD_MANAGER}
        return self._session.request_json(
            "patch", ref, params=params, body=changes, content_type=MERGE_PATCH_TYPE
        )

    def delete(
        self, ref: Ref, *, orphan: bool = False, uid: str | None = None, at_once: bool = False
    ) -> None:
        """Delete an object, if it still exists.

        Args:
            ref: The object.
            orphan: Keep its dependents: a StatefulSet's pod continues to run.
            uid: Delete it only if it has this uid.
            at_once: Force the deletion without a grace period, for a pod whose node is down.

        Raises:
            ClusterError: The UID does not match (`cluster.conflict`), or the request
                is rejected.
        """
        options: Manifest = {"apiVersion": "v1", "kind": "DeleteOptions"}
        options["propagationPolicy"] = "Orphan" if orphan else "Background"
        options |= {"gracePeriodSeconds": 0} if at_once else {}
        options |= {"preconditions": {"uid": uid}} if uid is not None else {}
        with suppress_codes("cluster.not_found"):
            self._session.request_json("delete", ref, body=options)

    def watch(
        self,
        kind: ResourceKind,
        namespace: str,
        *,
        name: str | None = None,
        labels: Mapping[str, str] | None = None,
        seconds: float,
    ) -> Iterator[Manifest]:
        """Yield the existing objects, then yield updates until `seconds` have elapsed.

        A deleted object is yielded one last time and can be detected with `is_gone`. All objects
        are yielded again after a reconnect.

        Raises:
            ClusterError: Access is denied, or the connection failed twice in a row.
        """
        params = build_selector_params(labels, {"metadata.name": name} if name else None)
        ref = Ref(kind, "", namespace)
        end = time.monotonic() + seconds
        broken = False
        while (remaining := end - time.monotonic()) > 0:
            try:
                for manifest in self._watch_once(ref, params, min(remaining, WATCH_SECONDS)):
                    broken = False
                    yield manifest
                broken = False
            except ClusterError as error:
                if broken or error.code not in {"cluster.lost", "cluster.unreachable"}:
                    raise
                broken = True

    def _watch_once(
        self, ref: Ref, params: Mapping[str, str], seconds: float
    ) -> Iterator[Manifest]:
        params = {**params, "watch": "true", "timeoutSeconds": str(max(1, round(seconds)))}
        for line in self._session.stream_lines(ref, params, "watch", seconds):
            try:
                event = json.loads(line)
            except ValueError as error:  # a proxy ended the response in the middle of an event
                raise errors.connection_lost_error(self.server, error) from error
            manifest = event["object"]
            if event["type"] == "ERROR":
                if manifest.get("code") == HTTP_GONE:
                    return
                raise errors.request_rejected_error(
                    status=manifest.get("code", 0),
                    answer=manifest,
                    verb="watch",
                    what=ref,
                    commands=self.commands,
                )
            yield _mark_deleted(manifest) if event["type"] == "DELETED" else manifest

    def read_log(self, pod: Ref, container: str, *, lines: int, previous: bool = False) -> str:
        """Return the last lines of a container's log, or an empty string if it has none.

        Args:
            pod: The pod.
            container: The container's name.
            lines: The number of lines.
            previous: Read the log of the previous run.

        Raises:
            ClusterError: The user lacks permission to read the log.
        """
        params = {"container": container, "tailLines": str(lines)}
        params |= {"previous": "true"} if previous else {}
        text = ""
        with suppress_codes("cluster.not_found", "cluster.refused"):  # it has not started yet
            text = self._session.send(
                "GET", f"{resource_path(pod)}/log", "get", pod, params=params
            ).text
        # the container has restarted since, so try its current log
        if text.startswith((DELETED_LOG_PREFIX, *_DELETED_LOG_FILE_PREFIXES)):
            return self.read_log(pod, container, lines=lines) if previous else ""
        return redact_server_log(text)

    def is_allowed(self, verb: str, kind: ResourceKind, namespace: str) -> bool:
        """Return whether RBAC allows a verb on a kind, or on a subresource such as pods/exec.

        Raises:
            ClusterError: The access review fails.
        """
        plural, _, subresource = kind.plural.partition("/")
        permission = {"verb": verb, "group": kind.group, "resource": plural, "namespace": namespace}
        permission |= {"subresource": subresource} if subresource else {}
        review = ACCESS_REVIEW_KIND.build_manifest(spec={"resourceAttributes": permission})
        response = self._session.request_json("create", Ref(ACCESS_REVIEW_KIND, ""), body=review)
        return bool(response["status"]["allowed"])

    def find_missing_permissions(self, rights: Iterable[Permission]) -> Sequence[Permission]:
        """Return the permissions that the user lacks.

        Raises:
            ClusterError: An access review fails.
        """
        return [
            permission
            for permission in rights
            if not self.is_allowed(permission.verb, permission.kind, permission.namespace)
        ]

    def version(self) -> tuple[int, int]:
        """Return the API server's version, such as (1, 34).

        Raises:
            ClusterError: The API server does not respond.
        """
        version = self._session.get_discovery_document("/version", "major")
        return int(version["major"].rstrip("+")), int(version["minor"].rstrip("+"))

    def supports_kind(self, kind: ResourceKind) -> bool:
        """Check whether the API server supports a kind, e.g. that its CRD is installed.

        Raises:
            ClusterError: The API server does not respond.
        """
        with suppress_codes("cluster.not_found"):
            discovery = self._session.get_discovery_document(api_root_path(kind), "resources")
            return any(resource["name"] == kind.plural for resource in discovery["resources"])
        return False

    def find_kind(self, group: str, version: str, name: str) -> ResourceKind | None:
        """Look up a kind by its name, such as `Deployment`.

        Raises:
            ClusterError: The group is unavailable.
        """
        path = api_root_path(ResourceKind(group, version, name, ""))
        with suppress_codes("cluster.not_found"):
            for resource in self._session.get_discovery_document(path, "resources")["resources"]:
                if resource["kind"] == name and "/" not in resource["name"]:
                    return ResourceKind(
                        group, version, name, resource["name"], resource["namespaced"]
                    )
        return None

    def list_installed(self, kinds: Iterable[ResourceKind]) -> builtins.list[Manifest]:
        """List objects in all namespaces, skipping the kinds that are not installed.

        Raises:
            ClusterError: The objects cannot be listed.
        """
        return [item for kind in filter(self.supports_kind, kinds) for item in self.list(kind)]

    def list_custom_groups(self) -> Sequence[tuple[str, str]]:
        """Return the name and preferred version of each API group that is not part of Kubernetes.

        Raises:
            ClusterError: The API server does not respond.
        """
        return [
            (group["name"], group["preferredVersion"]["version"])
            for group in self._session.get_discovery_document("/apis", "groups")["groups"]
            if "." in group["name"] and not group["name"].endswith(".k8s.io")
        ]

    def list_namespaced_kinds(self, group: str, version: str) -> Sequence[ResourceKind]:
        """Return the kinds of an API group that can be listed in a namespace.

        Raises:
            ClusterError: The group is unavailable.
        """
        discovery = self._session.get_discovery_document(f"/apis/{group}/{version}", "resources")
        return [
            ResourceKind(group, version, resource["kind"], resource["name"])
            for resource in discovery["resources"]
            if resource["namespaced"] and "list" in resource["verbs"]
        ]

    def proxy_get(self, path: str, *, seconds: float = RESPONSE_TIMEOUT_SECONDS) -> bytes:
        """Fetch a path from a pod or Service through the API server's proxy.

        Raises:
            ClusterError: Access is denied, or the endpoint does not respond.
        """
        return self._session.send("GET", path, "get", path, timeout=seconds).content

    def take_warnings(self) -> tuple[str, ...]:
        """Return the API server's new warnings since the last call, without duplicates."""
        messages = tuple(dict.fromkeys(self._session.warnings))
        self._session.warnings.clear()
        return messages


@contextmanager
def connect(
    request: ClusterRequest, spec: Spec, *, helm_values: bool = True
) -> Iterator[tuple[Cluster, Spec]]:
    """Yield the requested cluster, and the spec with the requested namespace.

    If `helm_values` is set and the deployment is a Helm release, the release's name, environment
    and values are applied to the spec.

    Raises:
        UsageError: `usage` if the namespace is invalid, or has several releases of the chart.
        SpecError: `spec.topology`.
        ClusterError: The context cannot be loaded (`cluster.none`,
            `cluster.unknown_context` or `cluster.kubeconfig`), or the API server
            does not respond.
    """
    objects.ensure_sentinel_password(spec)  # reject an invalid spec before the first request
    namespace = spec.namespace if request.namespace is None else request.namespace
    commands = replace(request.commands, namespace=namespace, spec_namespace=spec.namespace)
    if not re.fullmatch(value_types.DNS_LABEL_PATTERN, namespace):
        raise UsageError(
            "usage",
            f"{namespace!r} is not a valid namespace name",
            why="it must be a DNS label: up to 63 lowercase letters, digits and hyphens, with no "
            "hyphen at the start or end",
            do="list the namespaces:\n"
            f"  {Commands(context=request.context).kubectl('get', 'namespaces')}",
        )
    with Cluster(request.context, commands) as cluster:
        running_command.note_server(None, cluster.commands)
        spec = msgspec.structs.replace(spec, namespace=namespace)
        live = _get_stateful_set(cluster, spec)
        if helm_values and not live and (name := _find_release_name(cluster, spec)):
            spec = msgspec.structs.replace(spec, name=name)
            live = _get_stateful_set(cluster, spec)
        if live and helm_values:
            spec = _apply_helm_values(cluster, spec, live, commands)
        yield cluster, _inherit_password_secret(spec, live)


def _get_stateful_set(cluster: Cluster, spec: Spec) -> Manifest | None:
    """Return the deployment's StatefulSet, or None if it is missing or access is denied."""
    with suppress_codes("cluster.forbidden"):
        return cluster.get(Ref(STATEFUL_SET, spec.name, spec.namespace))
    return None


def _find_release_name(cluster: Cluster, spec: Spec) -> str:
    """Return the name that Helm has given the config's deployment, or an empty string."""
    names: list[str] = []
    with suppress_codes("cluster.forbidden", "cluster.not_found"):
        names = helm.list_release_names(spec.name, cluster.list(SERVICE, spec.namespace))
    if spec.name in names:  # only its StatefulSet is missing
        return ""
    if len(names) > 1:
        raise UsageError(
            "usage",
            f"the namespace {spec.namespace} has several releases of the chart {spec.name}",
            why=f"they are named {', '.join(names)}",
            do="set `name` to one of those in a copy of sturdis.yaml, and pass it with --spec",
        )
    return next(iter(names), "")


def _apply_helm_values(cluster: Cluster, spec: Spec, live: Manifest, commands: Commands) -> Spec:
    """Apply the Helm release's values to the spec, if the release is readable."""
    release = owners.get_helm_release(live)
    if not release:
        return spec
    namespace = live["metadata"]["annotations"].get(helm.RELEASE_NAMESPACE, spec.namespace)
    secrets = []
    with suppress_codes("cluster.forbidden"):
        secrets = cluster.list(SECRET, namespace, labels=helm.deployed_labels(release))
    if not secrets:
        return spec
    return helm.apply_release_overrides(
        spec, secrets[-1], keep_environment=commands.environment is not None
    )


def _inherit_password_secret(spec: Spec, live: Manifest | None) -> Spec:
    """Use the live deployment's password Secret if the spec does not specify one.

    This ensures that a deployment keeps its passwords unless the spec sets `access.open`.
    """
    if spec.access.open or spec.access.password_secret:
        return spec
    name = live and metadata.is_rendered(live) and get_password_secret_name(live)
    if not name:
        return spec
    access = msgspec.structs.replace(spec.access, password_secret=name)
    return msgspec.structs.replace(spec, access=access)


def get_password_secret_name(stateful_set: Manifest) -> str | None:
    """Return the name of the Secret that holds a StatefulSet's application password."""
    for container in stateful_set["spec"]["template"]["spec"]["containers"]:
        for variable in container.get("env") or ():
            source = (variable.get("valueFrom") or {}).get("secretKeyRef") or {}
            if variable["name"] == APPLICATION_USER.variable and source.get("name"):
                return str(source["name"])
    return None


def is_gone(manifest: Manifest) -> bool:
    """Return whether an object from a watch is deleted."""
    meta = manifest["metadata"]
    is_immediate = meta.get("deletionGracePeriodSeconds") == 0
    return is_immediate and "deletionTimestamp" in meta and not meta.get("finalizers")


def _mark_deleted(manifest: Manifest) -> Manifest:
    """Mark the object of a DELETED event so that `is_gone` recognises it.

    Kubernetes sets no deletionTimestamp on an object that has no grace period.
    """
    meta = {key: value for key, value in manifest["metadata"].items() if key != "finalizers"}
    meta = {"deletionTimestamp": meta.get("creationTimestamp")} | meta
    return manifest | {"metadata": meta | {"deletionGracePeriodSeconds": 0}}
