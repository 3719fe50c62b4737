"""Compare every field of the old pod with the new pod.

Free text, such as arguments and environment variables, may contain passwords and is never shown.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.comparison import capacity
from sturdis.deploy.apply.comparison.difference import Difference
from sturdis.model.manifests import SECRET_HINT_PATTERN, Manifest
from sturdis.model.spec import Spec
from sturdis.model.spec.inline_yaml import format_value
from sturdis.model.spec.server_settings import matches_any

API_SERVER_DEFAULTS = {
    "dnsPolicy": "ClusterFirst",
    "schedulerName": "default-scheduler",
    "serviceAccountName": "default",
    "hostNetwork": False,
    "hostPID": False,
    "hostIPC": False,
    "hostUsers": True,
    "shareProcessNamespace": False,
}

HARMLESS_FIELDS = (
    "restartPolicy", "hostname", "subdomain", "priority", "preemptionPolicy", "serviceAccount",
    "enableServiceLinks", "automountServiceAccountToken", "name", "imagePullPolicy",
    "terminationMessage*", "stdin*", "tty", "resizePolicy",
)  # fmt: skip

SAFE_FIELDS = (
    "command", "args", "env", "envFrom", "workingDir", "*Probe", "volumeMounts", "volumes", "ports",
    "resources", "terminationGracePeriodSeconds", "topologySpreadConstraints", "dnsConfig",
    "dnsPolicy", "hostAliases", "nodeName", "securityContext.runAs*", "securityContext.fsGroup*",
    "securityContext.allowPrivilegeEscalation", "securityContext.capabilities",
    "securityContext.privileged", "securityContext.readOnlyRootFilesystem",
)  # fmt: skip
"""Fields that are only listed, because Sturdis' value is safe or their effect is checked."""

SEPARATELY_COMPARED = ("containers", "initContainers", "image")

PLACEMENT_KEYS = {
    "nodeSelector": "pod.nodeSelector",
    "tolerations": "pod.tolerations",
    "affinity": "pod.affinity",
    "priorityClassName": "pod.priorityClass",
    "imagePullSecrets": "pod.pullSecrets",
}

HARMLESS_ANNOTATIONS = ("checksum*", "kubectl.kubernetes.io/*")


def compare_pods(spec: Spec, old: Manifest, new: Manifest) -> Iterator[Difference]:
    """Yield the fields of a pod or pod template that the new pod does not keep."""
    old_server = takeover.find_server_container(old["spec"]) or {}
    new_server = takeover.find_server_container(new["spec"]) or {}
    inherited = new["spec"]["securityContext"] | new_server["securityContext"]
    changed = {
        *_find_changed_fields(old["spec"], new["spec"]),
        *_find_changed_fields(old_server, {**new_server, "securityContext": inherited}),
    }
    replaced = sorted(name for name in changed if matches_any(name, SAFE_FIELDS))
    for name in sorted(changed.difference(replaced)):
        if name in PLACEMENT_KEYS:
            yield from _compare_placement(name, old["spec"][name], new["spec"].get(name))
        else:
            text = (
                "the new pod does not keep this field, and Sturdis cannot tell what depends on it"
            )
            yield Difference(f"pod/{name}", text)
    if old_server:
        yield from _compare_server_container(spec, old_server, new_server)
    yield from _compare_other_containers(old["spec"], new["spec"], old_server)
    yield from _compare_annotations(old, new)
    if replaced:
        names = ", ".join(dict.fromkeys(name.partition(".")[0] for name in replaced))
        yield Difference("pod", f"Sturdis replaces these fields: {names}", is_blocking=False)


def _find_changed_fields(old: Mapping[str, Any], new: Mapping[str, Any]) -> Iterator[str]:
    for name, value in old.items():
        if value in (None, "", [], {}) or value == new.get(name, API_SERVER_DEFAULTS.get(name)):
            continue
        if name == "securityContext":
            yield from (f"{name}.{key}" for key in _find_changed_fields(value, new.get(name, {})))
        elif not matches_any(name, (*HARMLESS_FIELDS, *SEPARATELY_COMPARED)):
            yield name


