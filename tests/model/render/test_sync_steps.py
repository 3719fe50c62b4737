"""The steps of a takeover say when Argo CD will not sync by itself."""

import pytest

from sturdis.model.commands import Commands
from sturdis.model.render.hand_over import takeover_steps
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("policy", "is_manual"),
    [("{}", True), ("{automated: {}}", False), ("{automated: {enabled: false}}", True)],
)
def test_first_step_starts_a_sync_unless_it_is_automated(policy, is_manual):
    spec = parse(f"gitops: {{syncPolicy: {policy}}}", source="sturdis.yaml")
    assert takeover_steps(spec, Commands())[0].startswith("start a sync") == is_manual
