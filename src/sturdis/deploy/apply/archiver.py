"""Check the backup pod and its log after an apply, and start the first restore test."""

import threading
import time
from contextlib import suppress

from msgspec import DecodeError, Struct, json
from msgspec.structs import replace

from sturdis.access.kubernetes import pod as kubernetes_pod
from sturdis.access.kubernetes.api import Cluster
from sturdis.access.kubernetes.pod_problems import (
    DeploymentProblem,
    DeploymentState,
    diagnose_stopped_archiver,
    find_problems,
)
from sturdis.access.kubernetes.watch import find_archiver_pod
from sturdis.errors import ClusterError
from sturdis.model.commands import Commands
from sturdis.model.manifests import CRON_JOB, DEPLOYMENT, Manifest, Ref, get_ref
from sturdis.model.render import archive, metadata, pod_scripts
from sturdis.model.spec import Spec

STATUS_TIMEOUT_SECONDS = 30.0
"""How long to wait for the backup process, which tries twice before logging a failure."""

POLL_SECONDS = 1.0


_STORE_ERROR_CODES = frozenset(
    {
        "archive.store",
        "archive.key",
        "archive.foreign",
        "archive.not_ours",
        "archive.behind",
        "format.newer",
    }
)
"""Failures of the backup location. Others, such as an unreachable server, occur in any rollout."""


class _Interrupted(Struct, tag_field="event", tag="archive-interrupted"):
    what: str
    why: str
    code: str = ""


class _Recovered(Struct, tag_field="event", tag="archive-recovered"):
    pass


_EVENT_DECODER = json.Decoder(_Interrupted | _Recovered)


class ArchiverHealth(Struct, frozen=True):
    """The health of a deployment's backup process."""

    is_known: bool
    """False if the pod has not yet logged anything or shown a problem."""
    problem: DeploymentProblem | None = None


def inspect_archiver(cluster: Cluster, spec: Spec) -> ArchiverHealth:
    """Return the health of a deployment's backup pod.

    Raises:
        ClusterError: The API server is unreachable.
    """
    try:
        newest = find_archiver_pod(cluster, spec)
    except ClusterError as error:
        if error.code != "cluster.forbidden":
            raise
        return ArchiverHealth(is_known=True)
    if newest is None:
        problem = _diagnose_missing_pod(cluster, spec)
        return ArchiverHealth(is_known=problem is not None, problem=problem)
    log = kubernetes_pod.read_container_log(cluster, newest, archive.COMPONENT)
    return evaluate_archiver(spec, newest, log, cluster.commands)


def _diagnose_missing_pod(cluster: Cluster, spec: Spec) -> DeploymentProblem | None:
    """Diagnose a pod creation failure, such as a missing ServiceAccount."""
    deployment = cluster.get(Ref(DEPLOYMENT, pod_scripts.archive_name(spec), spec.namespace))
    for condition in ((deployment or {}).get("status") or {}).get("conditions") or ():
        if (condition["type"], condition["status"]) == ("ReplicaFailure", "True"):
            why = condition.get("message", "")
            advice = "fix the quota or policy that rejects it"
            if "serviceaccount" in why.lower():
                advice = f"create the ServiceAccount {spec.archive.service_account} and its role"
            return DeploymentProblem("archive", "cannot create the backup pod", why, advice)
    return None


def evaluate_archiver(spec: Spec, pod: Manifest, log: str, commands: Commands) -> ArchiverHealth:
    """Evaluate the backup pod's health from its manifest and log tail."""
    pod_problems = find_problems(DeploymentState(pod=pod, logs={archive.COMPONENT: log}), commands)
    if pod_problems:
        first = pod_problems[0]
        if first.secret_name:
            first = replace(
                first, do=f"create the Secret {first.secret_name} with the required keys"
            )
        return ArchiverHealth(is_known=True, problem=first)
    failure = _find_store_failure(log)
    if failure is None:
        return ArchiverHealth(is_known=bool(log))
    logs = commands.kubectl("logs", f"deployment/{pod_scripts.archive_name(spec)}")
    advice = (
        "check archive.store and the Secret in archive.secret. For details, read the backup "
        "pod's log:\n"
        f"  {logs}"
    )
    problem = DeploymentProblem("archive", failure.what, failure.why, advice)
    return ArchiverHealth(is_known=True, problem=problem)


def _find_store_failure(log: str) -> _Interrupted | None:
    """Return the last failure of the backup location, unless the backup has recovered since."""
    events: list[_Interrupted | _Recovered] = []
    for line in log.split("\n"):
        with suppress(DecodeError):  # most lines are text
            events.append(_EVENT_DECODER.decode(line))
    for event in reversed(events):
        if isinstance(event, _Recovered):
            break
        if event.code in _STORE_ERROR_CODES:
            return event
    return None


def wait_for_image(cluster: Cluster, spec: Spec) -> None:
    """Wait until the archiver's image is pulled. Give up silently after `STATUS_TIMEOUT_SECONDS`.

    Raises:
        ClusterError: `cluster.not_serving` if the image cannot be pulled.
    """
    deadline = time.monotonic() + STATUS_TIMEOUT_SECONDS
    pause = threading.Event()
    while time.monotonic() < deadline:
        try:
            pod = find_archiver_pod(cluster, spec) or {}
        except ClusterError as error:
            if error.code != "cluster.forbidden":
                raise
            return
        for status in (pod.get("status") or {}).get("containerStatuses") or ():
            if pod["spec"]["containers"][0]["image"] != spec.tools.image:
                continue  # left over from an earlier attempt
            cause = diagnose_stopped_archiver(DeploymentState(archiver=pod), cluster.commands)
            if cause and cause.about.startswith("image"):
                raise ClusterError(
                    "cluster.not_serving",
                    f"the server was not created: {cause.what}",
                    why="a new server must first check the backup pod for data to restore. "
                    f"{cause.why}",
                    do=f"{cause.do}\nThen run this command again",
                )
            if cause or status.get("imageID"):
                return
        pause.wait(POLL_SECONDS)


def wait_until_healthy(cluster: Cluster, spec: Spec) -> DeploymentProblem | None:
    """Wait for the backup pod to become healthy, and return any problem left at the timeout.

    Raises:
        ClusterError: The API server is unreachable.
    """
    deadline = time.monotonic() + STATUS_TIMEOUT_SECONDS
    pause = threading.Event()
    while True:
        state = inspect_archiver(cluster, spec)
        is_healthy = state.is_known and state.problem is None
        if is_healthy or time.monotonic() > deadline:
            return state.problem
        pause.wait(POLL_SECONDS)


def start_first_restore_test(cluster: Cluster, spec: Spec) -> str:
    """Trigger the restore test CronJob if it has never run, and return any note to show.

    The backup image has no Redis server to test with. Running the job immediately reveals missing
    permissions before the first nightly run.
    """
    try:
        cron_job = cluster.get(Ref(CRON_JOB, metadata.restore_test_name(spec), spec.namespace))
        if cron_job is None or (cron_job.get("status") or {}).get("lastScheduleTime"):
            return ""
        job = archive.build_first_restore_test(cron_job)
        if cluster.get(get_ref(job)) is not None:
            return ""
        cluster.apply(job)
    except ClusterError as error:
        command = cluster.commands.sturdis("archive test")
        return (
            f"could not start the first restore test: {error.what}. Run it manually:\n  {command}"
        )
    return f"the first restore test of the backup will run within a minute, as {get_ref(job)}"
