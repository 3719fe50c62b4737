"""Finds out why a deployment in a cluster does not serve, and what to do about it."""

import re
from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from sturdis.model import servers
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest, claims_of
from sturdis.model.render import metadata
from sturdis.text.invocation import sturdis


class LogMeaning(Struct, frozen=True):
    """Why a program ended, and what to do."""

    why: str
    do: str
    is_complete: bool = False
    """Whether `why` says it all, so that the log lines need not be shown."""


OURS = re.compile(r"^error\[(?P<code>[a-z_.]+)\]: (?P<what>.*)$", re.MULTILINE)
WHY = re.compile(r"^why: +(?P<text>.*)$", re.MULTILINE)
DO = re.compile(r"^do: +(?P<text>.*)$", re.MULTILINE)
"""The three lines of the error that the pod's start script prints when it refuses to start."""

KNOWN_LINES: tuple[tuple[str, LogMeaning], ...] = (
    (
        r"No space left on device",
        LogMeaning(
            "the volume is full", "grow the volume, or delete files that do not belong there"
        ),
    ),
    (
        r"Can't handle RDB format version",
        LogMeaning(
            "the data was written by a newer server than this image",
            "set engine.image to a release at least as new as the one that wrote the data",
        ),
    ),
    (
        servers.LOADING_FAILED,
        LogMeaning(
            "the append-only file is damaged",
            f"{sturdis()} repair keeps what can be kept (docs/repair.md, on Kubernetes); "
            "redis-check-aof --fix would delete everything after the damage",
        ),
    ),
    (
        r"Can't open or create append-only dir|(?:/data|AOF|append.only).*(?:denied|Read-only)",
        LogMeaning(
            "the server may not write to its volume",
            "make it writable for group 999: the volume's driver must support fsGroup",
        ),
    ),
    (
        r"FATAL CONFIG FILE ERROR|Bad directive or wrong number of arguments",
        LogMeaning(
            "the server does not understand its configuration",
            "correct engine.image: it is older than 7.0, or not Redis or Valkey",
        ),
    ),
    (
        r"Could not create server TCP listening socket|Failed listening on port",
        LogMeaning("the server cannot listen on its port", "look for a second server in the pod"),
    ),
    (
        r"exec format error",
        LogMeaning(
            "the image is built for another architecture than the node's",
            "set engine.image to an image for the node's architecture",
        ),
    ),
    (
        r"redis-server: (?:command )?not found|valkey-server: (?:command )?not found",
        LogMeaning(
            "the image does not contain this server", "make engine.kind and engine.image match"
        ),
    ),
    (
        r"WRONGPASS|NOAUTH",
        LogMeaning(
            "the server refuses the password",
            "if the Secret changed after the pod started, delete the pod: the next one uses the "
            "new password",
        ),
    ),
    (
        r"Out Of Memory allocating|Cannot allocate memory",
        LogMeaning("the server ran out of memory", "raise memory.limit in the spec"),
    ),
)
"""Log patterns and their meanings. The first match wins.

They come from Redis 7.0 to 8.0, Valkey 8.1 to 9.1, sh, and container runtimes.
"""


def log_meaning(log: str) -> LogMeaning | None:
    """Return the cause of an exit that a log's last lines show; None if not recognised."""
    script_errors = list(OURS.finditer(log))
    if script_errors:
        message = log[script_errors[-1].start() :]
        why, do = WHY.search(message), DO.search(message)
        what = script_errors[-1]["what"]
        return LogMeaning(
            f"{what}: {why['text']}" if why else what,
            do["text"] if do else f"{sturdis()} verify    shows the details",
            is_complete=True,
        )
    return next((meaning for line, meaning in KNOWN_LINES if re.search(line, log)), None)


NOT_PULLED = ("ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull")
NOT_MADE = ("CreateContainerConfigError", "CreateContainerError", "RunContainerError")
"""The kubelet's waiting reasons when an image cannot be pulled, or a container not created.

See images/types.go and container/sync_result.go in the kubelet's source.
"""

KILLED = 137
"""128 + SIGKILL, sent by the kernel or the kubelet."""

LINES_SHOWN = 6
"""Maximum number of log lines that are shown."""


class DeploymentState(Struct, frozen=True):
    """A deployment's objects at one moment. Each is None if it is missing or not readable."""

    stateful_set: Manifest | None = None
    pod: Manifest | None = None
    claim: Manifest | None = None
    events: Sequence[Manifest] = ()
    """All events of the namespace, in any order."""
    logs: Mapping[str, str] = msgspec.field(default_factory=dict)
    """The last log lines of each container's latest terminated run."""
    archiver: Manifest | None = None
    """The archiver's newest pod."""


