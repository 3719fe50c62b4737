"""A handwritten deployment is taken over with one restart and no lost job, or refused beforehand.

A refusal has a true reason, and its advice works. `kubectl apply` is a stand-in for Argo CD's
sync here; test_takeover_gitops.py has the real one.
"""

import json
import random
import re
import time
from dataclasses import dataclass
from itertools import takewhile

import pytest
import yaml

from tests.cluster.applying import ApplyRunner, extract_commands, run_in_shell
from tests.cluster.handwritten import (
    PASSWORD,
    PLACEMENT,
    REDIS_7,
    SECRET,
    SETTINGS,
    SURROUNDINGS,
    VALKEY,
    HandwrittenDeployment,
)
from tests.cluster.plain_client import PlainClient
from tests.support.servers import wait_until

POD = "redis-0"
MOMENTS = ("never", "after prepare", "after the push", "after the StatefulSet is deleted")


@dataclass(frozen=True)
class Case:
    old: HandwrittenDeployment
    profile: str
    route: str
    replaced: str
    """When the old pod is deleted, as by a drain."""


def generate_case(seed):
    rng = random.Random(seed)  # noqa: S311
    route = "adopt" if seed % 3 == 0 else "git"
    moments = MOMENTS[:2] if route == "adopt" else MOMENTS
    profile = rng.choice(("plain", "full"))
    return Case(HandwrittenDeployment.generated(rng), profile, route, moments[seed % len(moments)])


def make_case(name, route, *, profile="full", replaced="never", is_thorough=True, **fields):
    case = Case(HandwrittenDeployment(**fields), profile, route, replaced)
    return pytest.param(case, id=name, marks=[pytest.mark.thorough] * is_thorough)


CONFIG_MAP_VARIANT = {
    "image": REDIS_7, "fs_group": 1000, "has_config_map": True, "password": "argument",
}  # fmt: skip

CASES = [
    make_case(
        "root-with-fsgroup", "git", profile="plain", replaced="after prepare", is_thorough=False,
        user=0, volume="redis-data", settings=SETTINGS, surroundings=SURROUNDINGS,
    ),
    make_case(
        "too-large-with-password", "adopt", is_thorough=False, user=1000, data_megabytes=90,
        settings=SETTINGS, has_acl_user=True, surroundings=("second service",),
        **CONFIG_MAP_VARIANT,
    ),
    make_case(
        "shared-namespace", "git", replaced="after the push", user=0, surroundings=("neighbor",),
        **CONFIG_MAP_VARIANT,
    ),
    make_case("second-service", "adopt", user=0, surroundings=("headless", "second service")),
    make_case("quota", "adopt", profile="plain", user=0, surroundings=("quota", "placement")),
    make_case(
        "settings", "git", settings=SETTINGS, surroundings=("headless",), **CONFIG_MAP_VARIANT
    ),
    make_case("acl-user", "adopt", user=0, password="argument", has_acl_user=True),
    make_case("restart-after-push", "git", replaced="after the push", **CONFIG_MAP_VARIANT),
    *(
        pytest.param(generate_case(n), id=f"seed-{n}", marks=pytest.mark.thorough)
        for n in range(12)
    ),
]  # fmt: skip


def true_reasons(old):
    """Return what refusals may say about a deployment, given the test's first spec."""
    reasons = {
        "cannot be renamed": old.volume != "data",
        "requests 2Gi": old.size != "1Gi",
        "uses the storage class": old.is_host_path,
        "ignores fsGroup": old.is_host_path and old.user != 999,
        "does not fit": old.data_megabytes > 69,
        "redis-0 runs valkey": old.image == VALKEY,
        "remove its password": old.password,
        "Secret redis-passwords": old.password,
    }
    return [reason for reason, is_true in reasons.items() if is_true]


def required_differences(case):
    """Return the differences that must be refused."""
    old = case.old
    differences = {
        **{f"setting/{name}:": name != "maxmemory" for name in old.kept_settings()},
        "user/worker:": old.has_acl_user,
        "configmap/redis-config:": old.has_config_map and case.profile == "full",
        "service/redis-client:": "second service" in old.surroundings,
        "networkpolicy/only-neighbors:": "policy" in old.surroundings,
        "resourcequota/team/requests.memory:": "quota" in old.surroundings,
        "access/password:": case.route == "git" and not old.password,
        "namespace/podSecurity:": case.route == "git",  # the client shares the namespace
    }
    return [name for name, is_required in differences.items() if is_required]


