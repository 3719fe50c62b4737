"""Tests for the rendered manifests, with default and generated specs."""

import functools
import io
import json

import pytest
import yaml
from hypothesis import given, settings
from ruamel.yaml import YAML

from sturdis.deploy.gitops import tree
from sturdis.errors import SpecError
from sturdis.model import manifests
from sturdis.model.render import objects, yamltext
from sturdis.model.render.objects import GitSource
from sturdis.model.spec import Access, Engine, Spec, Storage
from sturdis.model.spec import file as specfile
from tests.support import valid_specs
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure

SOURCE = GitSource("ssh://git.local/app.git")


def render_tree(text: str = "") -> tree.FileTree:
    return tree.render_tree(specfile.read(text, source="sturdis.yaml"), SOURCE)


def render_pod_spec(spec: Spec):
    return objects.deployment(spec)["statefulset.yaml"]["spec"]["template"]["spec"]


def get_container(spec: Spec, name: str):
    return next(
        container_spec
        for container_spec in render_pod_spec(spec)["containers"]
        if container_spec["name"] == name
    )


def test_defaults_are_the_deployment_of_the_readme():
    manifests = objects.deployment(Spec())
    workload = manifests["statefulset.yaml"]
    assert workload["metadata"]["name"] == workload["metadata"]["namespace"] == "redis"
    assert workload["spec"]["replicas"] == 1
    assert [container_spec["name"] for container_spec in render_pod_spec(Spec())["containers"]] == [
        "redis",
        "redis-exporter",
    ]
    (port,) = manifests["service.yaml"]["spec"]["ports"]
    assert manifests["service.yaml"]["metadata"]["name"] == "redis"
    assert port["port"] == 6379
    (template,) = workload["spec"]["volumeClaimTemplates"]
    assert template["spec"]["storageClassName"] == "longhorn-replicated"
    assert template["spec"]["resources"] == {"requests": {"storage": "10Gi"}}
    assert get_container(Spec(), "redis-exporter")["ports"][0]["containerPort"] == 9121
    assert manifests["servicemonitor.yaml"]["spec"]["endpoints"][0]["interval"] == "30s"


def test_servers_services_do_not_select_the_backup_process():
    text = "archive: {store: 's3://jobs/redis'}\ntools: {image: 'sturdis:1'}"
    manifests = objects.deployment(parse(text, source="sturdis.yaml"))
    template = manifests["archive.yaml"]["spec"]["template"]
    selected = manifests["service.yaml"]["spec"]["selector"].items()
    assert not selected <= template["metadata"]["labels"].items()
    assert "repl-diskless-sync-delay 0" in manifests["configmap.yaml"]["data"]["redis.conf"]


def test_max_loss_reaches_server_and_backup_process():
    text = "archive: {store: 's3://jobs/redis', maxLoss: 10s}\ntools: {image: 'sturdis:1'}"
    manifests = objects.deployment(parse(text, source="sturdis.yaml"))
    (archiver,) = manifests["archive.yaml"]["spec"]["template"]["spec"]["containers"]
    assert "--keep 30d --max-loss 10" in " ".join(archiver["args"])
    assert "min-replicas-max-lag 4" in manifests["configmap.yaml"]["data"]["redis.conf"]


def test_claim_survives_statefulset_deletion_and_scaling():
    workload = objects.deployment(Spec())["statefulset.yaml"]["spec"]
    kept = {"whenDeleted": "Retain", "whenScaled": "Retain"}
    assert workload["persistentVolumeClaimRetentionPolicy"] == kept


def test_redis_conf_matches_up_but_listens_externally():
    conf = objects.deployment(Spec())["configmap.yaml"]["data"]["redis.conf"].splitlines()
    for line in (
        'bind "*" -::*', "port 6379", "dir /data", "appendonly yes", "appendfsync everysec",
        "maxmemory-policy noeviction", "maxmemory 644245094", 'save ""', "protected-mode no",
    ):  # fmt: skip
        assert line.replace('"*"', "*") in conf, line


@pytest.mark.parametrize(("environment", "size"), [("stage", "5Gi"), ("prod", "20Gi")])
def test_overlay_holds_only_differences(environment, size):
    below = f"apps/infrastructure/redis/overlays/{environment}/"
    files = {path: text for path, text in render_tree().items() if path.startswith(below)}
    assert list(files) == [below + "kustomization.yaml", below + "statefulset.patch.yaml"]
    (operation,) = yaml.safe_load(files[below + "statefulset.patch.yaml"])
    assert operation["path"].endswith("/resources/requests/storage")
    assert operation["value"] == size


def test_application_deploys_prod_from_the_repository():
    application = yaml.safe_load(render_tree()["apps/infrastructure/redis.yaml"])
    assert application["spec"]["source"] == {
        "repoURL": "ssh://git.local/app.git",
        "targetRevision": "main",
        "path": "apps/infrastructure/redis/overlays/prod",
    }
    assert "finalizers" not in application["metadata"]


