"""Run the checks for a change against the cluster, and again for the config that they suggest."""

from dataclasses import replace
from typing import TYPE_CHECKING

from sturdis.deploy.apply import config_suggestions, pod_compatibility, preflight, takeover
from sturdis.deploy.apply.comparison import collect, compare, refusal, secrets, settings
from sturdis.deploy.apply.config_suggestions import Assessment, Suggestion
from sturdis.deploy.apply.deployment import LiveDeployment
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.model.spec import Spec

if TYPE_CHECKING:
    from sturdis.deploy.apply.comparison.difference import Outcome
    from sturdis.errors import SturdisError


def require_safe(
    deployment: LiveDeployment, facts: ApplyFacts, *, is_gitops: bool
) -> tuple[Assessment, Suggestion]:
    """Return the result of the checks, and the optional config changes.

    Raises:
        SturdisError: `cluster.unsafe_change`, or the code of the first failed requirement.
    """

    def reassess(spec: Spec) -> Assessment:
        changed = deployment.with_spec(spec)
        return _assess(changed, changed.add_topology_facts(changed.look()), is_gitops=is_gitops)

    assessment = _assess(deployment, facts, is_gitops=is_gitops)
    suggestion = config_suggestions.find_suggestion(assessment, reassess)
    if error := refusal.build_refusal(assessment, suggestion):
        raise error
    return assessment, suggestion


def _assess(deployment: LiveDeployment, facts: ApplyFacts, *, is_gitops: bool) -> Assessment:
    cluster = deployment.cluster
    spec = deployment.spec
    is_takeover = takeover.is_pending(spec, facts)
    outcomes: list[Outcome] = []
    routed_services: frozenset[str] = frozenset()
    if is_takeover or (facts.pod and spec.engine.settings):
        server = collect.read_server_config(cluster, spec, facts)
        outcomes += settings.check_extra_settings(spec, facts, server)
    if is_takeover:
        inventory = collect.read_inventory(cluster, spec, facts, is_gitops=is_gitops)
        outcomes += compare.compare_deployments(spec, facts, server, inventory, is_gitops=is_gitops)
        if isinstance(inventory.routed_services, frozenset):
            routed_services = inventory.routed_services
    if is_takeover or is_gitops:  # otherwise `apply` waits for the pods, and reports their problems
        keys = {name: deployment.read_secret_keys(name) for name in secrets.find_references(spec)}
        outcomes += secrets.check_secrets(spec, keys, is_takeover=is_takeover, is_gitops=is_gitops)
    if is_gitops:
        facts = secrets.defer_accepted(spec, facts, is_takeover=is_takeover)
    errors: tuple[SturdisError, ...]
    if is_gitops and not is_takeover:
        errors = (
            *pod_compatibility.check_compatibility(spec, facts),
            *preflight.check_secrets(spec, facts),
        )
    else:
        errors = tuple(preflight.check_new_pod(spec, facts))
    comparison = compare.summarize(spec, outcomes)
    unchecked = (*pod_compatibility.describe_skipped_checks(spec, facts), *comparison.unchecked)
    return Assessment(
        spec, facts, errors, replace(comparison, unchecked=unchecked), routed_services
    )
