"""Diagnoses why a Kubernetes deployment is not ready and suggests fixes."""

import re
from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from sturdis.access.kubernetes import crash_logs
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest, get_claim_names
from sturdis.model.render import metadata, workload
from sturdis.text.units import pluralize

IMAGE_PULL_ERRORS = ("ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull")
CONTAINER_CREATE_ERRORS = (
    "CreateContainerConfigError",
    "CreateContainerError",
    "RunContainerError",
)
"""Kubelet waiting reasons for image pull and container creation failures.

See images/types.go and container/sync_result.go in the kubelet's source.
"""

_SECRET_PATTERN = re.compile(r'(?:\bsecrets? "|in Secret (?:[\w-]+/)?)(?P<name>[\w.-]+)')
"""Matches `secret "NAME" not found` and `couldn't find key KEY in Secret NAMESPACE/NAME`."""

SIGKILL_EXIT_CODE = 137
"""128 + SIGKILL, sent by the kernel or the kubelet."""

MAX_LOG_LINES_SHOWN = 6
"""Maximum number of log lines that are shown."""


class DeploymentState(Struct, frozen=True):
    """A snapshot of a deployment's objects. Missing or unreadable objects are None."""

    stateful_set: Manifest | None = None
    pod: Manifest | None = None
    claim: Manifest | None = None
    events: Sequence[Manifest] = ()
    """All events in the namespace, in no particular order."""
    logs: Mapping[str, str] = msgspec.field(default_factory=dict)
    """The last log lines of each container's latest terminated run."""
    archiver: Manifest | None = None
    """The archiver's newest pod."""


class DeploymentProblem(Struct, frozen=True):
    """A problem that prevents a deployment from accepting connections."""

    about: str
    """A stable key that identifies the problem, such as `claim` or `image redis`."""
    what: str
    why: str
    """The evidence for the problem."""
    do: str
    secret_name: str = ""
    """The Secret that the pod cannot use, if that is the problem."""


def find_problems(state: DeploymentState, commands: Commands) -> tuple[DeploymentProblem, ...]:
    """Return the problems that block a deployment, root cause first."""
    return tuple(dict.fromkeys(_iter_problems(state, commands)))


def _iter_problems(state: DeploymentState, commands: Commands) -> Iterator[DeploymentProblem]:
    if state.pod is None:
        yield from _diagnose_missing_pod(state, commands)
    elif not _is_owned(state, state.pod):
        yield from _diagnose_unadopted_pod(state, state.pod, commands)
    yield from _diagnose_claim(state, commands)
    if state.pod is not None:
        yield from _diagnose_scheduling(state, state.pod, commands)
        yield from _diagnose_volumes(state, state.pod, commands)
        yield from _diagnose_restore(state, state.pod, commands)
        for status in container_statuses(state.pod):
            yield from _diagnose_container(state, state.pod, status, commands)


def container_statuses(pod: Manifest) -> Sequence[Manifest]:
    statuses: Sequence[Manifest] = (pod.get("status") or {}).get("containerStatuses") or ()
    return statuses


def is_restoring(pod: Manifest) -> bool:
    """Return whether a pod's init container is restoring, or waiting to restore, the archive."""
    statuses = (pod.get("status") or {}).get("initContainerStatuses") or ()
    return any(
        status["name"] == metadata.RESTORE_CONTAINER_NAME
        and "running" in (status.get("state") or {})
        for status in statuses
    )


def find_latest_event(
    state: DeploymentState, about: Manifest | None, *reasons: str, container: str = ""
) -> Manifest | None:
    """Return the newest event about an object for one of these reasons, or None.

    Args:
        state: The deployment state, including its events.
        about: The object that the event refers to.
        reasons: The event reasons to match.
        container: If set, match only events for this container.
    """
    uid = None if about is None else about["metadata"].get("uid")
    field_path = f"spec.containers{{{container}}}" if container else None
    matching = []
    for event in state.events:
        involved = event.get("involvedObject") or {}
        is_about = involved.get("uid") == uid and field_path in {None, involved.get("fieldPath")}
        if is_about and event.get("reason") in reasons:
            matching.append(event)
    return max(matching, key=_event_time, default=None)


def _event_time(event: Manifest) -> str:
    timestamp = event.get("lastTimestamp") or event.get("eventTime")
    return str(timestamp or event["metadata"].get("creationTimestamp") or "")