def _compare_placement(name: str, old: Any, new: Any) -> Iterator[Difference]:
    if name == "imagePullSecrets":
        old, new = ([secret["name"] for secret in secrets or ()] for secrets in (old, new))
    suggested = None if new else old  # a value in the config file is a deliberate change
    if isinstance(old, list) and new:
        dropped = [item for item in old if item not in new]
        if not dropped:
            return
        suggested = [*new, *dropped]
    yield Difference(
        f"pod/{name}",
        f"changes from {format_value(old)} to {format_value(new) if new else 'none'}",
        is_blocking=name == "imagePullSecrets",  # `capacity` checks the effect of the others
        config={PLACEMENT_KEYS[name]: suggested} if suggested else {},
    )


def _compare_server_container(
    spec: Spec, old: Mapping[str, Any], new: Mapping[str, Any]
) -> Iterator[Difference]:
    if old["image"] != new["image"]:
        yield Difference(
            "pod/image",
            f"changes from {old['image']} to {new['image']}",
            is_blocking=False,
        )
    if ports := [str(port["hostPort"]) for port in old.get("ports") or () if port.get("hostPort")]:
        yield Difference(
            "pod/hostPort",
            f"the node would no longer forward port {', '.join(ports)} to Redis",
            advice=f"switch the clients that use it to the Service {spec.name} first",
        )
    resources = old.get("resources") or {}
    request = (resources.get("requests") or {}).get("cpu")
    limit = (resources.get("limits") or {}).get("cpu")
    new_request = capacity.parse_quantity(str(spec.pod.cpu))
    if request and capacity.parse_quantity(request) > new_request:
        text = f"the CPU request changes from {request} to {spec.pod.cpu}"
        yield Difference("pod/cpu", text, is_blocking=False, config={"pod.cpu": request})
    if limit and spec.pod.cpu_limit is None:
        text = f"the CPU limit of {limit} is removed"
        yield Difference("pod/cpuLimit", text, is_blocking=False, config={"pod.cpuLimit": limit})


def is_exporter(container: Mapping[str, Any]) -> bool:
    """Return whether a container runs redis_exporter, which the new pod also has."""
    return "redis-exporter" in container["image"].replace("_", "-")


def _compare_other_containers(
    old: Mapping[str, Any], new: Mapping[str, Any], old_server: Mapping[str, Any]
) -> Iterator[Difference]:
    for field, noun in (("initContainers", "init container"), ("containers", "container")):
        kept = {(container["name"], container["image"]) for container in new.get(field) or ()}
        for container in old.get(field) or ():
            difference_id = f"container/{container['name']}"
            if is_exporter(container):
                yield Difference(
                    difference_id, "is replaced by Sturdis' exporter", is_blocking=False
                )
            elif (
                container is not old_server and (container["name"], container["image"]) not in kept
            ):
                yield Difference(
                    difference_id, f"the new pod does not have this {noun} ({container['image']})"
                )


def _compare_annotations(old: Manifest, new: Manifest) -> Iterator[Difference]:
    """Yield the lost annotations, which can enable a service mesh or volume backups."""
    old_metadata = old.get("metadata") or {}
    is_template = "uid" not in old_metadata  # network plugins add their own annotations to a pod
    new_annotations = new["metadata"].get("annotations") or {}
    for key, value in (old_metadata.get("annotations") or {}).items():
        if key in new_annotations or matches_any(key, HARMLESS_ANNOTATIONS):
            continue
        is_single_word = len(value.split()) <= 1 and "{" not in value
        can_show = is_template and is_single_word and not SECRET_HINT_PATTERN.search(key + value)
        yield Difference(
            f"annotation/{key}",
            "the new pod does not have this annotation",
            is_blocking=is_template and not key.startswith("prometheus.io/"),
            config={"pod.annotations": {key: value}} if can_show else {},
            advice="" if can_show else "copy it to pod.annotations, unless it contains a password",
        )