class Trouble(Struct, frozen=True):
    """Something that keeps a deployment from serving."""

    about: str
    """A key that stays the same while the messages change, such as `claim` or `image redis`."""
    what: str
    why: str
    """The evidence."""
    do: str


def troubles(state: DeploymentState, commands: Commands) -> tuple[Trouble, ...]:
    """Return what keeps a deployment from serving, the most fundamental cause first."""
    return tuple(dict.fromkeys(_troubles(state, commands)))


def _troubles(state: DeploymentState, commands: Commands) -> Iterator[Trouble]:
    if state.pod is None:
        yield from _not_created(state, commands)
    elif not _is_owned(state, state.pod):
        yield from _not_adopted(state, state.pod, commands)
    yield from _claim_troubles(state, commands)
    if state.pod is not None:
        yield from _scheduling_troubles(state, state.pod, commands)
        yield from _volume_troubles(state, state.pod, commands)
        yield from _restore_troubles(state, state.pod, commands)
        for status in container_statuses(state.pod):
            yield from _container_troubles(state, state.pod, status, commands)


def container_statuses(pod: Manifest) -> Sequence[Manifest]:
    """Return the status of each container."""
    statuses: Sequence[Manifest] = (pod.get("status") or {}).get("containerStatuses") or ()
    return statuses


def is_restoring(pod: Manifest) -> bool:
    """Return whether a pod's init container is restoring, or waiting to restore, the archive."""
    statuses = (pod.get("status") or {}).get("initContainerStatuses") or ()
    return any(
        status["name"] == metadata.RESTORING and "running" in (status.get("state") or {})
        for status in statuses
    )


