"""Warns of the steps needed before a change of `topology` is pushed: docs/move-or-scale.md."""

from collections.abc import Iterator, Mapping

from sturdis.commands import Commands
from sturdis.gitops import chart, earlier
from sturdis.render import downtime, hand_over, metadata, objects
from sturdis.spec import Spec
from sturdis.spec.file import SpecFile

RUNBOOK = "docs/move-or-scale.md#with-git-and-argo-cd"


def warnings(file: SpecFile, found: Mapping[str, str], commands: Commands) -> Iterator[str]:
    """Yield a warning for each deployment that has another topology in the existing files.

    Args:
        file: The spec.
        found: The existing files of the tree or the chart: path to text.
        commands: Builds the command lines that messages suggest for the spec.
    """
    for name, deployment in (dict(file.environments) or {chart.BASE: file.base}).items():
        before = _rendered_before(file.base.spec.name, name, found)
        spec = objects.closed(deployment.spec)
        if before is None or before[0] == metadata.is_replicated(spec):
            continue
        chosen = ("--env", name) if file.environments else ()
        prepare = commands.sturdis("apply", "--prepare", *chosen)
        for warning in _deployment_warnings(spec, before[1], prepare):
            yield f"{name}: {warning}"


def _deployment_warnings(spec: Spec, secret_before: str | None, prepare: str) -> Iterator[str]:
    first, secret = metadata.pod_name(spec), spec.access.password_secret
    if metadata.is_replicated(spec):
        yield (
            f"one server becomes three, and {downtime.scale_out_notice(spec)}. Before you push, "
            f"check the running server: {prepare}    ({RUNBOOK})"
        )
        if secret != secret_before:
            yield (
                f"do not push this: the new servers could not log in to {first}. First deploy "
                f"topology: single with access: {{passwordSecret: {secret}}}"
            )
        if not metadata.has_proxy(spec):
            yield hand_over.plain_clients_warning(spec)
        return
    yield (
        f"three servers become one. A plain sync stops the master, whose last jobs {first} may "
        f"lack, so {first} would refuse to start. Before you push: {prepare}    ({RUNBOOK})"
    )
    yield hand_over.sentinel_clients_warning(spec)
    if secret is None and not spec.access.open:
        kept = f"access: {{passwordSecret: {secret_before}}}"
        yield f"the server loses its password; to keep it, add {kept} to the spec"


def _rendered_before(
    name: str, environment: str, existing: Mapping[str, str]
) -> tuple[bool, str | None] | None:
    """Return whether an environment had sentinels, and its Secret; None if that is unreadable."""
    before = earlier.stateful_set(name, environment, existing)
    try:
        return (hand_over.has_sentinels(before), hand_over.secret_of(before)) if before else None
    except (*earlier.UNREADABLE, StopIteration):
        return None  # edited by hand, which the plan already reports
