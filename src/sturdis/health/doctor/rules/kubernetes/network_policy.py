"""Explain which clients the deployment's NetworkPolicy blocks.

A blocked client never reaches Redis, so the only evidence is Redis' address in its pod's spec.
"""

import re
from collections.abc import Iterator, Sequence

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.facts import DeploymentFacts, ServerActivity
from sturdis.health.doctor.notes import Note
from sturdis.model.manifests import Manifest
from sturdis.model.render import network
from sturdis.model.report import Severity
from sturdis.model.spec import Spec
from sturdis.model.steps import keep_together
from sturdis.text.units import format_list


def mentions_service(spec: Spec, pod: Manifest) -> bool:
    """Return whether a pod's spec contains the DNS name of one of the deployment's Services."""
    short = rf"(?<![\w.-]){spec.name}\.{spec.namespace}(?![\w.-])"
    qualified = rf"(?<![\w-]){spec.name}(-\d|-headless)?\.{spec.namespace}\.svc"
    return bool(re.search(f"{short}|{qualified}", str(pod["spec"]["containers"])))


def diagnose(spec: Spec, deployment: DeploymentFacts) -> Iterator[Diagnosis]:
    """Yield a finding for the pods that are not admitted, unless they are connected anyway."""
    if not isinstance(deployment.activity, ServerActivity):
        return
    clients = deployment.activity.visible_clients
    connected = {client.address.rpartition(":")[0].strip("[]") for client in clients}
    blocked = [
        pod["metadata"]
        for pod in deployment.unadmitted_pods
        if pod["status"].get("podIP") not in connected
    ]
    if blocked:
        names = format_list([f"{pod['namespace']}/{pod['name']}" for pod in blocked], 3)
        namespaces = sorted({pod["namespace"] for pod in blocked})
        yield Diagnosis.create(
            id="clients.blocked",
            severity=Severity.SERIOUS,
            title=f"the NetworkPolicy {spec.name} blocks clients in {format_list(namespaces, 3)}",
            summary=f"the policy does not admit these pods, which have the address of Redis and "
            f"are not connected: {names}",
            impact="They cannot add or process jobs. Their connections time out or are refused.",
            steps=keep_together(
                network.format_admission_advice(spec, deployment.commands, namespaces)
            ),
        )


def iter_notes(
    spec: Spec, deployment: DeploymentFacts, findings: Sequence[Diagnosis]
) -> Iterator[Note]:
    """Yield a note if the policy may explain missing workers, whose address can be in code."""
    activity = deployment.activity
    if not deployment.has_network_policy or not isinstance(activity, ServerActivity):
        return
    ids = {finding.id for finding in findings}
    if "clients.blocked" not in ids and ("workers.none" in ids or not activity.visible_queues):
        yield Note.create(
            "network_policy",
            is_urgent=True,
            summary=f"if a client cannot connect, the NetworkPolicy {spec.name} may block it",
            steps=keep_together(network.format_admission_advice(spec, deployment.commands)),
        )
