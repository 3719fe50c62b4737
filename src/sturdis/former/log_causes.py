"""Deprecated functions for the causes of a logged error, superseded by `assess_error`."""

from collections.abc import Collection, Sequence

from sturdis.health.doctor.clients import ClientLibrary
from sturdis.health.doctor.logs.evidence import assess_error, describe_deciding_facts
from sturdis.health.doctor.logs.kinds import LogErrorCause, LogErrorKind
from sturdis.model.explanation import Cause, list_possible_causes, rank_causes


def find_likely_causes(
    kind: LogErrorKind, known: Collection[str]
) -> tuple[Sequence[LogErrorCause], list[str]]:
    """Return an error's remaining causes, and descriptions of the deciding facts."""
    assessment = assess_error(kind, known, ClientLibrary())
    texts = {cause.text for cause in assessment.causes}
    causes = [cause for cause in kind.causes if cause.why in texts]
    return causes, describe_deciding_facts(kind, assessment)


def format_causes(causes: Sequence[LogErrorCause], known: Collection[str]) -> tuple[Cause, ...]:
    """Rank the result of `find_likely_causes`.

    A cause is only described as likely if it is the only one that the facts support.
    """
    if len(causes) == 1 and set(causes[0].shown_by).intersection(known):
        return rank_causes(causes[0].why)
    return list_possible_causes(cause.why for cause in causes)
