"""Properties of the steps and explanations that all findings are rendered from."""

import random

import pytest

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.model import formats
from sturdis.model.explanation import Explanation, rank_causes
from sturdis.model.report import Severity
from sturdis.model.steps import Precaution, Step, merge_steps, render_steps, select_first_step

pytestmark = [pytest.mark.pure, pytest.mark.parametrize("seed", range(25))]

PRECAUTIONS = [
    Precaution("save", ("export",)),
    Precaution("stop", ("halt",)),
    Precaution("recover", ("restore",), "after"),
]


def generate_steps(seed, queue="mails"):
    rng = random.Random(seed)  # noqa: S311
    first_fallback = rng.randint(1, 6)
    return tuple(
        Step(
            f"step {number}",
            (f"run {number} {queue}",),
            tuple(rng.sample(PRECAUTIONS, rng.randrange(3))),
            is_fallback=number >= first_fallback,
            continues_previous=rng.random() < 0.3,
        )
        for number in range(rng.randint(1, 6))
    )


def require_precautions(steps, text):
    lines = [line.strip() for line in text.split("\n")]
    for step in steps:
        position = lines.index(step.commands[0])
        for precaution in step.precautions:
            assert lines.count(precaution.commands[0]) == 1
            is_before = lines.index(precaution.commands[0]) < position
            assert is_before == (precaution.when == "before")


def test_any_selection_of_steps_has_its_precautions_once_and_in_order(seed):
    steps = generate_steps(seed)
    likely = Explanation(causes=rank_causes("a", ["b"]), steps=steps).drop_unlikely_causes()
    for selection in (steps, steps[1::2], select_first_step(steps), likely.steps):
        require_precautions(selection, render_steps(selection))


def test_merging_keeps_the_commands_and_precautions_of_every_queue(seed):
    first = generate_steps(seed)
    second = generate_steps(seed + seed % 2, "reports")
    require_precautions(first + second, render_steps(merge_steps([first, second])))


def test_merging_keeps_the_order_of_each_fix(seed):
    rng = random.Random(seed)  # noqa: S311
    fixes = [
        [
            Step(f"step {number}" if number % 2 else f"step {number} in {queue}")
            for number in range(rng.randint(1, 7))
        ]
        for queue in "abc"
    ]
    merged = merge_steps(fixes)
    for fix in fixes:
        assert [step for step in merged if step in fix] == fix


def test_legacy_advice_is_never_truncated(seed):
    advice = render_steps(generate_steps(seed))
    stored = Diagnosis("ping", Severity.CRITICAL, "title", "first\nsecond", "why", advice)
    assert render_steps(select_first_step(stored.steps)) == advice
    assert stored.explanation.seen == stored.seen


def test_finding_round_trips_through_stored_state(seed):
    finding = Diagnosis.create(
        id="ping",
        severity=Severity.CRITICAL,
        title="title",
        summary="Possible cause: text from a job",
        causes=rank_causes("a", ["b"]),
        steps=generate_steps(seed),
    )
    assert formats.decode(formats.encode(finding), Diagnosis) == finding
    assert not finding.has_uncertain_cause
