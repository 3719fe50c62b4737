"""A release keeps its name, namespace, volume and passwords (with a stand-in API server)."""

import base64
import shutil
from functools import cache

import pytest
import yaml

from sturdis.model.render import objects
from sturdis.model.spec import file as specfile
from tests.promises import releases
from tests.support.api_server import serve_objects
from tests.support.gitops_tools import helm, parse_release, render_chart

pytestmark = [pytest.mark.tier("helm"), pytest.mark.slow]

CLOSED = "access: {passwordSecret: auth}"
DEFAULT = "access: {passwordSecret: redis-passwords}"
OPEN = "access: {open: true}"
ARCHIVED = "archive: {store: s3://jobs/prod}\ntools: {image: 'sturdis:1'}"


@pytest.fixture(scope="module")
def charts(tmp_path_factory):
    return cache(
        lambda text: render_chart(f"environments: {{}}\n{text}", tmp_path_factory.mktemp("chart"))
    )


@pytest.fixture
def install(charts, tmp_path):
    def run(held, *args, config="", release="redis", namespace="redis"):
        with serve_objects(held, tmp_path, by_namespace=True) as kubeconfig:
            return helm(
                "template", release, charts(config), "-n", namespace, *args,
                "--dry-run=server", "--disable-openapi-validation", "--take-ownership",
                "--kubeconfig", kubeconfig,
            )  # fmt: skip

    return run


def make_object(kind, name, namespace="redis", **metadata):
    metadata |= {"name": name, "namespace": namespace}
    return {"apiVersion": "v1", "kind": kind, "metadata": metadata}


def make_stateful_set(text):
    spec = specfile.read(f"environments: {{}}\n{text}", source="sturdis.yaml").base.spec
    return objects.deployment(spec)["statefulset.yaml"]


def make_pod(text):
    return make_object("Pod", "redis-0") | {
        "spec": make_stateful_set(text)["spec"]["template"]["spec"]
    }


def make_service(name, namespace, *, chart="redis", release="queue", label=""):
    """Return the Service of a release in the namespace shop. Format 1 named no chart."""
    annotations = {"meta.helm.sh/release-name": release, "meta.helm.sh/release-namespace": "shop"}
    annotations |= {"sturdis/chart": chart} if chart else {}
    labels = {"app.kubernetes.io/name": label or name}
    return make_object("Service", name, namespace, annotations=annotations, labels=labels)


def locate(result):
    (metadata,) = (
        manifest["metadata"]
        for (kind, _name), manifest in parse_release(result).items()
        if kind == "StatefulSet"
    )
    return f"{metadata['namespace']}/{metadata['name']}"


def list_secrets(result):
    return {name: item for (kind, name), item in parse_release(result).items() if kind == "Secret"}


@pytest.mark.parametrize(
    ("release", "values", "expected"),
    [
        ("redis", "", "shop/redis"),
        ("queue", "", "shop/queue-redis"),
        ("queue", "nameOverride=jobs", "shop/queue-jobs"),
        ("queue", "fullnameOverride=jobs,namespaceOverride=data", "data/jobs"),
    ],
)
def test_names_follow_helm_conventions(charts, release, values, expected):
    assert locate(helm("template", release, charts(""), "-n", "shop", "--set", values)) == expected


def test_two_releases_share_no_object_and_no_selector(charts):
    first, second = (
        parse_release(helm("template", release, charts("topology: sentinel"), "-n", "shop"))
        for release in ("first", "second")
    )
    assert not first.keys() & second.keys()
    assert "first-redis" not in str(second)


@pytest.mark.parametrize("release", ["1st", "a" * 47, "a.b"])
def test_name_that_kubernetes_would_reject_is_refused(charts, release):
    assert "Set fullnameOverride" in helm("template", release, charts("")).stderr


