"""How a pause by a restore is told apart from a manual one."""

from types import SimpleNamespace

import pytest
from msgspec import json

from sturdis.access.bullmq.pausing import is_paused_by_restore

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"why": "restored from a backup"}, True),
        ({"why": "deploy"}, False),
        ({"why": "restored from tape", "by_restore": False}, False),
        ({"why": "any wording", "by_restore": True}, True),
    ],
)
def test_uses_pause_reason_only_for_legacy_notes(fields, expected):
    queue = SimpleNamespace(pause_note=json.encode({"by": "me", "at": "now", **fields}))
    assert is_paused_by_restore(queue) is expected
