"""What `render` writes into a team's repository refers only to things that exist there."""

import re
import subprocess

import pytest
import yaml

from sturdis.deploy.gitops import run

APPLICATION = "apps/infrastructure/redis.yaml"


def git(folder, *args):
    identity = ("-c", "user.name=Team", "-c", "user.email=team@example.org")
    subprocess.run(["git", "-C", folder, *identity, *args], check=True, capture_output=True)


def create_repository(folder, branch="main", files=()):
    git(folder, "init", "-b", branch)
    git(folder, "remote", "add", "origin", "https://git.example/team.git")
    for path, text in dict(files).items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(text)
    git(folder, "add", "-A")
    git(folder, "commit", "--allow-empty", "-m", "Start")


def render(folder, config="", **options):
    (folder / "sturdis.yaml").write_text(config)
    return run.render(
        folder, spec_file=folder / "sturdis.yaml", confirm=lambda _plan: None, **options
    )


def read_revision(folder):
    return yaml.safe_load((folder / APPLICATION).read_text())["spec"]["source"]["targetRevision"]


@pytest.mark.parametrize(
    ("branch", "config", "revision"),
    [("main", "", "main"), ("trunk", "", "HEAD"), ("trunk", "gitops: {revision: main}", "main")],
)
def test_application_tracks_a_branch_that_exists_in_every_clone(tmp_path, branch, config, revision):
    create_repository(tmp_path, branch)
    render(tmp_path, config)
    assert read_revision(tmp_path) == revision
    git(tmp_path, "branch", "-m", "pull-7" if branch == "main" else "main")
    assert render(tmp_path, config).changes == ()


@pytest.mark.parametrize("config", ["profile: plain", "topology: sentinel\nname: jobs"])
def test_runbook_of_every_alert_is_in_the_repository(tmp_path, config):
    create_repository(tmp_path)
    render(tmp_path, config)
    (rules,) = tmp_path.glob("apps/*/*/base/prometheusrule.yaml")
    (group,) = yaml.safe_load(rules.read_text())["spec"]["groups"]
    for rule in group["rules"]:
        path, anchor = rule["annotations"]["runbook"].split("#")
        text = (tmp_path / path).read_text()
        assert f"\n### {anchor}\n" in text.lower()
    assert {*re.findall(r"\]\(([^)]*)\)", text)} <= {
        f"#{heading}" for heading in re.findall(r"### (.*)", text.lower())
    }


@pytest.mark.parametrize(
    ("name", "is_found"),
    [("prod-redis", True), ("eu-prod-redis-v2", True), ("stage-redis", False)],
)
def test_handwritten_server_is_found_under_its_kustomized_name(tmp_path, name, is_found):
    files = {
        "k8s/base/server.yaml": "{kind: StatefulSet, metadata: {name: redis}}",
        "k8s/prod/kustomization.yaml": "{namespace: jobs, namePrefix: prod-}",
        "k8s/eu/kustomization.yaml": "{namePrefix: eu-, nameSuffix: -v2}",
    }
    create_repository(tmp_path, files=files)
    plan = render(tmp_path, f"name: {name}\nnamespace: jobs\naccess: {{open: true}}")
    assert any("--prepare" in problem for problem in plan.problems) == is_found