OLD = make_service("redis", "redis", chart="")
RENAMED = make_service("jobs", "shop")
ALIAS = make_service("redis", "redis", chart="", label="shop")
MOVED = [
    make_service("jobs", "data"),
    make_object("ConfigMap", "queue-redis-location", "shop") | {"data": {"namespace": "data"}},
]
UPGRADES = {
    "alias-beside": ([RENAMED, make_service("redis", "shop", chart="")], "", "shop/jobs"),
    "alias-alone": ([ALIAS], "", "cannot find the Service"),
    "namespace-forgotten": (MOVED, "", "data/jobs"),
    "namespace-changed": (MOVED, "fullnameOverride=jobs,namespaceOverride=x", "runs as data/jobs"),
    "old-elsewhere": ([OLD], "", "redis/redis"),
    "old-renamed": ([OLD], "fullnameOverride=jobs", "the release runs as redis/redis"),
    "old-moved": ([OLD], "namespaceOverride=shop", "the release runs as redis/redis"),
    "override-forgotten": ([RENAMED], "", "shop/jobs"),
    "override-repeated": ([RENAMED], "fullnameOverride=jobs", "shop/jobs"),
    "override-changed": ([RENAMED], "nameOverride=x", "the release runs as shop/jobs"),
    "other-release": ([make_service("jobs", "shop", release="x")], "", "cannot find the Service"),
    "other-subchart": ([make_service("redis", "shop", chart="x")], "", "cannot find the Service"),
    "only-the-volume": (
        [make_object("PersistentVolumeClaim", "data-queue-redis-0", "shop") | {
            "spec": {"resources": {"requests": {"storage": "10Gi"}}}
        }],
        "",
        "shop/queue-redis",
    ),
}  # fmt: skip


@pytest.mark.parametrize(("held", "values", "expected"), UPGRADES.values(), ids=UPGRADES)
def test_upgrade_keeps_its_place_or_refuses(install, held, values, expected):
    result = install(held, "--is-upgrade", "--set", values, release="queue", namespace="shop")
    assert expected in (result.stderr if result.returncode else locate(result))
    assert bool(result.returncode) == (" " in expected)


def test_release_records_a_namespace_other_than_its_own(install):
    key = ("ConfigMap", "queue-redis-location")
    assert key not in parse_release(install([], release="queue", namespace="shop"))
    moved = install([], "--set", "namespaceOverride=data", release="queue", namespace="shop")
    record = parse_release(moved)[key]
    assert (record["metadata"]["namespace"], record["data"]) == ("shop", MOVED[1]["data"])


def test_upgrade_does_not_get_the_backup_of_another_server(install):
    result = install([RENAMED], "--is-upgrade", config=ARCHIVED, release="queue", namespace="shop")
    assert "belongs to the server redis/redis" in result.stderr


def test_secret_keeps_its_name_when_the_config_stops_naming_it(tmp_path):
    for config in (DEFAULT, "", "annotations: {team: mail}"):
        folder = render_chart(f"environments: {{}}\n{config}", tmp_path)
        text = helm("template", "app", folder).stdout
        assert "redis-passwords" in text
        assert "app-redis-passwords" not in text


def test_reinstall_does_not_silently_leave_a_volume_behind(install):
    held = [make_object("PersistentVolumeClaim", "data-redis-0")]
    refusal = install(held, release="queue").stderr
    keep, confirm = (part.split()[0].rstrip(".") for part in refusal.split("use --set ")[1:])
    assert locate(install(held, "--set", keep, release="queue")) == "redis/redis"
    assert locate(install(held, "--set", confirm, release="queue")) == "redis/queue-redis"
    assert locate(install([*held, OLD], release="queue")) == "redis/queue-redis"


@pytest.mark.parametrize(
    "config", [ARCHIVED, "storage: {existingClaim: old}"], ids=["backup", "claim"]
)
def test_second_server_does_not_get_the_backup_or_claim_of_the_first(charts, config):
    assert locate(helm("template", "redis", charts(config), "-n", "redis")) == "redis/redis"
    refusal = helm("template", "redis", charts(config), "-n", "preview").stderr
    assert "belongs to the server redis/redis" in refusal


def test_chart_that_replaces_format_1_keeps_its_names_without_a_cluster(tmp_path):
    samples = releases.FOLDER / "0.7.0/samples"
    shutil.copytree(samples / "chart", tmp_path, dirs_exist_ok=True)
    before = locate(helm("template", "app", tmp_path / "charts/jobs", "-n", "other"))
    for labels in ("", "annotations: {team: mail}"):
        folder = render_chart(f"{(samples / 'spec.yaml').read_text()}\n{labels}", tmp_path)
        assert locate(helm("template", "app", folder, "-n", "other")) == before
    assert not (folder / "environments").exists()


