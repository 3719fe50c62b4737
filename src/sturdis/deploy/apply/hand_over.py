"""Promote the first pod and suspend failover before scaling in, or resume failover.

Commands to servers and sentinels run inside their pods, which have the password:
docs/move-or-scale.md#how-it-works.
"""

import threading
import time
from dataclasses import replace

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.deploy.apply import members
from sturdis.deploy.apply.members import SECTION, Member, Verb
from sturdis.errors import ClusterError
from sturdis.model.manifests import POD, SERVICE, Ref
from sturdis.model.render import metadata, objects
from sturdis.model.render.hand_over import MARKER, PREFERRED, SUSPENDED_DOWN_AFTER, step_down_script
from sturdis.model.render.redis_conf import PROMOTABLE, STURDIS
from sturdis.model.render.sentinel_conf import DOWN_AFTER
from sturdis.model.servers import REDIS_PORT, SENTINEL_PORT
from sturdis.model.spec import Spec

SCRIPT_SECONDS = 40.0
"""Timeout of each script that runs in a pod."""

HAND_OVER_SECONDS = 120.0
"""A handover usually takes about 15s, mostly waiting for sentinels to see a new priority."""

POLL_SECONDS = 0.5

PRELUDE = f"""\
cli=$(command -v redis-cli || command -v valkey-cli)
export REDISCLI_AUTH="${STURDIS.variable}"
master_name=$1 first=$2
ask() {{ timeout 5 "$cli" --user {STURDIS.name} -p "$@" 2>&1 | tr -d '\\r'; }}
server() {{ ask {REDIS_PORT} "$@"; }}
sentinel() {{ ask {SENTINEL_PORT} sentinel "$@"; }}
must() {{ reply=$("$@"); [ "$reply" = OK ] || {{ echo "$*: $reply" >&2; exit 1; }}; }}
"""

REPORT = f"""\
echo '{SECTION}info'; server info replication
echo '{SECTION}config'; server config get replica-announce-ip replica-priority
echo '{SECTION}master'; sentinel master "$master_name"
echo '{SECTION}replicas'; sentinel replicas "$master_name"
[ ! -e {MARKER} ] || echo '{SECTION}marked'
"""

SWITCH = f"successors=$first\n{step_down_script()}"
"""The switchover. It runs as one script in the master's pod, so that Ctrl-C cannot split it."""

SCRIPTS = {
    Verb.PREFER: f"must server config set replica-priority {PREFERRED}",
    Verb.SWITCH: SWITCH,
    Verb.ANNOUNCE: 'must sentinel failover "$master_name"',
    Verb.SUSPEND: (
        f'must sentinel set "$master_name" down-after-milliseconds {SUSPENDED_DOWN_AFTER}'
    ),
    # With failover suspended, writing without replicas is safe. It is also needed, since the
    # replicas stop before the first pod does.
    Verb.MARK: (
        "server config set min-replicas-to-write 0 > /dev/null\n"
        f"touch {MARKER} && sync {metadata.DATA_FOLDER}"
    ),
}

RESUME = f"""\
rm -f {MARKER} && sync {metadata.DATA_FOLDER} || exit
server config set min-replicas-to-write 1 > /dev/null
if [ "$(server config get replica-priority | tail -n 1)" = {PREFERRED} ]; then
  must server config set replica-priority {PROMOTABLE}
fi
must sentinel set "$master_name" down-after-milliseconds {DOWN_AFTER}
"""


class Group:
    """The three pods of a Sentinel deployment, even if the config says `topology: single`."""

    def __init__(self, cluster: Cluster, spec: Spec) -> None:
        self._cluster = cluster
        self._spec = spec

    def inspect_members(self) -> tuple[Member, ...]:
        """Return the state of each member, ordered by pod number.

        Raises:
            ClusterError: The cluster does not answer.
        """
        names = (metadata.pod_name(self._spec, number) for number in range(metadata.SERVERS))
        first, *others = map(self._inspect_member, names)
        # a single server has no replica-announce-ip, so use its Service's address
        if first.is_alone:
            service = self._cluster.get(Ref(SERVICE, first.name, self._spec.namespace))
            first = replace(first, address=service["spec"]["clusterIP"] if service else "")
        return (first, *others)

    def hand_over(self) -> None:
        """Make the first pod master, suspend failover, and mark the volumes.

        Raises:
            ClusterError: `cluster.not_serving`: that did not succeed in time.
        """
        deadline, pause, failure = time.monotonic() + HAND_OVER_SECONDS, threading.Event(), ""
        while (move := members.next_move(current := self.inspect_members())).verb is not Verb.DONE:
            if time.monotonic() > deadline:
                raise self._handover_timeout_error(move.why or failure)
            try:
                for pod in move.pods:
                    self._run_script(pod, SCRIPTS[move.verb], current[0].address)
            except ClusterError as error:  # the next poll shows whether it took effect
                failure = error.why
            pause.wait(POLL_SECONDS)

    def resume_failover(self) -> None:
        """Undo a hand-over on each pod whose sentinel is suspended or whose volume is marked.

        Raises:
            ClusterError: A pod refuses, or cannot be reached any more.
        """
        # Start with the first pod, because its marker allows a standalone server to start.
        for member in self.inspect_members():
            if member.is_suspended or (member.sentinel and member.is_marked):
                self._run_script(member.name, RESUME)

    def _inspect_member(self, name: str) -> Member:
        try:
            return members.parse(name, self._run_script(name, REPORT))
        except ClusterError as error:
            return Member(name, trouble=error.why)

    def _run_script(self, name: str, script: str, first: str = "") -> str:
        pod = Ref(POD, name, self._spec.namespace)
        command = ("sh", "-c", PRELUDE + script, "sh", metadata.master_name(self._spec), first)
        result = streams.run_program(
            self._cluster, pod, objects.CONTAINER, command, seconds=SCRIPT_SECONDS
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
                f"{HAND_OVER_SECONDS:.0f}s, so no objects were changed"
            ),
            why=why,
            do="wait until all pods are ready, then run this command again:\n"
            f"  {commands.kubectl('get', 'pods')}\n"
            "To keep three servers instead, run it with topology: sentinel, which turns "
            "failover back on",
        )
