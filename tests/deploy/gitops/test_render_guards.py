"""`render` over an earlier tree or chart, when the server would not get its data."""

import json
import re
import shutil
from pathlib import Path

import pytest
import yaml

from sturdis import api
from sturdis.model.spec import Spec
from tests.promises import releases
from tests.support.running import sturdis

GIT = {"gitops": {"repoURL": "ssh://git.local/app.git"}}
ARCHIVED = {"archive": {"store": "s3://bucket/prod"}, "tools": {"image": "sturdis:1"}}


@pytest.fixture(params=[(), ("--helm",)], ids=["tree", "chart"])
def render(request, home):
    def run(spec, *args, file="sturdis.yaml"):
        (home / file).write_text(json.dumps(GIT | spec))
        return sturdis("render", "-o", "out", "--spec", file, *request.param, *args)

    return run


def read_output_files():
    return {path: path.read_bytes() for path in Path("out").rglob("*") if path.is_file()}


@pytest.mark.slow
def test_orphaning_a_volume_requires_confirmation(render):
    assert render({}).returncode == 0
    for values in Path("out").glob("charts/*/values.yaml"):
        # A release has its own namespace, unless the chart replaces one of format 1.
        assert "migrate" not in render({"namespace": "other"}, "--check").stderr
        values.write_text("fullnameOverride: redis")
        assert render({}, "--yes").returncode == 0
    before = read_output_files()
    for change, expected in [
        ({"namespace": "other"}, "sturdis migrate"),
        ({"name": "jobs"}, "sturdis migrate"),
        ({"environments": {}, "namespace": "other"}, "prod to base: redis/redis changes to"),
        ({"engine": {"image": "redis:7.0.15"}}, "cannot read"),
        ({"engine": {"kind": "valkey"}}, "cannot read"),
    ]:
        result = render(change)
        assert result.returncode == 2, change
        assert expected in result.stderr, change
        assert "--yes" in result.stderr
        assert read_output_files() == before
    assert render({"name": "jobs"}, "--yes").returncode == 0
    assert render({"name": "jobs"}, "--check").returncode == 0


@pytest.mark.slow
def test_second_config_is_not_a_rename_and_moved_config_is_not_a_change(render):
    assert render({}).returncode == 0
    assert render({"name": "two"}, file="two.yaml").returncode == 0
    assert render({}, "--check", file="moved.yaml").returncode == 0


@pytest.mark.slow
def test_rendering_over_a_copied_tree_keeps_the_original(render):
    assert render({}).returncode == 0
    original = read_output_files()
    (checksum_file,) = Path("out").rglob("rendered.sha256")
    shutil.copytree(checksum_file.parent, checksum_file.parent.with_name("two"))
    assert (
        render({"name": "two", "access": {"open": True}}, "--yes", file="two.yaml").returncode == 0
    )
    assert original.keys() - read_output_files().keys() == set()


@pytest.mark.slow
def test_another_config_replaces_a_tree_only_after_confirmation(render):
    assert render({"labels": {"team": "jobs"}}, file="kept.yaml").returncode == 0
    before = read_output_files()
    result = render({})
    assert result.returncode == 2
    assert read_output_files() == before
    assert "--spec kept.yaml" in " ".join(result.stderr.split())
    Path("kept.yaml").unlink()
    assert render({}).returncode == 0


@pytest.mark.slow
def test_dropping_an_existing_claim_requires_confirmation(render):
    assert render({"storage": {"existingClaim": "old"}, "environments": {}}).returncode == 0
    result = render({"environments": {}})
    assert result.returncode == 2
    assert "the PVC old" in result.stderr


@pytest.mark.slow
def test_warns_of_dropped_backup_process_other_environment_and_old_server(render):
    old = {"engine": {"image": "redis:6.2.14"}}
    assert "is too old and will not start" in render(old | ARCHIVED, "--env", "stage").stderr
    result = render({})
    assert result.returncode == 0
    assert "prod: this change removes the backup process" in result.stderr
    assert "changes from stage to prod" in result.stderr
    assert "cannot be rolled back" in result.stdout


@pytest.mark.slow
def test_chart_warns_of_a_narrower_network_policy(home):
    samples = releases.FOLDER / "0.7.0/samples"
    shutil.copytree(samples / "chart", home / "out")
    shutil.copy(samples / "spec.yaml", home / "sturdis.yaml")
    path = home / "out/charts/jobs/environments/prod.yaml"
    objects = list(yaml.safe_load_all(path.read_text()))
    policy = next(manifest for manifest in objects if manifest["kind"] == "NetworkPolicy")
    policy["spec"]["ingress"].append({"ports": [{"port": "metrics"}]})  # as early releases had it
    path.write_text(yaml.safe_dump_all(objects))
    assert "becomes stricter" in sturdis("render", "--helm", "-o", "out", "--check").stderr


