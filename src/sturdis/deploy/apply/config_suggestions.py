"""Suggest config changes that match an existing deployment before adopting it."""

from collections.abc import Iterator

from sturdis.deploy.apply import pod_compatibility, takeover
from sturdis.deploy.apply.facts import ApplyFacts
from sturdis.errors import SturdisError
from sturdis.model import spec as specs
from sturdis.model.manifests import Manifest, get_storage_class
from sturdis.model.render import metadata
from sturdis.model.spec import MIN_STORAGE_FACTOR, Spec
from sturdis.text import units


def add_config_suggestions(error: SturdisError, spec: Spec, facts: ApplyFacts) -> SturdisError:
    """Append all suggested config lines to an error, so one edit fixes every mismatch."""
    if lines := [*_suggest_lines(spec, facts)]:
        file = facts.commands.spec_file or "sturdis.yaml"
        error.do += f"\nTo match the running server, merge these lines into {file}:"
        error.do += "".join(f"\n  {line}" for line in lines)
        if environment := facts.commands.environment:
            error.do += f"\nIf environments.{environment} sets the same keys, change them there."
    return error


def _suggest_lines(spec: Spec, facts: ApplyFacts) -> Iterator[str]:
    live = facts.stateful_set(spec)
    if live is None or not takeover.is_handwritten(spec, facts):
        return
    if storage := dict(_suggest_storage_settings(spec, facts, live)):
        yield f"storage: {{{', '.join(f'{key}: {value}' for key, value in storage.items())}}}"
    if any(takeover.check_server_version(spec, facts)):
        yield f'engine: {{image: "{takeover.get_running_image(facts.pod)}"}}'
    yield from pod_compatibility.suggest_config_lines(spec, facts)


def _suggest_storage_settings(
    spec: Spec, facts: ApplyFacts, live: Manifest
) -> Iterator[tuple[str, str]]:
    name = takeover.find_data_claim(spec, live)
    claim = facts.claim
    if name and name != metadata.claim_name(spec):
        yield "existingClaim", name
        claim = takeover.find_claim_template(live)  # the claim itself was not read
    if claim is None:
        return
    size = units.parse_bytes(claim["spec"]["resources"]["requests"]["storage"])
    # A PVC that is too small for maxmemory must be expanded instead, as the error explains.
    is_large_enough = size >= MIN_STORAGE_FACTOR * pod_compatibility.recommend_maxmemory(
        spec, facts
    )
    if size != specs.storage_size(spec) and is_large_enough:
        yield "size", units.canonical_bytes(size)
    desired_class = specs.storage_class(spec)
    if desired_class and desired_class != get_storage_class(claim):
        yield "class", get_storage_class(claim) or "null"
