"""The parts of a finding below its title: summary, evidence, causes and steps.

Each screen selects the parts that its reader needs. The text fields `seen`, `why` and `do` are
rendered from them, for programs and stored files.
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from typing import Self, TypedDict, Unpack

from msgspec import Struct
from msgspec.structs import replace

from sturdis.model.steps import Steps, StepsLike, collect_steps, keep_together, render_steps
from sturdis.text.units import capitalize


class Likelihood(Enum):
    """How well the evidence supports a cause."""

    LIKELY = "likely"
    POSSIBLE = "possible"
    UNLIKELY = "unlikely"


class Cause(Struct, frozen=True):
    """A candidate cause of a problem."""

    text: str
    likelihood: Likelihood = Likelihood.POSSIBLE
    is_link: bool = False
    """Whether no cause has evidence, and the text says where the known causes are listed."""


KNOWN_CAUSES_PAGE = "docs/findings.md"

UNCONFIRMED = (Cause(f"{KNOWN_CAUSES_PAGE}#known-causes", is_link=True),)
"""The `causes` of a finding for which no cause has evidence."""

_CAUSE_LABELS = {
    Likelihood.LIKELY: "Likely cause",
    Likelihood.POSSIBLE: "Possible cause",
    Likelihood.UNLIKELY: "Less likely cause",
}


def list_possible_causes(causes: Iterable[str]) -> tuple[Cause, ...]:
    """Return causes that the evidence cannot tell apart."""
    return tuple(map(Cause, causes))


def rank_causes(likely: str, others: Iterable[str] = ()) -> tuple[Cause, ...]:
    """Return the cause that the evidence supports, followed by the less likely causes."""
    return Cause(likely, Likelihood.LIKELY), *(Cause(text, Likelihood.UNLIKELY) for text in others)


def group_causes(causes: Sequence[Cause]) -> Iterator[tuple[str, list[str]]]:
    """Yield a label, such as "Possible causes", and the causes for each likelihood."""
    for likelihood, label in _CAUSE_LABELS.items():
        if texts := [c.text for c in causes if c.likelihood is likelihood and not c.is_link]:
            yield f"{label}s" if len(texts) > 1 else label, texts
    if links := [cause.text for cause in causes if cause.is_link]:
        yield "The cause is not confirmed. Known causes", links


def iter_cause_lists(causes: Sequence[Cause]) -> Iterator[tuple[str, list[str]]]:
    """Yield a heading and its items for each likelihood. A single cause is part of the heading."""
    for label, texts in group_causes(causes):
        yield (f"{label}:", texts) if len(texts) > 1 else (f"{label}: {texts[0]}.", [])


class ExplanationParts(TypedDict, total=False):
    """The fields of an `Explanation`, as keyword arguments. Empty items are skipped."""

    subject: str
    summary: str
    evidence: Iterable[str]
    listing: Iterable[str]
    impact: str
    causes: Iterable[Cause]
    steps: StepsLike


class Explanation(Struct, frozen=True, kw_only=True):
    """What was observed, why it happens and what to do."""

    subject: str = ""
    """The queue that the `seen` field starts with. Screens have the queue in the title instead."""
    summary: str = ""
    """One sentence with the key figures. It starts in lowercase and has no final period."""
    evidence: tuple[str, ...] = ()
    """Further observations, in the same form as the summary."""
    listing: tuple[str, ...] = ()
    """Evidence that is shown verbatim on separate lines, such as errors and log excerpts."""
    impact: str = ""
    """Complete sentences on why the problem matters."""
    causes: tuple[Cause, ...] = ()
    steps: Steps = ()

    @classmethod
    def from_text(cls, seen: str, why: str, do: str, subject: str = "") -> "Explanation":
        """Wrap the text fields of a finding that was stored by version 0.5.0 or earlier.

        The text does not show which lines are precautions, so all steps stay together.
        """
        observed = seen.removeprefix(f"{subject}: ")
        summary, *listing = observed.split("\n")
        return cls(
            subject="" if observed == seen else subject,
            summary=summary,
            listing=tuple(listing),
            impact=why,
            steps=keep_together(do),
        )

    def revise(self, **parts: Unpack[ExplanationParts]) -> "Explanation":
        """Return a copy in which the given parts are replaced."""
        return Explanation(
            subject=parts.get("subject", self.subject),
            summary=parts.get("summary", self.summary),
            evidence=tuple(filter(None, parts.get("evidence", self.evidence))),
            listing=tuple(filter(None, parts.get("listing", self.listing))),
            impact=parts.get("impact", self.impact),
            causes=tuple(parts.get("causes", self.causes)),
            steps=collect_steps(parts.get("steps", self.steps)),
        )

    def get_causes(self, *likelihoods: Likelihood) -> tuple[Cause, ...]:
        """Return the causes that have one of the given likelihoods."""
        return tuple(cause for cause in self.causes if cause.likelihood in likelihoods)

    @property
    def known_causes(self) -> str | None:
        """Where the known causes are listed, or None unless the cause is not confirmed."""
        return next((cause.text for cause in self.causes if cause.is_link), None)

    def link_known_causes(self, finding_id: str) -> "Explanation":
        """Return a copy that refers to one finding's known causes, unless it has a cause."""
        causes = tuple(c for c in self.causes if not c.is_link)
        link = Cause(f"{KNOWN_CAUSES_PAGE}#{finding_id.replace('.', '')}", is_link=True)
        return self if causes == self.causes else replace(self, causes=causes or (link,))

    def drop_unlikely_causes(self) -> "Explanation":
        """Return a copy without the less likely causes and their steps, if it has any."""
        if not self.get_causes(Likelihood.UNLIKELY):
            return self
        return replace(
            self,
            causes=self.get_causes(Likelihood.LIKELY, Likelihood.POSSIBLE),
            steps=tuple(step for step in self.steps if not step.is_fallback),
        )

    @property
    def observations(self) -> str:
        """The summary and the evidence as one paragraph, without a final period."""
        return ". ".join(filter(None, (self.summary, *map(capitalize, self.evidence))))

    @property
    def seen(self) -> str:
        """The subject, summary and evidence as text."""
        text = "\n".join(filter(None, (self.observations, *self.listing)))
        return f"{self.subject}: {text}" if self.subject else text

    @property
    def why(self) -> str:
        """The impact and causes as text."""
        lines = [self.impact]
        for heading, items in iter_cause_lists(self.causes):
            lines += (heading, *(f"- {item}" for item in items))
        return "\n".join(filter(None, lines))

    @property
    def do(self) -> str:
        """The steps and their precautions as text."""
        return render_steps(self.steps)

    def to_dict(self) -> dict[str, object]:
        """Return the JSON fields that `doctor`, `verify` and `watch` share."""
        return {
            "summary": self.summary,
            "evidence": [*self.evidence, *self.listing],
            "impact": self.impact,
            "causes": [
                {"text": cause.text, "likelihood": cause.likelihood.value}
                for cause in self.causes
                if not cause.is_link
            ],
            "known_causes": self.known_causes,
            "steps": [step.to_dict() for step in self.steps],
        }


class Explained(Struct, frozen=True, kw_only=True):
    """A result with an explanation, from which its text fields are rendered."""

    explanation: Explanation = Explanation()

    @property
    def seen(self) -> str:
        """The evidence for this result."""
        return self.explanation.seen

    @property
    def why(self) -> str:
        """Why the result matters."""
        return self.explanation.why

    @property
    def do(self) -> str:
        """The suggested steps, or an empty string if there are none."""
        return self.explanation.do

    @property
    def steps(self) -> Steps:
        """The steps that fix the problem."""
        return self.explanation.steps

    def revise(self, **parts: Unpack[ExplanationParts]) -> Self:
        """Return a copy in which the given parts of the explanation are replaced."""
        return replace(self, explanation=self.explanation.revise(**parts))