def test_install_creates_random_passwords_outside_the_release(install):
    secrets = [list_secrets(install([], release="queue"))["queue-redis-passwords"] for _ in "ab"]
    passwords = [base64.b64decode(text) for secret in secrets for text in secret["data"].values()]
    assert len({password for password in passwords if len(password) >= 32}) == 6
    assert secrets[0]["metadata"]["annotations"]["helm.sh/hook"] == "pre-install,pre-upgrade"


def test_existing_or_named_secret_is_never_rendered(install):
    assert list_secrets(install([make_object("Secret", "redis-passwords")])) == {}
    assert list_secrets(install([], "--set", "access.passwordSecret=auth")) == {}
    assert list_secrets(install([], config=DEFAULT)) == {}
    assert list_secrets(install([], config=OPEN)) == {}


def test_renders_without_a_cluster_are_equal_and_need_a_secret(charts):
    first, second = (helm("template", "queue", charts(""), "-n", "shop") for _ in "ab")
    assert first.stdout == second.stdout
    assert list_secrets(first) == {}
    assert "kubectl -n shop create secret generic queue-redis-passwords" in first.stdout


SERVING = make_stateful_set(DEFAULT) | {"status": {"readyReplicas": 1}}
RUNNING = make_pod(DEFAULT) | {"status": {"phase": "Running"}}
PASSWORDS = {
    "same": ("", "", [make_stateful_set(DEFAULT)], ""),
    "secret-deleted": ("", "", [SERVING], "of the running server is missing"),
    "deleted-unready": ("", "", [RUNNING], "of the running server is missing"),
    "waiting-for-secret": ("", "", [RUNNING | {"status": {"phase": "Pending"}}], ""),
    "closed": ("", "", [make_stateful_set(CLOSED)], "access.passwordSecret=auth"),
    "closed-given": ("", "access.passwordSecret=auth", [make_stateful_set(CLOSED)], ""),
    "closed-meant": (OPEN, "", [make_stateful_set(CLOSED)], ""),
    "emptied": ("", "access.passwordSecret=", [make_stateful_set(DEFAULT)], "passwordSecret"),
    "open": ("", "", [make_stateful_set(OPEN)], "the running server has no password"),
    "open-given": ("", "access.passwordSecret=auth", [make_stateful_set(OPEN)], ""),
    "open-meant": (CLOSED, "", [make_stateful_set(OPEN)], ""),
    "sentinel": ("topology: sentinel", "", [make_stateful_set("topology: sentinel")], ""),
    "growing-closed": ("", "", [make_pod(CLOSED)], "access.passwordSecret=auth"),
    "growing-open": ("", "", [make_pod(OPEN)], "the running server has no password"),
}


@pytest.mark.parametrize(("config", "values", "held", "refusal"), PASSWORDS.values(), ids=PASSWORDS)
def test_changing_the_password_must_be_explicit(install, config, values, held, refusal):
    result = install(held, "--set", values, config=config)
    assert bool(result.returncode) == bool(refusal), result.stderr
    assert refusal in result.stderr


@pytest.mark.parametrize(
    ("config", "values", "expected"),
    [
        ("", "", "kubectl -n shop get secret queue-redis-passwords"),
        ("", "access.networkPolicy=namespaces", "shop/queue-redis-client=true"),
        (OPEN, "", "WARNING: there is no password"),
    ],
)
def test_notes_say_how_to_connect(charts, tmp_path, config, values, expected):
    # Only `install` prints the notes, and it needs a cluster.
    folder = shutil.copytree(charts(config), tmp_path / "redis")
    notes = f'{{{{ define "notes" }}}}{(folder / "templates/NOTES.txt").read_text()}{{{{ end }}}}'
    (folder / "templates/notes.yaml").write_text(notes + 'text: {{ include "notes" . | toJson }}')
    result = helm(
        "template", "queue", folder, "-n", "shop", "--set", values, "-s", "templates/notes.yaml"
    )
    text = yaml.safe_load(result.stdout)["text"]
    assert "queue-redis.shop.svc.cluster.local:6379" in text
    assert expected in text
