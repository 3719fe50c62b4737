"""The `--expect` option and the matching `expect` config key."""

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
    """Return the per-queue rules from the config file, followed by the `--expect` rules.

    The default config is used if `named` is None.
    """
    from sturdis.model.spec.load import load_rules

    return *(named or load_rules()[0]).expect, *typed  # `ignore.with_spec` reports errors


def checked(output: Output, typed: Sequence[str]) -> tuple[str, ...]:
    """Load per-queue rules from the default config and `--expect`, warning about errors."""
    from sturdis.cli.shared.ignore import with_spec
    from sturdis.model.bullmq import expectations

    with_spec(output, (), None)  # warns if the config is invalid
    statements = stated(typed, None)
    for warning in expectations.parse(statements).check_unknown_keys():
        output.warning(warning)
    return statements


def warn_of_misspelled(output: Output, statements: Sequence[str], result: "Diagnoses") -> None:
    """Warn about unknown rule keys and, if the scan was complete, unknown queues."""
    from sturdis.model.bullmq import expectations

    parsed = expectations.parse(statements)
    warnings = [*parsed.check_unknown_keys()]
    if result.coverage is not None and result.coverage.is_complete:
        warnings += parsed.check_unknown_queues(result.queues)
    for warning in warnings:
        output.warning(warning)
