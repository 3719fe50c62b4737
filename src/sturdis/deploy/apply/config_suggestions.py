"""Suggest config changes that match an existing deployment before adopting it."""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import msgspec

from sturdis.deploy.apply import pod_compatibility, takeover
from sturdis.deploy.apply.comparison.difference import Comparison
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.errors import SturdisError
from sturdis.model import spec as specs
from sturdis.model.commands import Commands
from sturdis.model.manifests import Manifest, get_storage_class
from sturdis.model.render import metadata
from sturdis.model.spec import MIN_STORAGE_FACTOR, Spec, inline_yaml, overrides, rules
from sturdis.text import units

MAX_ROUNDS = 5
"""One value can reveal the need for another, as a claim's name does for its size."""


@dataclass(frozen=True)
class Assessment:
    """The result of all checks for one config."""

    spec: Spec
    facts: ApplyFacts
    errors: Sequence[SturdisError]
    comparison: Comparison
    routed_services: frozenset[str] = frozenset()
    """The Services that a takeover must keep working."""

    @property
    def problem_ids(self) -> set[str]:
        """The codes and IDs of everything that prevents the change."""
        return {error.code for error in self.errors} | {
            item.id for item in self.comparison.blocking
        }


@dataclass(frozen=True)
class Suggestion:
    """Lines for the config file, and what the checks say once they are pasted."""

    lines: Sequence[str]
    result: Assessment


Reassess = Callable[[Spec], Assessment]


def find_suggestion(first: Assessment, reassess: Reassess | None) -> Suggestion:
    """Return the config that matches the running deployment, after running the checks on it.

    Without `reassess`, the config is only validated.
    """
    complete = _settle(first, reassess, has_optional=True)
    if complete.result.problem_ids <= first.problem_ids:
        return complete
    minimal = _settle(first, reassess, has_optional=False)
    return complete if complete.result.problem_ids <= minimal.result.problem_ids else minimal


def _settle(first: Assessment, reassess: Reassess | None, *, has_optional: bool) -> Suggestion:
    changes: dict[str, Any] = {}
    latest = first
    for _round in range(MAX_ROUNDS):
        added = _collect_changes(latest, changes, has_optional=has_optional)
        spec = overrides.apply_overrides(latest.spec, added)
        if not added or spec == latest.spec:
            break
        changes |= added
        if reassess is None:
            break
        latest = reassess(spec)
    return Suggestion(inline_yaml.format_sections(first.spec, changes), latest)


def _collect_changes(
    assessment: Assessment, earlier: overrides.Settings, *, has_optional: bool
) -> dict[str, Any]:
    spec = assessment.spec
    comparison = assessment.comparison
    changes = _merge_if_valid(spec, {}, _suggest_requirements(spec, assessment.facts))
    for difference in comparison.blocking:
        changes = _merge_if_valid(spec, changes, difference.config)
    for difference in comparison.differences if has_optional else ():
        # An optional value must not undo a required one.
        is_memory = any(key.startswith("memory.") for key in difference.config)
        if not (is_memory and "memory.limit" in {*earlier, *changes}):
            changes = _merge_if_valid(spec, changes, difference.config)
    return changes


def _merge_if_valid(
    spec: Spec, changes: dict[str, Any], added: overrides.Settings
) -> dict[str, Any]:
    if not added:
        return changes
    current = overrides.flatten_settings(spec)
    merged = dict(changes)
    for key, value in added.items():
        previous = merged.get(key, current[key])
        merged[key] = previous | value if isinstance(previous, dict) else value
    return merged if _is_valid(spec, merged) else changes


def _is_valid(spec: Spec, changes: overrides.Settings) -> bool:
    try:
        return not any(rules.find_violations(overrides.apply_overrides(spec, changes)))
    except msgspec.ValidationError:
        return False


def format_merge_advice(lines: Sequence[str], commands: Commands) -> str:
    """Return the advice to add the suggested lines to the config file."""
    advice = (
        f"to match the running deployment, paste these lines into "
        f"{commands.spec_file or 'sturdis.yaml'}, replacing any sections with the same names:"
    )
    advice += "".join(f"\n  {line}" for line in lines)
    if commands.environment:
        advice += (
            "\nIf your other environments must not change, or this one already sets those keys, "
            f"put the lines under environments.{commands.environment}."
        )
    return advice


def _suggest_requirements(spec: Spec, facts: ApplyFacts) -> dict[str, Any]:
    """Return the values without which the new server cannot use the existing data."""
    live = facts.stateful_set(spec)
    if live is None or not takeover.is_handwritten(spec, facts):
        return {}
    config: dict[str, Any] = dict(_suggest_storage_settings(spec, facts, live))
    if any(takeover.check_server_version(spec, facts)):
        config["engine.image"] = takeover.get_running_image(facts.pod)
    return config | pod_compatibility.suggest_config(spec, facts)


def _suggest_storage_settings(
    spec: Spec, facts: ApplyFacts, live: Manifest
) -> Iterator[tuple[str, str | None]]:
    name = takeover.find_data_claim(spec, live)
    claim = facts.claim
    if name and name != metadata.claim_name(spec):
        yield "storage.existingClaim", name
        claim = takeover.find_claim_template(live)  # the claim itself was not read
    if claim is None:
        return
    size = units.parse_live_bytes(claim["spec"]["resources"]["requests"]["storage"])
    config = pod_compatibility.fit_to_volume(spec, facts, size)
    needed = MIN_STORAGE_FACTOR * pod_compatibility.recommend_maxmemory(spec, facts)
    if not config and needed > specs.storage_size(spec):  # the PVC has to be expanded
        yield "storage.size", f"{math.ceil(needed / (1 << 30))}Gi"
    elif size != specs.storage_size(spec):
        yield from config.items()
    desired_class = specs.storage_class(spec)
    if desired_class and desired_class != get_storage_class(claim):
        yield "storage.class", get_storage_class(claim) or None
