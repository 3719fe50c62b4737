"""Read the backup status of a Kubernetes deployment.

Only the backup pod has access to the backup location.
"""

import msgspec
from msgspec import Struct

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.faults import Fault
from sturdis.data.archive.interface import Loss, Status
from sturdis.data.archive.layout import Proof, shown_time
from sturdis.data.archive.losses import alternatives, restore_command
from sturdis.data.archive.stream.backup import as_loss
from sturdis.data.archive.stream.loss.loss_detection import Shrinkage
from sturdis.model.commands import PLAIN
from sturdis.model.facts import Unseen
from sturdis.model.manifests import POD, Manifest, Ref
from sturdis.model.render import archive, task_pod
from sturdis.text import units

SECONDS = 90.0
"""Timeout for `archive status`, which may wait a minute for a write."""


_OLD_EVENTS = {
    "restart": "the server came back, it",
    "flushall": "a FLUSHALL, the server",
    "flushdb": "a FLUSHDB, the server",
    "obliterate": "an obliterate, the server",
    "drain": "a drain, the server",
    "del": "a DEL or an eviction, the server",
}


class _Failure(Struct):
    what: str
    why: str


class _Answer(Struct):
    """The fields of `archive status --json` that are used; an older image may lack some."""

    error: _Failure | None = None
    proof: Proof | None = None
    problems: tuple[str, ...] = ()
    faults: tuple[Fault, ...] | None = None
    losses: tuple[Shrinkage, ...] = ()
    notes: tuple[str, ...] = ()


def status(cluster: Cluster, archiver: Manifest) -> Status | Unseen:
    """Run the read-only `archive status` command in the backup pod.

    Raises:
        ClusterError: Permission was denied, the container is not running, or it timed out.
    """
    backup_config = task_pod.archived_by({"spec": {"template": archiver}})
    pod = Ref(POD, archiver["metadata"]["name"], archiver["metadata"]["namespace"])
    command = ["sturdis", "archive", "status", "--json", backup_config.target, backup_config.store]
    result = streams.run_program(cluster, pod, archive.COMPONENT, command, seconds=SECONDS)
    return parse_status(result.out, Advice.from_commands(backup_config.store, cluster.commands, ""))


def parse_status(content: bytes, advice: Advice) -> Status | Unseen:
    """Parse the output of `archive status --json`. `advice` builds suggested commands."""
    try:
        response = msgspec.json.decode(content, type=_Answer)
    except msgspec.MsgspecError:
        return Unseen("`archive status` in the backup pod returned output that cannot be read")
    if response.error:
        return Unseen(f"{response.error.what}: {response.error.why}")
    faults = response.faults
    if faults is None:  # older images report only messages, which include the losses
        loss_prefixes = tuple(map(_old_sentence, response.losses))
        messages = (
            problem for problem in response.problems if not problem.startswith(loss_prefixes)
        )
        faults = tuple(Fault("unknown", message) for message in messages)
    return Status(
        summary=(),
        proof=response.proof,
        faults=faults,
        losses=[_as_deployed(as_loss(shrinkage, advice), advice) for shrinkage in response.losses],
        notes=response.notes,
        advice=advice,
        values={},
    )


def _old_sentence(loss: Shrinkage) -> str:
    """Return the message prefix used for a loss by images that do not report `faults`."""
    when = shown_time(loss.time_ms)
    if not loss.held_chain:
        return (
            f"the server came back with {loss.keys_after} keys, and the archive holds "
            f"{loss.keys_before} at {when}"
        )
    count = sum(missing.jobs for missing in loss.queues)
    names = units.listed([missing.name.short_name for missing in loss.queues], 5)
    jobs = f"{units.counted(count, 'job')} of {names}, which the archive holds at {when}"
    return f"since {_OLD_EVENTS[loss.cause]} lacks {jobs}"


def _as_deployed(loss: Loss, advice: Advice) -> Loss:
    """Rewrite a loss's suggested commands to run in Kubernetes.

    This machine may not have access to the backup location.
    """
    target_args = (advice.target, *advice.options)
    restore = restore_command(advice.store, loss.named_queues, target_args, (loss.point, "--only"))
    accept = PLAIN.sturdis("archive", "accept", *advice.options, "--to", loss.point)
    return msgspec.structs.replace(loss, advice=alternatives(restore, accept))