def _diagnose_missing_pod(
    state: DeploymentState, commands: Commands
) -> Iterator[DeploymentProblem]:
    event = find_latest_event(state, state.stateful_set, "FailedCreate")
    if event is not None:
        events = commands.kubectl("get", "events")
        yield DeploymentProblem(
            "pod",
            "the StatefulSet cannot create its pod",
            event["message"],
            (
                "fix the quota, policy or webhook that rejects it. For details, list the events:\n"
                f"  {events}"
            ),
        )


def _is_owned(state: DeploymentState, pod: Manifest) -> bool:
    """Return whether the StatefulSet owns the pod, or True if it could not be read."""
    uid = None if state.stateful_set is None else state.stateful_set["metadata"].get("uid")
    owners = pod["metadata"].get("ownerReferences") or ()
    return uid is None or any(owner.get("uid") == uid for owner in owners)


def _diagnose_unadopted_pod(
    state: DeploymentState, pod: Manifest, commands: Commands
) -> Iterator[DeploymentProblem]:
    name = pod["metadata"]["name"]
    if missing := _missing_labels(state, pod):
        label = commands.kubectl("label", "pod", name, "--overwrite", *missing)
        yield DeploymentProblem(
            "pod",
            f"the StatefulSet cannot take over pod {name}",
            (
                "the pod does not belong to a StatefulSet, and is missing the labels "
                f"{', '.join(missing)}"
            ),
            (
                "add the labels. The StatefulSet then replaces the pod and keeps its volume:\n"
                f"  {label}"
            ),
        )
    elif event := find_latest_event(state, state.stateful_set, "FailedUpdate", "FailedCreate"):
        delete = commands.kubectl("delete", "pod", name)
        yield DeploymentProblem(
            "pod",
            f"the StatefulSet cannot take over pod {name}",
            event["message"],
            (
                "back up the pod's data, then delete the pod so that the StatefulSet creates its "
                "own pod:\n"
                f"  {delete}"
            ),
        )


def _missing_labels(state: DeploymentState, pod: Manifest) -> list[str]:
    """Return the labels needed to adopt an unowned pod that mounts the PVC."""
    if state.stateful_set is None or state.claim is None or pod["metadata"].get("ownerReferences"):
        return []
    if state.claim["metadata"]["name"] not in get_claim_names(pod["spec"]).values():
        return []
    labels = pod["metadata"].get("labels") or {}
    selector = state.stateful_set.get("spec", {}).get("selector", {}).get("matchLabels", {})
    return [f"{key}={value}" for key, value in selector.items() if labels.get(key) != value]


def _diagnose_claim(state: DeploymentState, commands: Commands) -> Iterator[DeploymentProblem]:
    claim = state.claim
    if claim is None or (claim.get("status") or {}).get("phase") in {None, "Bound"}:
        return
    name = claim["metadata"]["name"]
    phase = claim["status"]["phase"]
    storage = claim["spec"].get("storageClassName") or "none"
    event = find_latest_event(
        state,
        claim,
        "ProvisioningFailed",
        "FailedBinding",
        "ExternalProvisioning",
        "WaitForFirstConsumer",
    )
    describe = commands.kubectl("describe", "pvc", name)
    classes = commands.kubectl("get", "storageclass", namespace="")
    if phase == "Lost":
        yield DeploymentProblem(
            "claim",
            f"PVC {name} has lost its volume",
            "the volume no longer exists",
            f"do not delete the PVC until you have found the data. Inspect it:\n  {describe}",
        )
    elif event is None:
        yield DeploymentProblem(
            "claim",
            f"PVC {name} is waiting for a volume",
            f"the provisioner of class {storage} has not reported anything yet",
            f"inspect the PVC and the storage classes:\n  {describe}\n  {classes}",
        )
    elif event["reason"] == "ExternalProvisioning":
        yield DeploymentProblem(
            "claim",
            f"PVC {name} is waiting for a volume",
            event["message"],
            f"check whether the provisioner of class {storage} is running, and read its log",
        )
    elif event["reason"] != "WaitForFirstConsumer":  # normal until the pod is scheduled
        yield DeploymentProblem(
            "claim",
            f"cannot provision a volume for PVC {name}",
            event["message"],
            f"check that the storage class {storage} exists:\n  {classes}",
        )


def _diagnose_scheduling(
    state: DeploymentState, pod: Manifest, commands: Commands
) -> Iterator[DeploymentProblem]:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    for condition in conditions:
        if condition["type"] != "PodScheduled" or condition["status"] == "True":
            continue
        message = condition.get("message", "")
        if "unbound" in message and next(_diagnose_claim(state, commands), None):
            return  # reported in more detail for the claim
        yield DeploymentProblem(
            "node",
            f"cannot schedule pod {pod['metadata']['name']} on any node",
            message or condition.get("reason", "the scheduler gave no reason"),
            _scheduling_advice(message, commands),
        )


