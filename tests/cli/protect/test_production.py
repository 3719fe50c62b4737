"""Whatever the platform does, no job is lost, and each incident is announced and resolved once."""

from contextlib import ExitStack

import pytest

from tests.cli.protect.production import INCIDENTS, Site, generate_steps
from tests.support.keys import Key

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("s3"),
    pytest.mark.tier("node"),
    pytest.mark.timeout(1200),
]


@pytest.mark.parametrize(
    ("seed", "incidents"),
    [
        (0, 2),
        pytest.param(1, 2, marks=pytest.mark.thorough),
        *(pytest.param(seed, len(INCIDENTS), marks=pytest.mark.thorough) for seed in range(1, 9)),
    ],
)
def test_survives_generated_sequence(tmp_path, seed, incidents):
    variables = {"STURDIS_EXPORTS": str(seed % 2)}
    if seed % 3 == 0:
        variables["STURDIS_KEY"] = Key(tmp_path / "key").secret
    with ExitStack() as stack:
        Site(tmp_path, stack, variables).run(generate_steps(seed, incidents))
