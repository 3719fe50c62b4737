"""A takeover reports every difference, and the suggested config removes those it can."""

import random
from dataclasses import replace

import pytest

from sturdis.deploy.apply.comparison import secrets
from sturdis.deploy.apply.comparison.inventory import Admission
from sturdis.deploy.apply.comparison.server_config import build_unavailable
from sturdis.errors import ClusterError, SpecError
from sturdis.model.facts import Unavailable
from sturdis.model.manifests import CONFIG_MAP, Ref
from tests.support.old_deployment import DEFAULTS, PASSWORD, OldDeployment, make_object, read_spec

pytestmark = pytest.mark.pure

IN_TIER = {"matchExpressions": [{"key": "tier", "operator": "In", "values": ["1"]}]}
OLD_CONFIG = {Ref(CONFIG_MAP, "redis-config", "redis"): make_object("ConfigMap", "redis-config")}

KEEPABLE = {
    "setting/appendfsync": lambda old: old.settings.update(appendfsync="always"),
    "setting/next-years-setting": lambda old: old.settings.update({"next-years-setting": "yes"}),
    "service/second": lambda old: old.add("Service", "second", selector={"app": "redis"}),
    "networkpolicy/workers": lambda old: old.add(
        "NetworkPolicy", "workers", podSelector={}, egress=[{"to": [{"podSelector": IN_TIER}]}]
    ),
    "meshpolicy/strict": lambda old: old.add("MeshPolicy", "strict", targets=[{"pods": IN_TIER}]),
    "annotation/backup": lambda old: old.annotations.update(backup="true"),
    "pod/imagePullSecrets": lambda old: old.pod.update(imagePullSecrets=[{"name": "pull"}]),
    "configmap/redis-config": lambda old: old.live.update(OLD_CONFIG),
    "resourcequota/team/requests.memory": lambda old: old.add_quota("1Gi"),
    "namespace/podSecurity": lambda old: old.add("CronJob", "report"),
    "nodes": OldDeployment.add_taint,
}

NOT_KEEPABLE = {
    "user/worker": lambda old: old.users.append("user worker on #ab ~* &* +@all"),
    "user/default": lambda old: old.users.append("user default on nopass ~bull:* &* +@all"),
    "user/default/passwords": lambda old: old.users.append("user default on #a #b ~* &* +@all"),
    "modules": lambda old: old.server.update(modules=["ReJSON"]),
    "setting/bind": lambda old: old.settings.update(bind="127.0.0.1"),
    "pod/nextYearsField": lambda old: old.pod.update(nextYearsField=PASSWORD),
    "pod/lifecycle": lambda old: old.container.update(lifecycle={"preStop": PASSWORD}),
    "pod/hostPort": lambda old: old.container["ports"][0].update(hostPort=6379),
    "container/tunnel": lambda old: old.pod["containers"].append({"name": "tunnel", "image": "t"}),
    "annotation/check": lambda old: old.annotations.update(check=f'{{"p":"{PASSWORD}"}}'),
    "service/redis/type": lambda old: old.service.update(type="LoadBalancer"),
    "service/redis/7000": lambda old: old.service["ports"].append({"port": 7000}),
    "service/helm": lambda old: old.add("Service", "helm", selector=old.labels),
    "service/named/db": lambda old: old.add(
        "Service",
        "named",
        selector={"statefulset.kubernetes.io/pod-name": "redis-0"},
        ports=[{"port": 6379, "targetPort": "db"}],
    ),
    "admission": lambda old: old.inventory.update(admission=Admission(rejection="unsigned image")),
}


def test_ordinary_deployment_is_not_refused():
    old = OldDeployment()
    old.settings["hz"] = "20"
    old.add("Service", "web", selector={"app": "web"})
    old.add_quota("1056Mi")  # enough once the old pod is gone
    comparison = old.compare(read_spec())
    assert comparison.blocking == []
    assert comparison.unchecked == ()
    assert "setting/hz" in {difference.id for difference in comparison.differences}


@pytest.mark.parametrize("seed", range(30))
def test_takeover_error_lists_all_differences_with_suggested_config(seed):
    rng = random.Random(seed)  # noqa: S311
    changes = KEEPABLE | NOT_KEEPABLE
    chosen = rng.sample(sorted(changes), rng.randint(1, 12))
    old = OldDeployment()
    for name in chosen:
        changes[name](old)
    own_line = "pod: {lostNodeSeconds: 30}"
    spec = read_spec(own_line)
    assert old.list_blocking(own_line) == set(chosen)

    error = old.refuse(spec)

    assert isinstance(error, ClusterError)
    assert error.code == "cluster.unsafe_change"
    assert all(f"- {name}: " in error.why for name in chosen)
    assert PASSWORD not in error.why + error.do
    lines = [line.strip() for line in error.do.splitlines() if line.startswith("  ")]
    assert read_spec(*lines).pod.lost_node_seconds == 30
    assert old.list_blocking(*lines) == NOT_KEEPABLE.keys() & chosen
    assert old.list_blocking(*(line.removeprefix("# ") for line in lines)) == set()


def test_full_node_is_rejected_until_the_limit_is_lowered():
    old = OldDeployment()
    container = {"resources": {"requests": {"memory": "7Gi"}}}
    old.inventory["all_pods"] = [
        make_object("Pod", "large", nodeName="node1", containers=[container])
    ]
    assert old.list_blocking() == {"nodes/memory"}
    spec = read_spec()
    lines = old.suggest(spec).lines
    assert old.list_blocking(*lines) == set()


