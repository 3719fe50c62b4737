"""`render` leaves out the password only if told to, and never adds one to old manifests unasked."""

import json
import re
import shutil

import pytest

from sturdis import api
from sturdis.deploy.gitops import previous_render, run
from sturdis.errors import SpecError
from sturdis.model.render import hand_over
from sturdis.model.render.passwords import Destination
from sturdis.model.spec import Access, Spec
from tests.support.running import sturdis

OPEN = {"access": {"open": True}}
CLOSED = {"access": {"passwordSecret": "auth"}}
CHOICES = ["access: {passwordSecret: redis-passwords}", "access: {open: true}"]

both_forms = pytest.mark.parametrize("helm", [False, True], ids=["tree", "chart"])


def render(folder, config, *, helm):
    file = folder / "sturdis.yaml"
    file.write_text(json.dumps({"profile": "plain", "gitops": {"application": False}} | config))
    return run.render(folder / "out", spec_file=file, confirm=lambda _plan: None, helm=helm)


def read_files(folder):
    return {path: path.read_text() for path in folder.rglob("*") if path.is_file()}


def find_secrets(folder, *, helm):
    if helm:
        files = read_files(folder / "out/charts")
        files = {path.relative_to(folder / "out").as_posix(): text for path, text in files.items()}
        names = previous_render.list_environments("redis", files)
        secrets = {previous_render.find_secret("redis", name, files) for name in names}
        return secrets - {Destination.OPEN}
    text = "".join(path.read_text() for path in (folder / "out/apps").rglob("*.yaml"))
    return set(re.findall(r"secretKeyRef:\s+\{?name: ([\w-]+)", text))


@both_forms
def test_new_output_uses_the_default_secret_and_prints_its_command_once(tmp_path, helm):
    (warning,) = render(tmp_path, {}, helm=helm).warnings
    assert ("Argo CD" if helm else "create secret generic redis-passwords") in warning
    assert find_secrets(tmp_path, helm=helm) == {"redis-passwords"}
    again = render(tmp_path, {}, helm=helm)
    assert (again.changes, again.warnings) == ((), ())


@both_forms
def test_open_output_has_no_secret_and_no_warning(tmp_path, helm):
    assert render(tmp_path, OPEN, helm=helm).warnings == ()
    assert find_secrets(tmp_path, helm=helm) == set()


@both_forms
@pytest.mark.parametrize("was_helm", [False, True], ids=["after-tree", "after-chart"])
def test_keeps_the_previous_secret_also_in_a_new_environment(tmp_path, was_helm, helm):
    render(tmp_path, CLOSED, helm=was_helm)
    plan = render(tmp_path, {"environments": {"prod": {}, "test": {}}}, helm=helm)
    assert ["with other names" in text for text in plan.warnings] == [True] * (was_helm != helm)
    assert find_secrets(tmp_path, helm=helm) == {"auth"}


@both_forms
@pytest.mark.parametrize("was_helm", [False, True], ids=["after-tree", "after-chart"])
@pytest.mark.parametrize("has_checksums", [False, True])
def test_asks_before_it_adds_a_password(tmp_path, has_checksums, was_helm, helm):
    render(tmp_path, OPEN, helm=was_helm)
    if not has_checksums:
        next(tmp_path.rglob("rendered.sha256")).unlink()
    before = read_files(tmp_path / "out")
    with pytest.raises(SpecError) as error:
        render(tmp_path, {}, helm=helm)
    assert re.findall(r"(?m)^  (.*)", error.value.do) == CHOICES
    assert read_files(tmp_path / "out") == before


@both_forms
def test_asks_only_about_the_environment_without_a_password(tmp_path, helm):
    stage = {"access": {"passwordSecret": None, "open": True}}
    render(tmp_path, CLOSED | {"environments": {"prod": {}, "stage": stage}}, helm=helm)
    with pytest.raises(SpecError, match="in the environment stage"):
        render(tmp_path, {"environments": {"prod": {}, "stage": {}}}, helm=helm)
    plan = render(tmp_path, {"environments": {"prod": {}, "stage": stage}}, helm=helm)
    assert not [change for change in plan.changes if "prod" in change.path]


@both_forms
def test_asks_if_the_directory_has_a_handwritten_deployment(tmp_path, helm):
    file = tmp_path / "out/apps/infrastructure/redis/redis.yaml"
    file.parent.mkdir(parents=True)
    file.write_text("{kind: StatefulSet, metadata: {name: redis}}")
    with pytest.raises(SpecError) as error:
        render(tmp_path, {}, helm=helm)
    assert "did not render" in error.value.why


def test_asks_if_the_previous_manifests_are_missing(tmp_path):
    render(tmp_path, CLOSED, helm=False)
    shutil.rmtree(tmp_path / "out/apps/infrastructure/redis/base")
    with pytest.raises(SpecError) as error:
        render(tmp_path, {}, helm=False)
    assert error.value.code == "spec.access"


@pytest.mark.slow
def test_stdout_needs_a_choice_unless_there_is_always_a_password(home):
    result = sturdis("render", "--stdout", "--yes")
    assert (result.returncode, result.stdout) == (2, "")
    assert all(choice in result.stderr for choice in CHOICES)
    assert "create secret generic redis-auth" in sturdis("render", "--as", "operator").stderr
    (home / "sturdis.yaml").write_text("topology: sentinel")
    result = sturdis("render", "--stdout")
    assert "name: redis-passwords" in result.stdout
    assert "create secret generic redis-passwords" in result.stderr


@pytest.mark.parametrize("is_open", [False, True])
def test_library_manifests_have_a_password_unless_open(is_open):
    stateful_set = api.deployment(Spec(access=Access(open=is_open)))["statefulset.yaml"]
    assert hand_over.get_password_secret(stateful_set) == (None if is_open else "redis-passwords")