def latest(
    state: DeploymentState, about: Manifest | None, *reasons: str, container: str = ""
) -> Manifest | None:
    """Return the newest event about an object for one of these reasons, or None.

    Args:
        state: The deployment, with its events.
        about: The object.
        reasons: The reasons.
        container: The container of a pod that the event must be about; empty: any or none.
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
    moment = event.get("lastTimestamp") or event.get("eventTime")
    return str(moment or event["metadata"].get("creationTimestamp") or "")


def _not_created(state: DeploymentState, commands: Commands) -> Iterator[Trouble]:
    event = latest(state, state.stateful_set, "FailedCreate")
    if event is not None:
        events = commands.kubectl("get", "events")
        yield Trouble(
            "pod", "the StatefulSet cannot create its pod", event["message"],
            f"fix the quota, policy or webhook that refuses it; {events}",
        )  # fmt: skip


def _is_owned(state: DeploymentState, pod: Manifest) -> bool:
    """Return whether the pod belongs to the StatefulSet, as far as both can be read."""
    uid = None if state.stateful_set is None else state.stateful_set["metadata"].get("uid")
    owners = pod["metadata"].get("ownerReferences") or ()
    return uid is None or any(owner.get("uid") == uid for owner in owners)


def _not_adopted(state: DeploymentState, pod: Manifest, commands: Commands) -> Iterator[Trouble]:
    name = pod["metadata"]["name"]
    if missing := _missing_labels(state, pod):
        label = commands.kubectl("label", "pod", name, "--overwrite", *missing)
        yield Trouble(
            "pod", f"the StatefulSet cannot take over pod {name}",
            f"the pod belongs to no StatefulSet, and lacks the labels {', '.join(missing)}",
            f"{label}    the StatefulSet then replaces the pod, and keeps its volume",
        )  # fmt: skip
    elif event := latest(state, state.stateful_set, "FailedUpdate", "FailedCreate"):
        delete = commands.kubectl("delete", "pod", name)
        yield Trouble(
            "pod", f"the StatefulSet cannot take over pod {name}", event["message"],
            f"save the pod's data, then {delete}. The StatefulSet creates its own pod",
        )  # fmt: skip


def _missing_labels(state: DeploymentState, pod: Manifest) -> list[str]:
    """Return the labels that a pod needs to be adopted, if it has no owner and has the claim."""
    if state.stateful_set is None or state.claim is None or pod["metadata"].get("ownerReferences"):
        return []
    if state.claim["metadata"]["name"] not in claims_of(pod["spec"]).values():
        return []
    labels = pod["metadata"].get("labels") or {}
    selector = state.stateful_set.get("spec", {}).get("selector", {}).get("matchLabels", {})
    return [f"{key}={value}" for key, value in selector.items() if labels.get(key) != value]


def _claim_troubles(state: DeploymentState, commands: Commands) -> Iterator[Trouble]:
    claim = state.claim
    if claim is None or (claim.get("status") or {}).get("phase") in {None, "Bound"}:
        return
    name, phase = claim["metadata"]["name"], claim["status"]["phase"]
    storage = claim["spec"].get("storageClassName") or "none"
    event = latest(
        state, claim, "ProvisioningFailed", "FailedBinding", "ExternalProvisioning",
        "WaitForFirstConsumer",
    )  # fmt: skip
    describe = commands.kubectl("describe", "pvc", name)
    classes = commands.kubectl("get", "storageclass", namespace="")
    if phase == "Lost":
        yield Trouble(
            "claim", f"claim {name} has lost its volume", "the volume bound to it is gone",
            f"{describe}; do not delete the claim before you have found the data",
        )  # fmt: skip
    elif event is None:
        yield Trouble(
            "claim",
            f"claim {name} is waiting for a volume",
            f"the provisioner of class {storage} has not reported anything yet",
            f"{describe}; {classes}",
        )
    elif event["reason"] == "ExternalProvisioning":
        yield Trouble(
            "claim",
            f"claim {name} is waiting for a volume",
            event["message"],
            f"check whether the provisioner of class {storage} is running, and read its log",
        )
    elif event["reason"] != "WaitForFirstConsumer":  # normal until the pod is scheduled
        yield Trouble(
            "claim",
            f"claim {name} cannot get a volume",
            event["message"],
            f"{classes}    lists the storage classes; the spec asks for {storage}",
        )


def _scheduling_troubles(
    state: DeploymentState, pod: Manifest, commands: Commands
) -> Iterator[Trouble]:
    conditions = (pod.get("status") or {}).get("conditions") or ()
    for condition in conditions:
        if condition["type"] != "PodScheduled" or condition["status"] == "True":
            continue
        message = condition.get("message", "")
        if "unbound" in message and next(_claim_troubles(state, commands), None):
            return  # reported in more detail for the claim
        yield Trouble(
            "node",
            f"no node can take pod {pod['metadata']['name']}",
            message or condition.get("reason", "the scheduler gave no reason"),
            _scheduling_advice(message, commands),
        )


def _scheduling_advice(message: str, commands: Commands) -> str:
    top, get, describe = (
        commands.kubectl(verb, "nodes", namespace="") for verb in ("top", "get", "describe")
    )
    if "Insufficient memory" in message:
        return f"lower memory.limit in the spec, or free memory on a node: {top}"
    if "volume node affinity" in message:
        return f"the volume is on a node that cannot take the pod: {get}"
    if "untolerated taint" in message:
        return f"{describe}    shows the taints; at least one node must admit the pod"
    return f"{commands.kubectl('get', 'events')}; {describe}"


def _volume_troubles(
    state: DeploymentState, pod: Manifest, commands: Commands
) -> Iterator[Trouble]:
    is_waiting = any(
        _waiting_reason(status) in {"ContainerCreating", "PodInitializing"}
        for status in container_statuses(pod)
    )
    event = latest(state, pod, "FailedAttachVolume", "FailedMount", "FailedCreatePodSandBox")
    if not is_waiting or event is None:
        return
    do = commands.kubectl("describe", "pod", pod["metadata"]["name"])
    if "Multi-Attach" in event["message"]:
        attached = commands.kubectl("get", "volumeattachments", namespace="")
        do = (
            f"the volume is still attached to the previous pod's node: {attached}; if that node is "
            "off, it needs the taint out-of-service"
        )
    yield Trouble("volumes", "the pod's volumes or network are not ready", event["message"], do)


def _restore_troubles(
    state: DeploymentState, pod: Manifest, commands: Commands
) -> Iterator[Trouble]:
    if not is_restoring(pod):
        return
    name = pod["metadata"]["name"]
    if cause := stopped_archiver(state, commands):
        what = f"pod {name} waits for the archiver, which does not run: {cause.what}"
        yield Trouble("archiver", what, cause.why, cause.do)
        return
    log = commands.kubectl("logs", name, "-c", metadata.RESTORING)
    yield Trouble(
        "restore",
        f"the volume of pod {name} is empty, and it waits for what its archive has",
        f"its container {metadata.RESTORING} is running",
        f"{log}    says how far it is, or what it waits for; leave archive.store in the spec, "
        "or the server starts empty",
    )


def stopped_archiver(state: DeploymentState, commands: Commands) -> Trouble | None:
    """Return why the archiver's container is not running; None if it is, or no cause shows."""
    pod = state.archiver
    if pod is None or any(
        "running" in (status.get("state") or {}) for status in container_statuses(pod)
    ):
        return None
    cause = next(_troubles(DeploymentState(pod=pod, events=state.events), commands), None)
    if cause is None:
        return None
    if cause.about.startswith("image"):
        do = (
            "correct tools.image in the spec, push that image, or name its login in pod.pullSecrets"
        )
        return replace(cause, do=do)
    if "secret" in cause.why.lower():
        secrets = commands.kubectl("get", "secret")
        return replace(cause, do=f"create the Secret that is missing, with its keys: {secrets}")
    return cause