def _scheduling_advice(message: str, commands: Commands) -> str:
    top, get, describe = (
        commands.kubectl(subcommand, "nodes", namespace="")
        for subcommand in ("top", "get", "describe")
    )
    if "Insufficient memory" in message:
        return (
            "lower memory.limit in sturdis.yaml, or free up memory on a node. Check the nodes' "
            "memory usage:\n"
            f"  {top}"
        )
    if "volume node affinity" in message:
        return f"check the node that has the volume, because it cannot run the pod:\n  {get}"
    if "untolerated taint" in message:
        return (
            "make sure that at least one node accepts the pod. Check the nodes' taints:\n"
            f"  {describe}"
        )
    return f"check the events and the nodes:\n  {commands.kubectl('get', 'events')}\n  {describe}"


def _diagnose_volumes(
    state: DeploymentState, pod: Manifest, commands: Commands
) -> Iterator[DeploymentProblem]:
    is_waiting = any(
        _waiting_reason(status) in {"ContainerCreating", "PodInitializing"}
        for status in container_statuses(pod)
    )
    event = find_latest_event(
        state, pod, "FailedAttachVolume", "FailedMount", "FailedCreatePodSandBox"
    )
    if not is_waiting or event is None:
        return
    advice = f"inspect the pod:\n  {commands.kubectl('describe', 'pod', pod['metadata']['name'])}"
    if "Multi-Attach" in event["message"]:
        attached = commands.kubectl("get", "volumeattachments", namespace="")
        advice = (
            "check whether the volume is still attached to the previous pod's node:\n"
            f"  {attached}\n"
            "If that node is powered off, add the out-of-service taint to it"
        )
    yield DeploymentProblem(
        "volumes",
        "the pod's volumes or network are not ready",
        event["message"],
        advice,
        secret_name=_parse_secret_name(event["message"], pod),
    )


def _diagnose_restore(
    state: DeploymentState, pod: Manifest, commands: Commands
) -> Iterator[DeploymentProblem]:
    if not is_restoring(pod):
        return
    name = pod["metadata"]["name"]
    if cause := diagnose_stopped_archiver(state, commands):
        what = f"pod {name} is waiting for the backup pod, which is not running: {cause.what}"
        yield DeploymentProblem("archiver", what, cause.why, cause.do)
        return
    log = commands.kubectl("logs", name, "-c", metadata.RESTORE_CONTAINER_NAME)
    yield DeploymentProblem(
        "restore",
        f"pod {name} has an empty volume, and is waiting for data from the backup",
        f"its container {metadata.RESTORE_CONTAINER_NAME} is running",
        (
            "keep archive.store in sturdis.yaml, or the server will start empty. Check the "
            "progress of the restore:\n"
            f"  {log}"
        ),
    )


def diagnose_stopped_archiver(
    state: DeploymentState, commands: Commands
) -> DeploymentProblem | None:
    """Return why the backup container is down, or None if it runs or the cause is unknown."""
    pod = state.archiver
    if pod is None or any(
        "running" in (status.get("state") or {}) for status in container_statuses(pod)
    ):
        return None
    cause = next(_iter_problems(DeploymentState(pod=pod, events=state.events), commands), None)
    if cause is None:
        return None
    if cause.about.startswith("image"):
        advice = (
            "check tools.image in sturdis.yaml, push that image, or add the registry's "
            "credentials to pod.pullSecrets"
        )
        return replace(cause, do=advice)
    if cause.secret_name:
        secrets = commands.kubectl("get", "secret")
        return replace(
            cause,
            do="create the missing Secret with the required keys. To list the existing ones, run:\n"
            f"  {secrets}",
        )
    return cause


