"""The option `--expect`, and the spec's key of that name."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared.output import Output

if TYPE_CHECKING:
    from sturdis.health.doctor.diagnosis import Diagnoses
    from sturdis.model.spec import Spec


def _validate(
    ctx: click.Context, _parameter: click.Parameter, texts: tuple[str, ...]
) -> tuple[str, ...]:
    if texts and not ctx.resilient_parsing:
        from sturdis.model.bullmq import expectations

        expectations.parse(texts)
    return texts


expect_option = click.option(
    "--expect",
    multiple=True,
    metavar="QUEUE:KEY=VALUE",
    callback=_validate,
    help="Set a per-queue rule: maxWait, workers, failures, runsEvery or drained. Can be repeated.",
)


def stated(typed: Sequence[str], named: "Spec | None") -> tuple[str, ...]:
    """Return the spec's expectations followed by those of `--expect`.

    The spec is `named`, or else the default one.
    """
    from sturdis.model.spec.load import load_rules

    return *(named or load_rules()[0]).expect, *typed  # `ignore.with_spec` warns of an error


def checked(output: Output, typed: Sequence[str]) -> tuple[str, ...]:
    """Return the expectations of the default spec and of `--expect`, and warn of mistakes."""
    from sturdis.cli.shared.ignore import with_spec
    from sturdis.model.bullmq import expectations

    with_spec(output, (), None)  # for its warning
    statements = stated(typed, None)
    for warning in expectations.parse(statements).unknown_keys():
        output.warning(warning)
    return statements


def warn_of_misspelled(output: Output, statements: Sequence[str], result: "Diagnoses") -> None:
    """Warn of unknown keys, and of queues that a complete search has not found."""
    from sturdis.model.bullmq import expectations

    parsed = expectations.parse(statements)
    warnings = [*parsed.unknown_keys()]
    if result.coverage is not None and result.coverage.is_complete:
        warnings += parsed.unknown_queues(result.queues)
    for warning in warnings:
        output.warning(warning)
