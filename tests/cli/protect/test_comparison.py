"""Running `protect` is never worse than not running it. `make bench ARGS=harm` has more seeds."""

import pytest

from tests.cli.protect.comparison import compare

pytestmark = [
    pytest.mark.slow,
    pytest.mark.tier("s3"),
    pytest.mark.tier("node"),
    pytest.mark.tier("proc"),
    pytest.mark.timeout(600),
]


@pytest.mark.parametrize("exports", [False, pytest.param(True, marks=pytest.mark.thorough)])
def test_keeps_every_job_that_survives_without_sturdis(tmp_path, exports):
    outcome = compare(tmp_path, seed=0, length=3, exports=exports)
    assert not outcome.lost
    assert not outcome.misplaced
    assert not outcome.repeated
