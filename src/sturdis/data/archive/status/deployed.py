"""Read the backup status of a Kubernetes deployment.

Only the backup pod has access to the backup location.
"""

import msgspec
from msgspec import Struct

from sturdis.access.kubernetes import streams
from sturdis.access.kubernetes.api import Cluster
from sturdis.data.archive.advice import BackupCommandBuilder
from sturdis.data.archive.faults import BackupFault
from sturdis.data.archive.layout import RestoreTestResult
from sturdis.data.archive.outdated.summaries import RestartSummary
from sturdis.data.archive.records.losses import format_advice
from sturdis.data.archive.status.interface import BackupStatus, OpenLoss
from sturdis.data.archive.status.stream_backup import as_loss
from sturdis.data.archive.stream.loss.loss_detection import DetectedLoss
from sturdis.model.closed_losses import ClosedLoss, FlushCoverage
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import POD, Manifest, Ref
from sturdis.model.render import archive, task_pod

STATUS_TIMEOUT_SECONDS = 90.0
"""Timeout for `archive status`, which may wait a minute for a write."""


class _ErrorPayload(Struct):
    what: str
    why: str


class _StatusResponse(Struct):
    """The `archive status --json` fields that we use. Older images may omit some."""

    error: _ErrorPayload | None = None
    proof: RestoreTestResult | None = None
    faults: tuple[BackupFault, ...] | None = None
    losses: tuple[DetectedLoss, ...] = ()
    notes: tuple[str, ...] = ()
    outdated: tuple[RestartSummary, ...] = ()
    closed_losses: tuple[ClosedLoss, ...] = ()
    flushes: FlushCoverage = FlushCoverage(is_current=True)
    stuck: tuple[object, ...] = ()


def fetch_status(cluster: Cluster, archiver: Manifest) -> BackupStatus | Unavailable:
    """Run the read-only `archive status` command in the backup pod.

    Raises:
        ClusterError: Permission was denied, the container is not running, or it timed out.
    """
    backup_config = task_pod.extract_backup_endpoints({"spec": {"template": archiver}})
    pod = Ref(POD, archiver["metadata"]["name"], archiver["metadata"]["namespace"])
    command = ["sturdis", "archive", "status", "--json", backup_config.target, backup_config.store]
    result = streams.exec_in_pod(
        cluster, pod, archive.COMPONENT, command, seconds=STATUS_TIMEOUT_SECONDS
    )
    return parse_status(
        result.out, BackupCommandBuilder.from_commands(backup_config.store, cluster.commands, "")
    )


def parse_status(content: bytes, advice: BackupCommandBuilder) -> BackupStatus | Unavailable:
    """Parse the output of `archive status --json`. `advice` builds suggested commands."""
    try:
        response = msgspec.json.decode(content, type=_StatusResponse)
    except msgspec.MsgspecError:
        return Unavailable("`archive status` in the backup pod returned output that cannot be read")
    if response.error:
        return Unavailable(f"{response.error.what}: {response.error.why}")
    if response.faults is None:
        return Unavailable(
            "the backup pod runs an older version of Sturdis. Update tools.image and deploy it"
        )
    return BackupStatus(
        summary=(),
        proof=response.proof,
        faults=response.faults,
        losses=[
            _adapt_loss_for_cluster(as_loss(shrinkage, advice), advice)
            for shrinkage in response.losses
        ],
        notes=response.notes,
        outdated=response.outdated,
        # An incident is not over while its restore has left jobs stuck.
        closed_losses=() if response.stuck else response.closed_losses,
        flushes=FlushCoverage() if response.stuck else response.flushes,
        advice=advice,
        values={},
    )


def _adapt_loss_for_cluster(loss: OpenLoss, advice: BackupCommandBuilder) -> OpenLoss:
    """Rewrite a loss's suggested commands to run in Kubernetes.

    This machine may not have access to the backup location.
    """
    text = format_advice(advice.store, loss.point, advice.target, advice.options)
    return msgspec.structs.replace(loss, advice=text)