def list_problems(error):
    """Return the problems in a refusal, without the differences that do not block."""
    first, *rest = error["why"].splitlines()
    listed = list(takewhile(lambda line: line.startswith("- "), rest))
    return listed or [f"{error['what']}: {first}"]


class Takeover:
    def __init__(self, applying: ApplyRunner, case: Case):
        self.applying = applying
        self.case = case
        self.sections = {"profile": case.profile, "access": {}}
        # kubectl stands in for the sync, and a parallel test may have an Application of this name.
        self.sections["gitops"] = {"application": False}
        if "quota" in case.old.surroundings:
            self.sections["memory"] = {"limit": "512Mi"}
        self.refusals = []
        self.old_pods = {self.pod()["metadata"]["uid"]}
        applying.spec(**self.sections)

    def pod(self):
        return self.applying.get("pod", POD)

    def has_new_pod(self):
        """List the pods, because none exists between the old pod and its replacement."""
        pods = self.applying.get("pods", f"--field-selector=metadata.name={POD}")["items"]
        return any(len(pod["spec"]["containers"]) == 2 for pod in pods)

    def redis(self, *args):
        login = ("--no-auth-warning", "-a", PASSWORD) if self.case.old.password else ()
        return self.applying.redis(*login, *args)

    def until_accepted(self, *args):
        """Run apply, and follow the advice of each refusal."""
        while (result := self.applying.run("--yes", "--json", *args)).returncode:
            assert PASSWORD not in result.stdout + result.stderr
            error = json.loads(result.stdout)["error"]
            reasons = (*true_reasons(self.case.old), *required_differences(self.case))
            for problem in list_problems(error):
                assert any(reason in problem for reason in reasons), error
            assert error not in self.refusals, error["why"] + error["do"]
            assert self.pod()["metadata"]["uid"] in self.old_pods
            self.refusals.append(error)
            self.follow(error["do"])
        assert PASSWORD not in result.stdout + result.stderr
        return json.loads(result.stdout)

    def paste(self, lines):
        self.sections |= yaml.safe_load("\n".join(lines)) or {}
        self.applying.spec(**self.sections)

    def follow(self, advice):
        for line in extract_commands(advice):
            if line == "# takeover: {accept: [user/worker]}":  # no client logs in with it
                self.paste([line.removeprefix("# ")])
            elif re.match(r"\w+: \{", line):
                self.paste([line])
            elif not line.startswith("sturdis migrate"):  # the alternative to a takeover
                # One case mistypes the password: that is refused too, with advice that corrects it.
                is_mistyped = self.case.old.data_megabytes > 69 and " create " in line
                password = "wrong" if is_mistyped else PASSWORD
                result = run_in_shell(f"REDISCLI_AUTH={password}; {line}", self.applying.folder)
                assert result.returncode == 0, result.stderr

    def read_settings(self):
        names = self.case.old.kept_settings()
        if "quota" in self.case.old.surroundings:  # its config file allows more memory
            names.pop("maxmemory", None)
        return [self.redis("config", "get", name) for name in names]

    def assert_surroundings_work(self):
        surroundings = self.case.old.surroundings
        pod = self.pod()
        if "policy" in surroundings:
            assert pod["metadata"]["labels"]["app"] == "redis"
        if "placement" in surroundings:
            assert PLACEMENT["nodeSelector"].items() <= pod["spec"]["nodeSelector"].items()
            assert PLACEMENT["tolerations"][0] in pod["spec"]["tolerations"]
        if "neighbor" in surroundings:
            self.applying.kubectl("rollout", "restart", "deployment/web")
            self.applying.kubectl("rollout", "status", "deployment/web", "--timeout=120s")

    def replace_pod(self, moment):
        """Delete the old pod if that is due. Return whether another old one has taken its place."""
        if moment != self.case.replaced:
            return False
        self.applying.delete_pods(POD)
        if moment == "after the StatefulSet is deleted":
            return False
        self.applying.cluster.wait_ready(self.applying.namespace, POD)
        if self.case.old.password:
            ping = ("-n", self.applying.namespace, "exec", POD, "--", "redis-cli", "ping")
            wait_until(
                lambda: "NOAUTH" in self.applying.cluster.try_kubectl(*ping).stdout, "NOAUTH"
            )
        self.old_pods.add(self.pod()["metadata"]["uid"])
        return True

    def sync(self):
        """Apply the rendered objects, and return whether all were accepted."""
        spec = str(self.applying.folder / "sturdis.yaml")
        rendered = self.applying.sturdis("render", "--spec", spec, "--stdout")
        assert rendered.returncode == 0, rendered.stderr
        objects = [
            o for o in yaml.safe_load_all(rendered.stdout) if "coreos" not in o["apiVersion"]
        ]
        args = ("apply", "--server-side", "--force-conflicts", "--field-manager=git", "-f", "-")
        result = self.applying.cluster.try_kubectl(*args, given=yaml.safe_dump_all(objects))
        return result.returncode == 0

    def by_adoption(self):
        self.paste(self.until_accepted("--adopt", "--dry-run")["suggested_config"])
        self.replace_pod("after prepare")
        assert self.until_accepted("--adopt")["serves"]

    def through_git(self):
        self.paste(self.until_accepted("--prepare")["suggested_config"])
        lacks_labels = self.replace_pod("after prepare")
        assert not self.sync()  # a StatefulSet's selector cannot be changed
        self.require_endpoint()
        lacks_labels |= self.replace_pod("after the push")
        self.applying.kubectl("delete", "statefulset", "redis", "--cascade=orphan")
        self.replace_pod("after the StatefulSet is deleted")
        assert self.sync()
        if lacks_labels:
            self.require_endpoint()
            steps = self.until_accepted("--prepare")["steps"]
            assert [step["action"] for step in steps] == ["label"]
        self.applying.kubectl("rollout", "status", "statefulset/redis", "--timeout=180s")

    def require_endpoint(self):
        """Check that a new connection through the Service reaches a server."""
        self.applying.cluster.wait_routed(self.applying.namespace, POD, "redis")
        assert self.applying.get("service", "redis")["spec"]["selector"].items() <= (
            self.pod()["metadata"]["labels"].items()
        )


