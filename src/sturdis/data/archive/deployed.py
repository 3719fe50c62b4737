"""The backup of a deployment in Kubernetes. Only its archiver's pod can open the store."""

import msgspec
from msgspec import Struct

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.data.archive.advice import Advice
from sturdis.data.archive.faults import Fault
from sturdis.data.archive.interface import Loss, Status
from sturdis.data.archive.layout import Proof
from sturdis.data.archive.losses import alternatives, restore_command
from sturdis.data.archive.stream.backup import as_loss
from sturdis.data.archive.stream.loss.shrinkage import Shrinkage
from sturdis.model.commands import PLAIN
from sturdis.model.facts import Unseen
from sturdis.model.manifests import POD, Manifest, Ref
from sturdis.model.render import archive, task_pod

SECONDS = 90.0
"""Timeout for `archive status`, which may wait a minute for a write."""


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
    """Run `archive status` in the archiver's pod, which only reads.

    Raises:
        ClusterError: The user may not do that, the container is not running, or time ran out.
    """
    archived = task_pod.archived_by({"spec": {"template": archiver}})
    pod = Ref(POD, archiver["metadata"]["name"], archiver["metadata"]["namespace"])
    command = ["sturdis", "archive", "status", "--json", archived.target, archived.store]
    result = streams.run_program(cluster, pod, archive.COMPONENT, command, seconds=SECONDS)
    return parse_status(result.out, Advice.with_commands(archived.store, cluster.commands, ""))


def parse_status(content: bytes, advice: Advice) -> Status | Unseen:
    """Parse the output of `archive status --json`. `advice` builds suggested commands."""
    try:
        answer = msgspec.json.decode(content, type=_Answer)
    except msgspec.MsgspecError:
        return Unseen("`archive status` in the archiver's pod gave no answer that can be read")
    if answer.error:
        return Unseen(f"{answer.error.what}: {answer.error.why}")
    faults = answer.faults
    if faults is None:  # an older image has only sentences, and those of losses among them
        of_losses = tuple(str(loss) for loss in answer.losses)
        sentences = (problem for problem in answer.problems if not problem.startswith(of_losses))
        faults = tuple(Fault("unknown", sentence) for sentence in sentences)
    return Status(
        summary=(),
        proof=answer.proof,
        faults=faults,
        losses=[_as_deployed(as_loss(shrinkage, advice), advice) for shrinkage in answer.losses],
        notes=answer.notes,
        advice=advice,
        values={},
    )


def _as_deployed(loss: Loss, advice: Advice) -> Loss:
    """Return a loss whose advice runs in Kubernetes: this machine may not open the store."""
    into = (advice.target, *advice.options)
    restore = restore_command(advice.store, loss.named_queues, into, (loss.point, "--only"))
    accept = PLAIN.sturdis("archive", "accept", *advice.options, "--to", loss.point)
    return msgspec.structs.replace(loss, advice=alternatives(restore, accept))
