"""Combine all reasons to refuse a change into one error."""

from collections.abc import Iterable, Iterator

from sturdis.deploy.apply import config_suggestions
from sturdis.deploy.apply.comparison.difference import Difference
from sturdis.deploy.apply.config_suggestions import Assessment, Suggestion
from sturdis.errors import ClusterError, SturdisError
from sturdis.model.spec.inline_yaml import format_value
from sturdis.text.units import capitalize, pluralize


def build_refusal(assessment: Assessment, suggestion: Suggestion) -> SturdisError | None:
    """Return one error for all failed requirements and blocking differences, if there are any.

    It has the code of the first failed requirement, so that the exit code does not depend on what
    else was found.
    """
    errors = assessment.errors
    comparison = assessment.comparison
    count = len(errors) + len(comparison.blocking)
    if not count:
        return None
    what = (
        f"found {pluralize(count, 'problem')} with the change to statefulset/{assessment.spec.name}"
    )
    what += ", so nothing was changed"
    reasons = [
        "these problems could cause an outage or weaken the server:",
        *(f"- {error.what}: {error.why}" for error in errors),
        *_format_items(comparison.blocking),
    ]
    if count == 1 and errors:
        what = errors[0].what
        reasons = [errors[0].why]
    if revealed := _list_revealed(assessment, suggestion.result):
        reasons += ["With the suggested lines, these problems appear:", *revealed]
    if others := [item for item in comparison.differences if item not in comparison.blocking]:
        reasons += ["These differences do not block the change:", *_format_items(others)]
    if comparison.unchecked:
        reasons += ["Unchecked:", *(f"- {text}" for text in comparison.unchecked)]
    first, *rest = dict.fromkeys(_iter_advice(assessment, suggestion))
    advice = "\n".join((first, *map(capitalize, rest)))
    error_type = type(errors[0]) if errors else ClusterError
    code = errors[0].code if errors else "cluster.unsafe_change"
    return error_type(code, what, why="\n".join(reasons), do=advice)


def _format_items(differences: Iterable[Difference]) -> list[str]:
    return [f"- {item}" for item in differences]


def _list_revealed(before: Assessment, after: Assessment) -> list[str]:
    earlier_errors = {(error.what, error.why) for error in before.errors}
    errors = (error for error in after.errors if (error.what, error.why) not in earlier_errors)
    blocking = (item for item in after.comparison.blocking if item.id not in before.problem_ids)
    return [*(f"- {error.what}: {error.why}" for error in errors), *_format_items(blocking)]


def _iter_advice(assessment: Assessment, suggestion: Suggestion) -> Iterator[str]:
    """Yield the suggested lines, and then what is left to do once they are pasted."""
    if suggestion.lines:
        yield config_suggestions.format_merge_advice(suggestion.lines, assessment.facts.commands)
    remaining = suggestion.result
    yield from (error.do for error in assessment.errors if error.code not in remaining.problem_ids)
    yield from (error.do for error in remaining.errors)
    blocking = remaining.comparison.blocking
    yield from (f"for {item.id}: {item.advice}" for item in blocking if item.advice)
    if unresolved := [item.id for item in blocking if item.can_accept]:
        accepted = format_value([*assessment.spec.takeover.accept, *unresolved])
        # Commented out, so that pasting all of the advice cannot cut off clients.
        yield (
            "if you are sure that a difference does no harm, accept it in the config file. Keep "
            "only those IDs in this line, and remove the #:\n"
            f"  # takeover: {{accept: {accepted}}}"
        )
    elif acceptable := [item.id for item in assessment.comparison.blocking if item.can_accept]:
        example = acceptable[0]
        yield f"to accept a difference instead, add its ID (such as {example}) to takeover.accept"
