"""Runs the checks of `apply` that need no comparison with a running deployment."""

from sturdis.deploy.apply import config_suggestions
from sturdis.deploy.apply.comparison import refusal
from sturdis.deploy.apply.comparison.difference import Comparison
from sturdis.deploy.apply.config_suggestions import Assessment
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.deploy.apply.preflight import check_new_pod, require_changeable
from sturdis.model.spec import Spec


def run_preflight_checks(spec: Spec, facts: ApplyFacts, *, adopt: bool) -> None:
    """Raise an error if applying would fail, cause damage, or be reverted.

    These are all the checks that need no comparison with the running deployment.

    Args:
        spec: The deployment config.
        facts: The current cluster state.
        adopt: Whether to allow taking over objects not created by Sturdis.

    Raises:
        ClusterError: A preflight check failed.
        DataError: `data.newer_server` if the new server could not read the data.
    """
    require_changeable(spec, facts, adopt=adopt)
    checks = Assessment(spec, facts, tuple(check_new_pod(spec, facts)), Comparison())
    suggestion = config_suggestions.find_suggestion(checks, None)
    if error := refusal.build_refusal(checks, suggestion):
        raise error