@pytest.mark.parametrize("case", CASES)
@pytest.mark.every_other
def test_takeover_succeeds_or_fails_with_working_advice(
    case, cluster, namespace, home, report_metrics
):
    if case.old.is_host_path and not cluster.node_faults:
        pytest.skip("a hostPath volume needs the nodes of this machine")
    with case.old.volume_in(cluster, namespace):
        cluster.apply(*case.old.objects(namespace), namespace=namespace)
        cluster.wait_ready(namespace, POD)
        takeover = Takeover(ApplyRunner(cluster, namespace, home), case)
        service = "redis-client" if "second service" in case.old.surroundings else "redis"
        client = PlainClient(cluster, namespace, service=service)
        client.start(SECRET if case.old.password else None)
        for number in range(case.old.data_megabytes // 10):
            takeover.redis("setrange", f"cache:{number}", "10000000", "x")
        settings = takeover.read_settings()
        started_at = time.time()

        if case.route == "adopt":
            takeover.by_adoption()
        else:
            takeover.through_git()

        wait_until(takeover.has_new_pod, "the new pod", every=1)
        cluster.wait_ready(namespace, POD)
        client.wait_flowing(time.time())
        assert client.lost(POD) == set()
        assert not client.events("refused")
        assert takeover.redis("exists", "cache:0") == str(int(case.old.data_megabytes > 0))
        assert takeover.redis("bgrewriteaof").startswith("Background")
        statuses = takeover.pod()["status"]["containerStatuses"]
        assert [status["restartCount"] for status in statuses] == [0, 0]
        events = takeover.applying.get("events", f"--field-selector=involvedObject.name={POD}")
        pods = {event["involvedObject"]["uid"] for event in events["items"]}
        assert len(pods - takeover.old_pods) == 1
        assert takeover.read_settings() == settings
        takeover.assert_surroundings_work()
        problems = " ".join(line for error in takeover.refusals for line in list_problems(error))
        assert [name for name in required_differences(case) if name not in problems] == []
        gap = client.longest_gap(started_at)
        report_metrics(
            f"takeover of {case}: {len(takeover.refusals)} refusals, longest gap {gap:.0f}s"
        )