def _diagnose_container(
    state: DeploymentState, pod: Manifest, status: Manifest, commands: Commands
) -> Iterator[DeploymentProblem]:
    name = status["name"]
    reason = _waiting_reason(status)
    message = ((status.get("state") or {}).get("waiting") or {}).get("message", reason)
    if reason in IMAGE_PULL_ERRORS:
        event = find_latest_event(state, pod, "Failed", container=name)
        if event is not None and "pull" in event["message"]:
            message = event["message"]
        yield DeploymentProblem(
            f"image {name}",
            f"cannot pull the image {status['image']} for container {name}",
            message,
            (
                "check the image name and tag, and that the nodes can reach the registry and have "
                "permission to pull from it"
            ),
        )
    elif reason in CONTAINER_CREATE_ERRORS:
        is_config_error = reason == "CreateContainerConfigError"
        secret_name = _parse_secret_name(message, pod) if is_config_error else ""
        yield DeploymentProblem(
            f"container {name}",
            f"cannot create container {name}",
            message,
            _container_advice(message, secret_name, commands),
            secret_name=secret_name,
        )
    elif termination := _last_termination(status):
        yield _diagnose_crash(state, pod, status, termination=termination, commands=commands)
    elif status.get("started") and not status.get("ready"):
        yield from _diagnose_failed_probe(state, pod, name, commands)


def _parse_secret_name(message: str, pod: Manifest) -> str:
    """Return the Secret that a kubelet message blames, or an empty string."""
    if match := _SECRET_PATTERN.search(message):
        return match["name"]
    for volume in pod.get("spec", {}).get("volumes") or ():
        # For a missing key, the kubelet names only the volume.
        if "secret" in volume and f'SetUp failed for volume "{volume["name"]}"' in message:
            return str(volume["secret"]["secretName"])
    return ""


def _container_advice(message: str, secret_name: str, commands: Commands) -> str:
    if secret_name:
        secrets = commands.kubectl("get", "secret")
        return (
            "create the Secret in access.passwordSecret with the required keys. To list the "
            "existing ones, run:\n"
            f"  {secrets}"
        )
    if "run as" in message or "runAs" in message or "non-root" in message:
        return "set engine.image to an official image, because it must run as user 999"
    return f"inspect the pod:\n  {commands.kubectl('describe', 'pod')}"


def _waiting_reason(status: Manifest) -> str:
    return str(((status.get("state") or {}).get("waiting") or {}).get("reason", ""))


def _last_termination(status: Manifest) -> Manifest:
    """Return the last termination state, or {} if the container is ready or has none."""
    state = status.get("state") or {}
    last = status.get("lastState") or {}
    if status.get("ready"):
        return {}
    terminated: Manifest = state.get("terminated") or last.get("terminated") or {}
    return terminated


def _diagnose_crash(
    state: DeploymentState,
    pod: Manifest,
    status: Manifest,
    termination: Manifest,
    commands: Commands,
) -> DeploymentProblem:
    name = status["name"]
    code = termination.get("exitCode", "?")
    restart_note = f" ({pluralize(status.get('restartCount', 0), 'restart')} so far)"
    log = state.logs.get(name, "")
    if termination.get("reason") == "OOMKilled":
        return DeploymentProblem(
            f"memory {name}",
            f"container {name} was killed because it ran out of memory{restart_note}",
            "the container reached its memory limit (OOMKilled)",
            "increase memory.limit in sturdis.yaml, or lower memory.maxmemory",
        )
    diagnosis = crash_logs.diagnose_log(log)
    lines = "\n".join(log.strip().splitlines()[-MAX_LOG_LINES_SHOWN:])
    what = f"container {name} exited with code {code}{restart_note}"
    if diagnosis is not None:
        why = f"{diagnosis.why}\n{lines}" if lines and not diagnosis.is_complete else diagnosis.why
        advice = diagnosis.do
        if (
            crash_logs.CORRUPT_AOF_PATTERN.search(lines)
            and not diagnosis.is_complete
            and not workload.has_start_script(pod)
        ):
            advice = f"{crash_logs.AUTO_REPAIR_ADVICE}\nOtherwise, {advice}"
        return DeploymentProblem(f"crash {name}", what, why, advice)
    if code == SIGKILL_EXIT_CODE:
        lines = lines or "the container was killed by a failed probe, or the node ran out of memory"
    return DeploymentProblem(
        f"crash {name}", what, lines or termination.get("reason", "the container's log is empty"),
        "read the log of the crashed container:\n  "
        + commands.kubectl("logs", pod["metadata"]["name"], "-c", name, "--previous"),
    )  # fmt: skip


def _diagnose_failed_probe(
    state: DeploymentState, pod: Manifest, name: str, commands: Commands
) -> Iterator[DeploymentProblem]:
    event = find_latest_event(state, pod, "Unhealthy", container=name)
    if event is not None:
        yield DeploymentProblem(
            f"probe {name}",
            f"container {name} is running, but not ready",
            event["message"],
            f"read its log:\n  {commands.kubectl('logs', pod['metadata']['name'], '-c', name)}",
        )
