"""The restore command that `doctor` and `watch` suggest for lost jobs."""

from sturdis.archive.advice import Advice
from sturdis.commands import PLAIN
from sturdis.invocation import pod_namespace


def list_losses(advice: Advice) -> str:
    """Return the `restore` command that lists the losses and asks which to undo.

    It is empty in Kubernetes, where `restore --context` without queues would replace all data.
    """
    if not advice.target or pod_namespace():
        return ""
    return PLAIN.sturdis("restore", advice.store, "--into", advice.target, *advice.options)