def test_without_environments_the_base_is_deployed():
    application = yaml.safe_load(render_tree("environments: {}")["apps/infrastructure/redis.yaml"])
    assert application["spec"]["source"]["path"] == "apps/infrastructure/redis/base"


def test_supports_tree_in_a_repository_subfolder():
    file = specfile.read("", source="sturdis.yaml")
    files = tree.render_tree(file, GitSource("ssh://git.local/app.git", "deploy/eu"))
    application = yaml.safe_load(files["apps/infrastructure/redis.yaml"])
    path = "deploy/eu/apps/infrastructure/redis/overlays/prod"
    assert application["spec"]["source"]["path"] == path


def test_only_changed_settings_replace_the_pod():
    def annotations(text: str):
        spec = parse(text, source="sturdis.yaml")
        template = objects.deployment(spec)["statefulset.yaml"]["spec"]["template"]
        return template["metadata"]["annotations"]

    assert annotations("") == annotations("storage: {size: 11Gi}")
    assert annotations("") != annotations("persistence: {fsync: always}")


def test_pod_is_restricted_and_has_no_service_account_token():
    pod = render_pod_spec(Spec())
    assert pod["automountServiceAccountToken"] is False
    user = pod["securityContext"]
    assert user["runAsUser"] == 999
    assert user["runAsGroup"] == 999
    assert user["fsGroup"] == 999
    for container_spec in pod["containers"]:
        assert container_spec["securityContext"]["readOnlyRootFilesystem"] is True
        assert container_spec["securityContext"]["capabilities"] == {"drop": ["ALL"]}
        assert "runAsUser" not in container_spec["securityContext"]


def test_startup_probe_matches_the_annotated_budget():
    spec = parse("{memory: {limit: 8Gi}, storage: {size: 20Gi}}", source="sturdis.yaml")
    workload = objects.deployment(spec)["statefulset.yaml"]
    budget = workload["metadata"]["annotations"]["sturdis/startup-budget"]
    assert budget == "max(60 s, 8 x maxmemory 5153960755 B / 50000000 B/s) = 825 s"
    probe = get_container(spec, "redis")["startupProbe"]
    assert probe["failureThreshold"] * probe["periodSeconds"] == 825


def test_grace_period_exceeds_shutdown_time():
    assert render_pod_spec(Spec())["terminationGracePeriodSeconds"] == 30
    conf = objects.deployment(Spec())["configmap.yaml"]["data"]["redis.conf"]
    assert "shutdown-timeout 10" in conf


def test_manifests_reference_a_secret_key_per_user_and_no_password():
    spec = Spec(access=Access(password_secret="redis-auth"))  # the Secret's name
    redis = get_container(spec, "redis")
    exporter = get_container(spec, "redis-exporter")
    keys = {variable["name"]: variable["valueFrom"]["secretKeyRef"] for variable in redis["env"]}
    assert keys["REDISCLI_AUTH"] == {"name": "redis-auth", "key": "password"}
    assert set(keys) == {
        "REDISCLI_AUTH",
        "PREVIOUS_PASSWORD",
        "EXPORTER_PASSWORD",
        "STURDIS_PASSWORD",
    }
    assert {"name": "REDIS_USER", "value": "exporter"} in exporter["env"]
    volume = {"name": "run", "emptyDir": {"medium": "Memory", "sizeLimit": "1Mi"}}
    assert volume in render_pod_spec(spec)["volumes"]


def test_exporter_counts_the_queues_that_are_watched():
    def scripts(text: str) -> list[str]:
        spec = parse(text, source="sturdis.yaml")
        exporter = get_container(spec, "redis-exporter")
        assert "volumeMounts" in exporter
        env = {variable["name"]: variable.get("value", "") for variable in exporter["env"]}
        paths = env["REDIS_EXPORTER_SCRIPT"].split(",")
        files = objects.deployment(spec)["configmap.yaml"]["data"]
        script_names = [path.removeprefix("/etc/redis/") for path in paths]
        assert {name for name in files if name.endswith(".lua")} == set(script_names)
        return script_names

    assert scripts("") == ["every-queue.lua"]
    assert scripts("monitoring: {queues: [mails]}") == ["every-queue.lua", "queues.lua"]


def test_scanner_exemptions_are_dropped_when_the_config_fixes_them():
    def left_out(text: str) -> set[str]:
        spec = parse(text, source="sturdis.yaml")
        annotations = objects.deployment(spec)["statefulset.yaml"]["metadata"]["annotations"]
        return {
            value.split("=")[0] for key, value in annotations.items() if key.startswith("checkov")
        }

    digest = "@sha256:" + "0" * 64
    images = f"engine: {{image: redis{digest}}}\nmonitoring: {{exporter: {{image: e{digest}}}}}\n"
    assert len(left_out("")) == 5
    assert left_out("") - left_out("access: {networkPolicy: true}") == {"CKV2_K8S_6"}
    assert left_out("") - left_out(images) == {"CKV_K8S_43"}