@pytest.mark.slow
def test_profile_change_needs_confirmation_and_excludes_topology_change(render):
    plain = {"profile": "plain"}
    assert render({"topology": "sentinel"}).returncode == 0
    result = render(plain)
    assert result.returncode == 2
    assert "first deploy profile: full" in result.stderr
    assert render({}).returncode == 0
    assert "removes the startup check for damaged files" in render(plain).stderr
    assert render(plain | {"engine": {"image": "redis:7.0.15"}}).returncode == 2
    assert "--prepare" not in render({}).stderr


@pytest.mark.slow
def test_old_plain_server_needs_prepare_before_restart(render):
    plain = {"profile": "plain"}
    render(plain)
    for sums in Path("out").glob("charts/*/rendered.sha256"):  # format 1 has the objects
        path = sums.with_name("environments") / "prod.yaml"
        path.parent.mkdir()
        path.write_text(yaml.safe_dump_all(api.deployment(Spec(profile="plain")).values()))
        sums.write_text(f"{sums.read_text()}0  {path.relative_to('out')}\n")
    for path, text in read_output_files().items():
        path.write_bytes(text.replace(b"first-load.sock", b""))
    assert "apply --spec sturdis.yaml --prepare --env prod" in render(plain, "--yes").stderr
    assert "--prepare" not in render(plain | {"memory": {"limit": "2Gi"}}).stderr


@pytest.mark.slow
@pytest.mark.parametrize("listed", [(), ("prod",), ("prod", "test"), ("prod", "stage", "test")])
def test_no_environment_is_removed_without_confirmation(render, listed):
    render({})
    before = read_output_files()
    spec = {"environments": {name: {} for name in listed}}
    removed = {"prod", "stage"} - set(listed)
    rendered = render(spec)
    assert set(re.findall(r"the environment (\w+) will be removed", rendered.stderr)) == removed
    if removed:
        assert rendered.returncode == 2
        assert read_output_files() == before
    assert render(spec, "--yes").returncode == 0
    assert not [path for path in read_output_files() if removed & {path.parent.name, path.stem}]


@pytest.mark.slow
def test_environment_without_a_secret_gets_the_default_one(render):
    environments = {"stage": {}, "prod": {"access": {"passwordSecret": None}}}
    result = render({"access": {"passwordSecret": "auth"}, "environments": environments})
    assert result.stderr.count("warning: ") == 1
    assert "redis-passwords" in "".join(map(bytes.decode, read_output_files().values()))


@pytest.mark.slow
def test_switching_to_an_environment_with_another_topology_needs_prepare(render):
    spec = {"environments": {"prod": {}, "replicated": {"topology": "sentinel"}}}
    render(spec, "--env", "replicated")
    warnings = render(spec).stderr
    assert "replicated to prod: this change replaces three servers with one" in warnings
    assert "--prepare --env prod" in warnings


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [((), ("--helm",)), (("--helm",), ())])
@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, []),
        ({"namespace": "other"}, ["redis/redis changes to"]),
        ({"engine": {"image": "redis:7.0.15"}}, ["cannot read"]),
    ],
)
def test_warns_if_a_chart_and_a_tree_cannot_share_their_data(home, first, second, change, expected):
    for spec, options in (({}, first), (change, second)):
        (home / "sturdis.yaml").write_text(json.dumps(GIT | spec))
        result = sturdis("render", "-o", "out", *options)

    assert result.returncode == 0
    pattern = r"if this replaces .*(redis/redis changes to|cannot read)"
    assert set(re.findall(pattern, result.stderr)) == set(expected)
    assert "with other names starts on an empty volume" in " ".join(result.stderr.split())


@pytest.mark.slow
def test_does_not_warn_if_every_environment_sets_a_password(render):
    result = render({"environments": {"prod": {"access": {"passwordSecret": "auth"}}}})
    assert "warning" not in result.stderr


@pytest.mark.slow
def test_rename_is_noticed_in_a_checkout_with_windows_line_endings(render):
    assert render({}).returncode == 0
    for path in Path("out").rglob("rendered.sha256"):
        path.write_bytes(path.read_bytes().replace(b"\n", b"\r\n"))

    assert render({"name": "jobs"}).returncode == 2
