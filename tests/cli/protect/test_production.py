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
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(2, 12))]
)
def test_survives_generated_sequence(tmp_path, seed):
    variables = {"STURDIS_EXPORTS": str(seed % 2)}
    if seed % 3 == 0:
        variables["STURDIS_KEY"] = Key(tmp_path / "key").secret
    with ExitStack() as stack:
        Site(tmp_path, stack, variables).run(generate_steps(seed, len(INCIDENTS)))
