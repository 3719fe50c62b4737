"""A temporary pod that runs one `restore` or `archive` command beside a deployment.

The pod is based on the running backup Deployment, so it has the same image, credentials and network
access. See docs/decisions/archive.md#commands-in-a-cluster.
"""

from collections.abc import Mapping, Sequence

from msgspec import Struct

from sturdis.model.manifests import POD, Manifest
from sturdis.model.render import archive, pod_scripts
from sturdis.text import units

CONTAINER_NAME = "task"

ENGINE_DIR = "/engine"
SERVER_BINARY_PATH = f"{ENGINE_DIR}/server"
"""Path in the task pod of the server binary, copied from the deployment's image."""

TEMP_DIR = "/tmp"  # noqa: S108  the pod's own volume
STATE_HOME = f"{TEMP_DIR}/state"
NEW_IDS_PATH_PREFIX = f"{STATE_HOME}/sturdis/new-ids-"
"""Path prefix for the files that list jobs restored under new IDs."""

PID_FILE = f"{TEMP_DIR}/task.pid"

GRACE_PERIOD_SECONDS = 120
"""Time for the command to clean up when the pod is deleted."""

IDLE_SCRIPT = f"""\
stop() {{
  read -r pid < {PID_FILE} && kill "$pid" && while kill -0 "$pid"; do sleep 1; done
  exit 0
}} 2>/dev/null
trap stop TERM
sleep {pod_scripts.RESTORE_TEST_TIMEOUT_SECONDS} & wait
"""
"""Script that runs as PID 1. It forwards SIGTERM to the command, since the kubelet does not signal
processes started by `exec`."""


class BackupEndpoints(Struct, frozen=True):
    """The in-cluster addresses of a deployment's backup location and server."""

    store: str
    target: str
    """The address of the server, or of its Sentinels if it is replicated."""


def extract_backup_endpoints(archiver: Manifest) -> BackupEndpoints:
    """Extract the backup location and server address from the backup Deployment's arguments."""
    arguments = _find_container(archiver, archive.COMPONENT)["args"]
    *_, server, store = arguments
    if "--sentinel" in arguments:
        server = arguments[arguments.index("--sentinel") + 1]
    return BackupEndpoints(store, server)


def build_command(words: Sequence[str]) -> list[str]:
    """Return the command line that runs `sturdis` in the pod with the given arguments."""
    return ["sh", "-c", f'echo $$ > {PID_FILE} && exec sturdis "$@"', "sh", *words]


def build_pod(
    name: str, archiver: Manifest, servers: Manifest | None, environ: Mapping[str, str]
) -> Manifest:
    """Return the manifest of the task pod.

    Args:
        name: The pod name.
        archiver: The live backup Deployment.
        servers: The server StatefulSet, or None if the command does not need a server
            to load data.
        environ: Additional environment variables.
    """
    template = archiver["spec"]["template"]
    base = _find_container(archiver, archive.COMPONENT)
    folders = {"temporary": TEMP_DIR} | ({"engine": ENGINE_DIR} if servers else {})
    mounts = [{"name": volume, "mountPath": path} for volume, path in folders.items()]
    environ = {"XDG_STATE_HOME": STATE_HOME, **environ}
    variables = [{"name": key, "value": value} for key, value in environ.items()]
    inherited = ("image", "imagePullPolicy", "envFrom", "securityContext", "resources")
    task = {key: base[key] for key in inherited if key in base} | {
        "name": CONTAINER_NAME,
        "command": ["sh", "-c", IDLE_SCRIPT],
        "env": [*base.get("env", ()), *variables],
        "volumeMounts": [*base.get("volumeMounts", ()), *mounts],
    }
    init_containers: Manifest = {}
    if servers is not None:
        engine = _find_container(servers, "redis")
        init_containers = {
            "initContainers": [_build_copy_server_container(task, engine["image"], mounts)]
        }
        task["resources"] = _add_server_memory_limit(engine, base["resources"])
    volumes = [{"name": volume, "emptyDir": {}} for volume in folders]
    # The backup Service and ReplicaSet must not select this pod.
    name_label = {"app.kubernetes.io/name": f"{archiver['metadata']['name']}-{CONTAINER_NAME}"}
    return POD.build_manifest(
        metadata={
            "name": name,
            "namespace": archiver["metadata"]["namespace"],
            "labels": template["metadata"]["labels"] | name_label,
            "annotations": template["metadata"].get("annotations") or {},
        },
        spec=template["spec"]
        | init_containers
        | {
            "containers": [task],
            "volumes": [*template["spec"].get("volumes", ()), *volumes],
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": GRACE_PERIOD_SECONDS,
        },
    )


def _build_copy_server_container(
    task: Manifest, image: str, mounts: Sequence[Manifest]
) -> Manifest:
    return {
        "name": "server",
        "image": image,
        # The kubelet would read $( as a reference to a variable.
        "command": [
            "sh",
            "-c",
            pod_scripts.render_copy_server_script(ENGINE_DIR).replace("$", "$$"),
        ],
        "resources": task["resources"],
        "securityContext": task["securityContext"],
        "volumeMounts": mounts,
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _add_server_memory_limit(engine: Manifest, resources: Manifest) -> Manifest:
    """Add the server's memory limit to the task's. The request stays low, to ease scheduling."""
    limits = dict(resources.get("limits", {}))
    server_limit = engine.get("resources", {}).get("limits", {}).get("memory")
    task_limit = limits.pop("memory", None)
    if server_limit and task_limit:
        limits["memory"] = str(units.parse_bytes(server_limit) + units.parse_bytes(task_limit))
    return resources | {"limits": limits}


def _find_container(workload: Manifest, name: str) -> Manifest:
    containers: Sequence[Manifest] = workload["spec"]["template"]["spec"]["containers"]
    return next((container for container in containers if container["name"] == name), containers[0])
