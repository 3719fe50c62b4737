"""The fields of a restore's JSON do not depend on how it ends."""

import json

import pytest

from sturdis.cli.restore.result import LossResults, RestoreCommandResult, RestoredQueueCheck
from sturdis.cli.shared.output import Output
from sturdis.errors import UsageError

pytestmark = pytest.mark.pure

ERROR = UsageError("usage", "what", why="why", do="do")

FIELDS = {
    "store", "target", "dry_run", "jobs", "unfinished_jobs", "schedulers", "losses", "outdated",
    "problems", "stuck", "stuck_unknown",
}  # fmt: skip


@pytest.mark.parametrize(
    ("by_loss", "ending", "code"),
    [
        (LossResults(), {}, 0),
        (LossResults(), {"refusal": ERROR}, 0),
        (LossResults(outdated=[{"blocked": 0}]), {"error": ERROR}, 2),
        (LossResults(outdated=[{"blocked": 1}], is_incomplete=True), {}, 1),
        (LossResults(losses=[{"jobs": 1}], is_incomplete=True), {}, 3),
    ],
)
def test_prints_all_fields_for_every_exit_code(capsys, by_loss, ending, code):
    output = Output()
    output.json = True
    result = RestoreCommandResult(
        store="store", dry_run=False, by_loss=by_loss, check=RestoredQueueCheck(), **ending
    )
    assert result.report(output) == code
    assert {*json.loads(capsys.readouterr().out)} == FIELDS | ({"error"} if ending else set())
