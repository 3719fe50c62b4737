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
    help="Set a per-queue rule: maxWait, workers, failures, runsEvery, polling, drained or "
    "failedResult. "
    "Can be repeated.",
)


def collect_queue_rules(typed: Sequence[str], named: "Spec | None") -> tuple[str, ...]:
    """Return the per-queue rules from the config file, followed by the `--expect` rules.

    The default config is used if `named` is None.
    """
    from sturdis.model.spec.load import load_rules

    return *(
        named or load_rules()[0]
    ).expect, *typed  # `ignore.collect_ignore_rules` reports errors


def load_queue_rules(output: Output, typed: Sequence[str]) -> tuple[str, ...]:
    """Load per-queue rules from the default config and `--expect`, warning about errors."""
    from sturdis.cli.shared.ignore import collect_ignore_rules
    from sturdis.model.bullmq import expectations

    collect_ignore_rules(output, (), None)  # warns if the config is invalid
    statements = collect_queue_rules(typed, None)
    for warning in expectations.parse(statements).check_unknown_keys():
        output.warning(warning)
    return statements


def warn_about_typos(output: Output, statements: Sequence[str], result: "Diagnoses") -> None:
    """Warn about unknown rule keys and, if the scan was complete, unknown queues."""
    from sturdis.model.bullmq import expectations

    parsed = expectations.parse(statements)
    warnings = [*parsed.check_unknown_keys()]
    if result.coverage is not None and result.coverage.is_complete:
        warnings += parsed.check_unknown_queues(result.queues)
    for warning in warnings:
        output.warning(warning)