def test_no_password_settings_without_a_secret():
    text = yamltext.dump_documents(objects.deployment(Spec()).values())
    assert "secretKeyRef" not in text
    assert "_PASSWORD" not in str(render_pod_spec(Spec()))


def test_network_policy_admits_labelled_pods_of_named_namespaces():
    spec = Spec(access=Access(network_policy=True, client_namespaces=("shop",)))
    clients, metrics = objects.deployment(spec)["networkpolicy.yaml"]["spec"]["ingress"]
    label = {"matchLabels": {"redis-client": "true"}}
    shop = {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}
    assert clients["from"] == [
        {"podSelector": label},
        {"namespaceSelector": shop, "podSelector": label},
    ]
    assert metrics["ports"][0]["port"] == "metrics"
    (prometheus,) = metrics["from"]
    assert prometheus["podSelector"] == {"matchLabels": {"app.kubernetes.io/name": "prometheus"}}


def test_exporter_leaks_no_password_or_value():
    (exporter,) = (
        item for item in render_pod_spec(Spec())["containers"] if item["name"] == "redis-exporter"
    )
    env = {item["name"]: item.get("value") for item in exporter["env"]}
    assert env["REDIS_EXPORTER_DISABLE_SCRAPE_ENDPOINT"] == "true"
    assert env["REDIS_EXPORTER_DISABLE_EXPORTING_KEY_VALUES"] == "true"


def test_shared_namespace_is_unchanged():
    manifests = objects.deployment(parse("namespace: default", source="sturdis.yaml"))
    assert "namespace.yaml" not in manifests
    with pytest.raises(SpecError, match="1 problem"):
        parse("namespace: kube-system", source="sturdis.yaml")


def test_claim_template_causes_no_argo_cd_drift():
    (template,) = objects.deployment(Spec())["statefulset.yaml"]["spec"]["volumeClaimTemplates"]
    # Kubernetes fills in the first two, and Argo CD does not.
    assert template["apiVersion"] == "v1"
    assert template["kind"] == "PersistentVolumeClaim"
    assert "status" not in template


def test_longhorn_class_is_rendered_separately_when_used():
    path = "apps/infrastructure/storage/longhorn-replicated.yaml"
    assert yaml.safe_load(render_tree()[path])["parameters"]["numberOfReplicas"] == "3"
    assert path not in render_tree("storage: {class: fast}")


def test_default_image_depends_on_engine():
    image = get_container(Spec(engine=Engine(kind="valkey")), "redis")["image"]
    assert image == "valkey/valkey:9.1.2"
    assert get_container(Spec(storage=Storage(size="1Ti")), "redis")["image"] == "redis:8.2.10"


@functools.cache
def parses_identically(text: str) -> bool:
    """Return whether YAML 1.1 and 1.2 read the same; many specs have a file in common."""
    return bool(
        yaml.load(text, yaml.CSafeLoader) == YAML(typ="safe", pure=True).load(io.StringIO(text))
    )


@pytest.mark.slow
@given(valid_specs.files())
@settings(max_examples=25)
def test_any_valid_config_parses_as_both_yaml_versions(file):
    for path, text in tree.render_tree(file, SOURCE).items():
        assert path.endswith(".md") or parses_identically(text), path
    for deployment in (file.base, *file.environments.values()):
        manifests = objects.deployment(deployment.spec)
        text = yamltext.dump_documents(manifests.values())
        assert list(yaml.load_all(text, yaml.CSafeLoader)) == json.loads(
            json.dumps(list(manifests.values()))
        )


@pytest.mark.slow
@given(valid_specs.files())
@settings(max_examples=25)
def test_bytes_are_the_same_with_and_without_libyaml(file):
    without = yamltext.make_dumper_class(yaml.SafeDumper)
    for manifest in objects.deployment(file.base.spec).values():
        assert yamltext.dump_document(manifest) == yamltext.dump_document(manifest, writer=without)


@given(valid_specs.files())
@settings(max_examples=20)
def test_objects_have_known_kinds_and_the_namespace(file):
    for manifest in objects.deployment(file.base.spec).values():
        kind = manifests.get_kind(manifest)
        assert manifest["metadata"].get("namespace") == (
            file.base.spec.namespace if kind.namespaced else None
        )


def test_checksums_cover_all_unshared_files():
    files = render_tree()
    shared = "apps/infrastructure/storage/longhorn-replicated.yaml"
    sums = tree.parse_checksums(tree.format_checksums(files))
    assert sums == {path: tree.file_digest(text) for path, text in files.items() if path != shared}
    assert shared in files


@pytest.mark.parametrize(
    "path", ["../x", "apps/infrastructure/../../x", "/etc/passwd", "x", "apps/infrastructure/\0"]
)
def test_checksum_paths_cannot_escape_the_tree(path):
    assert tree.parse_checksums(f"{'0' * 64}  {path}\n") == {}
