"""Promote the first pod and suspend failover before scaling in, or resume failover.

Server and Sentinel commands run inside the pods, where the password is available. See
docs/move-or-scale.md#how-it-works.
"""

import threading
import time
from dataclasses import replace

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.deploy.apply import members
from sturdis.deploy.apply.members import SECTION_PREFIX, HandoverAction, SentinelPodState
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD, SERVICE, Ref
from sturdis.model.render import metadata, objects
from sturdis.model.render.hand_over import (
    HANDOVER_MARKER_PATH,
    PREFERRED_REPLICA_PRIORITY,
    SUSPENDED_DOWN_AFTER_MS,
    step_down_script,
)
from sturdis.model.render.redis_conf import DEFAULT_REPLICA_PRIORITY, STURDIS_USER
from sturdis.model.render.sentinel_conf import DOWN_AFTER_MS
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec

SCRIPT_TIMEOUT_SECONDS = 40.0
"""Timeout for each script executed in a pod."""

HANDOVER_TIMEOUT_SECONDS = 120.0
"""A handover usually takes about 15s, mostly waiting for sentinels to see a new priority."""

POLL_SECONDS = 0.5

SCRIPT_PRELUDE = f"""\
cli=$(command -v redis-cli || command -v valkey-cli)
export REDISCLI_AUTH="${STURDIS_USER.variable}"
master_name=$1 first=$2
ask() {{ timeout 5 "$cli" --user {STURDIS_USER.name} -p "$@" 2>&1 | tr -d '\\r'; }}
server() {{ ask {REDIS_PORT} "$@"; }}
sentinel() {{ ask {SENTINEL_PORT} sentinel "$@"; }}
must() {{ reply=$("$@"); [ "$reply" = OK ] || {{ echo "$*: $reply" >&2; exit 1; }}; }}
"""

STATUS_SCRIPT = f"""\
echo '{SECTION_PREFIX}info'; server info replication
echo '{SECTION_PREFIX}config'; server config get replica-announce-ip replica-priority
echo '{SECTION_PREFIX}master'; sentinel master "$master_name"
echo '{SECTION_PREFIX}replicas'; sentinel replicas "$master_name"
[ ! -e {HANDOVER_MARKER_PATH} ] || echo '{SECTION_PREFIX}marked'
"""

SWITCHOVER_SCRIPT = f"successors=$first\n{step_down_script()}"
"""Runs the whole switchover in the master's pod, so that Ctrl-C cannot interrupt it halfway."""

SCRIPTS = {
    HandoverAction.PREFER: f"must server config set replica-priority {PREFERRED_REPLICA_PRIORITY}",
    HandoverAction.SWITCH: SWITCHOVER_SCRIPT,
    HandoverAction.ANNOUNCE: 'must sentinel failover "$master_name"',
    HandoverAction.SUSPEND: (
        f'must sentinel set "$master_name" down-after-milliseconds {SUSPENDED_DOWN_AFTER_MS}'
    ),
    # With failover suspended, writing without replicas is safe. It is also needed, since the
    # replicas stop before the first pod does.
    HandoverAction.MARK: (
        "server config set min-replicas-to-write 0 > /dev/null\n"
        f"touch {HANDOVER_MARKER_PATH} && sync {metadata.DATA_FOLDER}"
    ),
}

RESUME_FAILOVER_SCRIPT = f"""\
rm -f {HANDOVER_MARKER_PATH} && sync {metadata.DATA_FOLDER} || exit
server config set min-replicas-to-write 1 > /dev/null
if [ "$(server config get replica-priority | tail -n 1)" = {PREFERRED_REPLICA_PRIORITY} ]; then
  must server config set replica-priority {DEFAULT_REPLICA_PRIORITY}
fi
must sentinel set "$master_name" down-after-milliseconds {DOWN_AFTER_MS}
"""


class SentinelPodGroup:
    """The three pods of a Sentinel deployment, even if the config says `topology: single`."""

    def __init__(self, cluster: Cluster, spec: Spec) -> None:
        self._cluster = cluster
        self._spec = spec

    def inspect_members(self) -> tuple[SentinelPodState, ...]:
        """Return the state of each member, ordered by pod number.

        Raises:
            ClusterError: The cluster is unreachable.
        """
        names = (
            metadata.pod_name(self._spec, number) for number in range(metadata.SENTINEL_POD_COUNT)
        )
        first, *others = map(self._inspect_member, names)
        # a single server has no replica-announce-ip, so use its Service's address
        if first.is_alone:
            service = self._cluster.get(Ref(SERVICE, first.name, self._spec.namespace))
            first = replace(first, address=service["spec"]["clusterIP"] if service else "")
        return (first, *others)

    def hand_over(self) -> None:
        """Make the first pod master, suspend failover, and mark the volumes.

        Raises:
            ClusterError: `cluster.not_serving` if the switchover timed out.
        """
        deadline = time.monotonic() + HANDOVER_TIMEOUT_SECONDS
        pause = threading.Event()
        failure = ""
        while (
            move := members.plan_next_step(current := self.inspect_members())
        ).verb is not HandoverAction.DONE:
            if time.monotonic() > deadline:
                raise self._handover_timeout_error(move.why or failure)
            try:
                for pod in move.pods:
                    self._run_script(pod, SCRIPTS[move.verb], current[0].address)
            except ClusterError as error:  # the next poll shows whether it took effect
                failure = error.why
            pause.wait(POLL_SECONDS)

    def resume_failover(self) -> None:
        """Revert the handover on every pod with a suspended Sentinel or a marked volume.

        Raises:
            ClusterError: A pod rejected the change or became unreachable.
        """
        # Start with the first pod, because its marker allows a standalone server to start.
        for member in self.inspect_members():
            if member.is_suspended or (member.sentinel and member.is_marked):
                self._run_script(member.name, RESUME_FAILOVER_SCRIPT)

    def _inspect_member(self, name: str) -> SentinelPodState:
        try:
            return members.parse(name, self._run_script(name, STATUS_SCRIPT))
        except ClusterError as error:
            return SentinelPodState(name, problem=error.why)

    def _run_script(self, name: str, script: str, first: str = "") -> str:
        pod = Ref(POD, name, self._spec.namespace)
        command = (
            "sh",
            "-c",
            SCRIPT_PRELUDE + script,
            "sh",
            metadata.master_name(self._spec),
            first,
        )
        result = streams.exec_in_pod(
            self._cluster,
            pod,
            objects.SERVER_CONTAINER_NAME,
            command,
            seconds=SCRIPT_TIMEOUT_SECONDS,
        )
        if result.status:
            raise ClusterError(
                "cluster.refused",
                f"the server or the sentinel in {pod} rejected a command",
                why=result.err.decode(errors="replace").strip() or f"exit code {result.status}",
                do="check the pod's logs:\n  "
                + self._cluster.commands.kubectl("logs", name, "--all-containers", "--tail=20"),
            )
        return result.out.decode(errors="replace")

    def _handover_timeout_error(self, why: str) -> ClusterError:
        commands = self._cluster.commands
        return ClusterError(
            "cluster.not_serving",
            (
                f"{metadata.pod_name(self._spec)} did not become master within "
                f"{HANDOVER_TIMEOUT_SECONDS:.0f}s, so no objects were changed"
            ),
            why=why,
            do="wait until all pods are ready, then run this command again:\n"
            f"  {commands.kubectl('get', 'pods')}\n"
            "To keep three servers instead, run it with topology: sentinel, which turns "
            "failover back on",
        )