def _container_troubles(
    state: DeploymentState, pod: Manifest, status: Manifest, commands: Commands
) -> Iterator[Trouble]:
    name, reason = status["name"], _waiting_reason(status)
    message = ((status.get("state") or {}).get("waiting") or {}).get("message", reason)
    if reason in NOT_PULLED:
        event = latest(state, pod, "Failed", container=name)
        if event is not None and "pull" in event["message"]:
            message = event["message"]
        yield Trouble(
            f"image {name}",
            f"the image {status['image']} of container {name} cannot be pulled",
            message,
            "check its name and tag, and whether the nodes can reach the registry and may read it",
        )
    elif reason in NOT_MADE:
        yield Trouble(
            f"container {name}",
            f"container {name} cannot be created",
            message,
            _container_advice(message, commands),
        )
    elif ended := _last_termination(status):
        yield _crash(state, pod, status, ended, commands)
    elif status.get("started") and not status.get("ready"):
        yield from _unhealthy(state, pod, name, commands)


def _container_advice(message: str, commands: Commands) -> str:
    if "secret" in message.lower():
        secrets = commands.kubectl("get", "secret")
        return f"create the Secret that access.passwordSecret names, with its keys: {secrets}"
    if "run as" in message or "runAs" in message or "non-root" in message:
        return "the image must run as user 999: set engine.image to an official one"
    return commands.kubectl("describe", "pod")


def _waiting_reason(status: Manifest) -> str:
    return str(((status.get("state") or {}).get("waiting") or {}).get("reason", ""))


def _last_termination(status: Manifest) -> Manifest:
    """Return how the container last terminated; empty if it is ready or never terminated."""
    state, last = status.get("state") or {}, status.get("lastState") or {}
    if status.get("ready"):
        return {}
    terminated: Manifest = state.get("terminated") or last.get("terminated") or {}
    return terminated


def _crash(
    state: DeploymentState, pod: Manifest, status: Manifest, ended: Manifest, commands: Commands
) -> Trouble:
    name, code = status["name"], ended.get("exitCode", "?")
    times = f", {status.get('restartCount', 0)} restarts so far"
    log = state.logs.get(name, "")
    if ended.get("reason") == "OOMKilled":
        return Trouble(
            f"memory {name}",
            f"container {name} was killed because it ran out of memory{times}",
            "it reached its memory limit (OOMKilled)",
            "raise memory.limit in the spec, or lower memory.maxmemory",
        )
    meaning = log_meaning(log)
    lines = "\n".join(log.strip().splitlines()[-LINES_SHOWN:])
    what = f"container {name} exited with status {code}{times}"
    if meaning is not None:
        why = f"{meaning.why}\n{lines}" if lines and not meaning.is_complete else meaning.why
        return Trouble(f"crash {name}", what, why, meaning.do)
    if code == KILLED:
        lines = lines or "it was killed: its probe failed, or the node ran out of memory"
    return Trouble(
        f"crash {name}", what, lines or ended.get("reason", "it logged nothing"),
        commands.kubectl("logs", pod["metadata"]["name"], "-c", name, "--previous"),
    )  # fmt: skip


def _unhealthy(
    state: DeploymentState, pod: Manifest, name: str, commands: Commands
) -> Iterator[Trouble]:
    event = latest(state, pod, "Unhealthy", container=name)
    if event is not None:
        yield Trouble(
            f"probe {name}",
            f"container {name} is running, but not ready",
            event["message"],
            commands.kubectl("logs", pod["metadata"]["name"], "-c", name),
        )
