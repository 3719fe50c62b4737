"""The `--ignore` option and the matching `ignore` config key."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

import click

from sturdis.cli.shared.output import Output
from sturdis.errors import closest
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    from sturdis.model.spec import Spec

IgnoreSubject = tuple[Sequence[str], str, str | None]
"""A finding's IDs, queue and prefix."""


def _validate(
    ctx: click.Context, _parameter: click.Parameter, texts: tuple[str, ...]
) -> tuple[str, ...]:
    if texts and not ctx.resilient_parsing:
        from sturdis.model import ignore

        ignore.parse(texts)
    return texts


ignore_option = click.option(
    "--ignore",
    multiple=True,
    metavar="ID[:QUEUE]",
    callback=_validate,
    help="Ignore a finding by its ID, optionally for a single queue. Can be repeated.",
)


def collect_ignore_rules(
    output: Output, typed: Sequence[str], named: "Spec | None"
) -> tuple[str, ...]:
    """Combine the command-line rules with the rules from the given or default config."""
    from sturdis.model.spec.load import load_rules

    spec, error = (named, None) if named else load_rules()
    if error:
        output.warning(
            f"{error.what}, so only its valid rules apply. For details, run "
            f"`{DEFAULT_COMMANDS.sturdis('spec show')}`"
            "."
        )
    return *typed, *spec.ignore


def warn_about_unused_rules(
    output: Output, typed: Sequence[str], findings: Iterable[IgnoreSubject]
) -> None:
    """Warn about `--ignore` rules that match no finding, since they may be misspelled."""
    if not typed:
        return
    from sturdis.model import ignore
    from sturdis.text import units

    subjects = list(findings)
    known_ids = {name for ids, _queue, _prefix in subjects for name in ids}
    for rule in ignore.parse(typed).rules:
        if not any(rule.matches(*subject) for subject in subjects):
            suggestion = "" if rule.id in known_ids else closest(rule.id, sorted(known_ids))
            hint = f'. Did you mean "{suggestion}"?' if suggestion else ""
            output.warning(
                f"--ignore {units.make_printable(str(rule))} does not match any finding{hint}"
            )
