"""`render` says what must happen before a change of topology is pushed."""

import pytest

from sturdis.deploy.gitops import run

pytestmark = pytest.mark.pure

HEAD = "gitops: {application: false}\n"
CLOSED = "access: {passwordSecret: auth}\n"
BASE_ALONE = "environments: {}\n"


def render_warnings(folder, before: str, after: str, *, helm: bool = False) -> str:
    file = folder / "sturdis.yaml"
    for text in (before, after):
        file.write_text(HEAD + text)
        plan = run.render(folder, spec_file=file, confirm=lambda _plan: None, helm=helm)
    return "\n".join(plan.warnings)


@pytest.mark.slow
@pytest.mark.parametrize("helm", [False, True])
def test_scale_down_requires_a_handover(tmp_path, helm):
    single_spec = CLOSED + BASE_ALONE
    output = render_warnings(tmp_path, f"{single_spec}topology: sentinel\n", single_spec, helm=helm)
    assert "A sync alone" in output
    assert "\n  sturdis apply --prepare\n" in output


def test_only_the_environment_that_changes_is_reported(tmp_path):
    spec = CLOSED + "environments: {stage: {}, prod: {topology: %s}}\n"
    output = render_warnings(tmp_path, spec % "sentinel", spec % "single")
    assert "--prepare --env prod" in output
    assert "stage" not in output


def test_warns_if_sentinels_add_a_password_and_keeps_it_without_them(tmp_path):
    sentinel_spec = f"{BASE_ALONE}topology: sentinel\n"
    open_spec = f"{BASE_ALONE}access: {{open: true}}\n"
    assert "do not push" in render_warnings(tmp_path, open_spec, sentinel_spec)
    render_warnings(tmp_path, sentinel_spec, BASE_ALONE)
    stateful_set = tmp_path / "apps/infrastructure/redis/base/statefulset.yaml"
    assert "name: redis-passwords" in stateful_set.read_text()


def test_other_changes_give_no_topology_note(tmp_path):
    sentinel_spec = f"{CLOSED}{BASE_ALONE}topology: sentinel\n"
    assert not render_warnings(tmp_path, sentinel_spec, f"{sentinel_spec}memory: {{limit: 2Gi}}\n")
