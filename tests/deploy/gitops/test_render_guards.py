"""`render` over an earlier tree or chart, when the server would not get its data."""

import json
import re
from pathlib import Path

import pytest
import yaml

from tests.support.running import sturdis

GIT = {"gitops": {"repoURL": "ssh://git.local/app.git"}}
ARCHIVED = {"archive": {"store": "s3://bucket/prod"}, "tools": {"image": "sturdis:1"}}


@pytest.fixture(params=[(), ("--helm",)], ids=["tree", "chart"])
def render(request, home):
    def run(spec, *words, file="sturdis.yaml"):
        (home / file).write_text(json.dumps(GIT | spec))
        return sturdis("render", "-o", "out", "--spec", file, *request.param, *words)

    return run


def written():
    return {path: path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}


@pytest.mark.slow
def test_stranding_data_requires_confirmation(render):
    assert render({}).returncode == 0
    before = written()
    for change, said in [
        ({"namespace": "other"}, "sturdis migrate"),
        ({"name": "jobs"}, "sturdis migrate"),
        ({"environments": {}, "namespace": "other"}, "prod to base: redis/redis changes to"),
        ({"engine": {"image": "redis:7.0.15"}}, "cannot read"),
        ({"engine": {"kind": "valkey"}}, "cannot read"),
    ]:
        refused = render(change)
        assert (refused.returncode, said in refused.stderr) == (2, True), change
        assert "--yes" in refused.stderr
        assert written() == before
    assert render({"name": "jobs"}, "--yes").returncode == 0
    assert render({"name": "jobs"}, "--check").returncode == 0


@pytest.mark.slow
def test_second_spec_is_not_a_rename_and_moved_spec_is_not_a_change(render):
    assert render({}).returncode == 0
    assert render({"name": "two"}, file="two.yaml").returncode == 0
    assert render({}, "--check", file="moved.yaml").returncode == 0


@pytest.mark.slow
def test_another_spec_replaces_a_tree_only_with_consent(render):
    assert render({"labels": {"team": "jobs"}}, file="kept.yaml").returncode == 0
    before, refused = written(), render({})
    assert (refused.returncode, written()) == (2, before)
    assert "--spec kept.yaml" in " ".join(refused.stderr.split())
    Path("kept.yaml").unlink()
    assert render({}).returncode == 0


@pytest.mark.slow
def test_dropping_an_existing_claim_requires_confirmation(render):
    assert render({"storage": {"existingClaim": "old"}, "environments": {}}).returncode == 0
    refused = render({"environments": {}})
    assert (refused.returncode, "the PVC old" in refused.stderr) == (2, True)


@pytest.mark.slow
def test_warns_of_dropped_archiver_other_environment_and_old_server(render):
    old = {"engine": {"image": "redis:6.2.14"}}
    assert "is too old and will not start" in render(old | ARCHIVED, "--env", "stage").stderr
    done = render({})
    assert done.returncode == 0
    assert "prod: this change removes the backup process" in done.stderr
    assert "changes from stage to prod" in done.stderr
    assert "cannot be rolled back" in done.stdout


@pytest.mark.slow
def test_a_chart_warns_of_a_narrower_network_policy(home):
    (home / "sturdis.yaml").write_text("access: {networkPolicy: true}")
    sturdis("render", "--helm", "-o", "out")
    path = home / "out/charts/redis/environments/prod.yaml"
    objects = list(yaml.safe_load_all(path.read_text()))
    (policy,) = (one for one in objects if one["kind"] == "NetworkPolicy")
    policy["spec"]["ingress"].append({"ports": [{"port": "metrics"}]})  # as early releases had it
    path.write_text(yaml.safe_dump_all(objects))
    assert "becomes stricter" in sturdis("render", "--helm", "-o", "out", "--check").stderr


@pytest.mark.slow
def test_the_plain_profile_is_guarded_and_changes_apart_from_the_topology(render):
    plain = {"profile": "plain"}
    assert render({"topology": "sentinel"}).returncode == 0
    refused = render(plain)
    assert (refused.returncode, "first deploy profile: full" in refused.stderr) == (2, True)
    assert render({}).returncode == 0
    assert "removes the startup check for damaged files" in render(plain).stderr
    assert render(plain | {"namespace": "other"}).returncode == 2
    assert "--prepare" not in render({}).stderr


@pytest.mark.slow
def test_a_plain_server_without_the_first_load_is_prepared_before_its_restart(render):
    plain = {"profile": "plain"}
    render(plain)
    for path, text in written().items():
        path.write_bytes(text.replace(b"first-load.sock", b""))
    assert "apply --spec sturdis.yaml --prepare --env prod" in render(plain, "--yes").stderr
    assert "--prepare" not in render(plain | {"memory": {"limit": "2Gi"}}).stderr


@pytest.mark.slow
@pytest.mark.parametrize("listed", [(), ("prod",), ("prod", "test"), ("prod", "stage", "test")])
def test_no_environment_is_removed_without_consent(render, listed):
    render({})
    before, spec = written(), {"environments": {name: {} for name in listed}}
    removed = {"prod", "stage"} - set(listed)
    rendered = render(spec)
    assert set(re.findall(r"the environment (\w+) will be removed", rendered.stderr)) == removed
    if removed:
        assert (rendered.returncode, written()) == (2, before)
    assert render(spec, "--yes").returncode == 0
    assert not [path for path in written() if removed & {path.parent.name, path.stem}]