@pytest.mark.parametrize("cluster_ip", ["None", "10.0.0.7"])
def test_dns_name_of_the_old_pod_is_kept(cluster_ip):
    old = OldDeployment()
    old.add("Service", "db", clusterIP=cluster_ip)
    assert old.list_blocking() == ({"pod/dnsName"} if cluster_ip == "None" else set())
    lines = old.suggest(read_spec()).lines
    assert ("serviceName: db" in "".join(lines)) == (cluster_ip == "None")
    assert old.list_blocking(*lines) == set()


@pytest.mark.parametrize(
    ("line", "server", "expected"),
    [
        (
            "access: {networkPolicy: true}",
            {"clients": [{"addr": "10.0.0.9:1"}]},
            "access.networkPolicy",
        ),
        ("access: {networkPolicy: true}", {"clients": [{"addr": "[::1]:1"}]}, ""),
        ("access: {passwordSecret: a}", {"command_calls": {"keys": 500}}, "user/default/commands"),
        ("access: {passwordSecret: a}", {"command_calls": {"config|get": 500, "keys": 1}}, ""),
    ],
)
def test_new_restrictions_are_rejected_only_if_they_affect_clients(line, server, expected):
    old = OldDeployment()
    old.server = server
    assert old.list_blocking(line) == set(expected.split())


def test_service_must_not_select_the_other_pods_of_the_deployment():
    old = OldDeployment()
    KEEPABLE["service/second"](old)
    watch = ("monitoring: {watch: {secret: urls}}", 'tools: {image: "sturdis:1"}')
    assert old.list_blocking("labels: {app: redis}", *watch) == {"service/second/endpoints"}
    assert old.list_blocking("pod: {labels: {app: redis}}", *watch) == set()


@pytest.mark.parametrize("field", ["admission", "all_pods", "nodes", "volume", "policy_violations"])
def test_unreadable_settings_are_reported_as_unchecked(field):
    old = OldDeployment()
    old.inventory[field] = Unavailable("forbidden")
    (unchecked,) = old.compare(read_spec()).unchecked
    assert unchecked.endswith(": forbidden")


@pytest.mark.parametrize("source", ["ConfigMap", "arguments", "script"])
def test_unreachable_server_is_rejected_and_judged_by_its_manifests(source):
    settings = {
        "appendfsync": "always",
        "databases": "32",
        "port": "6380",
        "requirepass": PASSWORD,
        "next-years-setting": '"yes"',
    }
    lines = [*map(" ".join, settings.items()), f"rename-command CONFIG {PASSWORD}"]
    old = OldDeployment()
    if source == "ConfigMap":
        old.inventory["conf_files"] = ["\n".join((*lines, "# appendfsync no"))]
    elif source == "arguments":
        old.container["args"] += [word for line in lines for word in f"--{line}".split()]
    else:
        old.container["args"] = [f"redis-server --{' --'.join(lines[::-1])}; echo {PASSWORD}"]
    server = replace(build_unavailable(Unavailable("connection refused")), reference=DEFAULTS)
    comparison = old.compare(read_spec(), server)
    expected = {"server", *(f"setting/{name}" for name in settings)}
    assert {item.id for item in comparison.blocking} == expected
    assert "the server's settings" in comparison.unchecked[0]
    assert PASSWORD not in repr(comparison)


@pytest.mark.parametrize(("command", "is_kept"), [("flushall", True), ("eval", False)])
def test_restriction_that_the_new_server_also_has_is_not_refused(command, is_kept):
    old = OldDeployment()
    old.users = [f"user default on #a ~* &* +@all -{command}"]
    old.server = {"renamed_commands": [command]}
    lost = {"user/default", "setting/rename-command"}
    assert old.list_blocking("access: {passwordSecret: a}") == (set() if is_kept else lost)
    assert old.list_blocking("access: {passwordSecret: a}", "profile: plain") == lost


def test_every_referenced_secret_must_exist():
    spec = read_spec(
        'archive: {store: "s3://jobs/a", secret: bucket, caSecret: ca, keySecret: key}',
        'tools: {image: "sturdis:1"}',
        "access: {tlsSecret: tls}",
        "pod: {pullSecrets: [pull]}",
    )
    names = ("bucket", "ca", "key", "tls", "pull")
    complete = dict.fromkeys(names, frozenset({"ca.crt", "key", "tls.crt", "tls.key"}))
    assert not [*secrets.check_secrets(spec, complete, is_takeover=True)]
    for name, keys in (*((name, None) for name in names), ("tls", frozenset({"tls.crt"}))):
        (difference,) = secrets.check_secrets(spec, complete | {name: keys}, is_takeover=True)
        assert difference.id == f"secret/{name}"
        assert difference.is_blocking is True


@pytest.mark.parametrize(
    "setting",
    [
        "dir: /tmp",
        'appendonly: "no"',
        f"requirepass: {PASSWORD}",
        f'masterauth: "{PASSWORD}#"',
        'hz: "1\\ndir /"',
        '"dir\\n": /tmp',
    ],
)
def test_settings_that_could_lose_data_or_leak_a_password_are_rejected(setting):
    with pytest.raises(SpecError) as error:
        read_spec(f"engine: {{settings: {{{setting}}}}}")
    assert "line 2" in error.value.why
    assert PASSWORD not in error.value.why
