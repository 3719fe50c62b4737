"""Take over a generated deployment from real Argo CD or Helm, and check that nothing was lost.

Assertions have messages because `make bench` runs them without pytest.
"""

import contextlib
import json
import time
from dataclasses import dataclass

from tests.cluster import prometheus
from tests.cluster.applying import ApplyRunner
from tests.cluster.clusters import TEST_NAMESPACE_LABEL
from tests.cluster.handwritten import PASSWORD, SECRET, build_object
from tests.cluster.handwritten_gitops import format_ref
from tests.cluster.machine import argocd, monitoring
from tests.cluster.plain_client import PlainClient
from tests.cluster.takeover_user import TakeoverUser
from tests.support.servers import wait_until


@dataclass(frozen=True)
class TrialResult:
    refusals: int
    jobs: int
    gap_seconds: float

    def __str__(self):
        gap = f"{self.gap_seconds:.0f}s"
        return f"refusals: {self.refusals}, jobs kept: {self.jobs}, longest gap: {gap}"


@contextlib.contextmanager
def run_controllers(cluster, deployments):
    """Run Argo CD and the Prometheus Operator for trials of these deployments."""
    with argocd.run_argocd(), monitoring.run_operator():
        cluster.apply(argocd.PROJECT | {"metadata": {"name": "infra"}}, namespace=argocd.NAMESPACE)
        # A Prometheus that selects everything would hide a lost label from Sturdis.
        monitoring.apply_catch_all(excluded=[old.namespace for old in deployments])
        yield


def run_trial(cluster, old, folder) -> TrialResult:
    """Run one takeover, and write its commands and their output to `folder/transcript.txt`."""
    trial = _Trial(cluster, old, folder)
    outside = trial.client.namespace
    trial.delete_applications()  # an interrupted run leaves them
    with (
        cluster.namespace(old.namespace),
        cluster.namespace(outside),
        prometheus.declare_prometheus(cluster, outside, old.namespace, old.monitor_labels, folder),
    ):
        # The fixture's label is not part of the generated deployment.
        cluster.kubectl("label", "namespace", old.namespace, f"{TEST_NAMESPACE_LABEL}-")
        try:
            return trial.run()
        finally:
            trial.save_state()
            trial.delete_applications()


def summarize_application(application):
    """Return the settings that a takeover must keep. It may add sync options."""
    spec = application.read()["spec"]
    automated = spec.get("syncPolicy", {}).get("automated")
    return {
        "project": spec["project"],
        "repository": spec["source"]["repoURL"],
        "branch": spec["source"]["targetRevision"],
        "destination": spec["destination"],
        "automated": automated if automated is None else {k for k, on in automated.items() if on},
    }


def assert_unchanged(before, after):
    changes = [
        f"{k} changed from {v} to {after.get(k)}" for k, v in before.items() if after.get(k) != v
    ]
    assert not changes, "; ".join(changes)


class _Trial:
    def __init__(self, cluster, old, folder):
        self.cluster = cluster
        self.old = old
        self.folder = folder
        self.name = old.server.name
        self.pod = f"{self.name}-0"
        self.live = ApplyRunner(cluster, old.namespace, folder)
        self.user = TakeoverUser(cluster, old, folder)
        self.applications = {self.user.old_application, self.user.application}
        self.services = [
            m["metadata"]["name"] for m in old.build_objects() if m["kind"] == "Service"
        ]
        self.client = PlainClient(
            cluster,
            f"{old.namespace}-outside",
            service=self.services[-1],
            server_namespace=old.namespace,
        )

    def run(self):
        user = self.user
        user.deploy_handwritten()
        self.start_client()
        self.wait_for_scrape_job()
        settings = None if self.old.is_helm else summarize_application(user.old_application)
        objects = self.identify_objects()
        started_at = time.time()

        steps = user.prepare()
        if self.old.is_helm:
            user.run_helm("uninstall old --wait")
        else:
            steps += user.render()
            user.deploy_rendered(steps)
        assert_unchanged(objects, self.identify_objects())
        self.live.kubectl("rollout", "status", f"statefulset/{self.name}", "--timeout=180s")
        self.check_jobs_and_endpoints()
        gap_seconds = self.client.longest_gap(started_at)
        user.run_last_step(steps)
        self.check_dns_names()
        if self.old.is_shared:
            user.sync(user.old_application)  # the team's next release must not prune Redis

        user.log("restart the pod")
        self.live.delete_pods(self.pod)
        self.cluster.wait_ready(self.old.namespace, self.pod)
        with prometheus.run_declared_prometheus(
            self.cluster, self.client.namespace, self.folder
        ) as server:
            jobs = self.check_jobs_and_endpoints()
            if settings:
                self.check_applications(settings)
            self.check_monitoring(server)
        assert_unchanged(objects, self.identify_objects())
        return TrialResult(user.refusals, jobs, gap_seconds)

    def start_client(self):
        secret = build_object("v1", "Secret", SECRET, stringData={"password": PASSWORD})
        self.cluster.apply(secret, namespace=self.client.namespace)
        self.client.start(SECRET if self.old.server.password else None)

    def wait_for_scrape_job(self):
        job = f"serviceMonitor/{self.old.namespace}/{self.name}/0"
        wait_until(
            lambda: job in prometheus.configuration(self.cluster, self.client.namespace),
            "the operator generates a scrape job for the old server",
        )

    def identify_objects(self):
        """Return the identity of each object that must be neither deleted nor recreated."""
        kinds = "pvc,services,networkpolicies,deployments,pods"
        items = self.live.get(f"{kinds},secrets" if self.old.server.password else kinds)["items"]
        identities = {}
        for item in (*items, self.live.get("namespace", self.old.namespace)):
            meta = item["metadata"]
            is_release = item.get("type") == "helm.sh/release.v1"
            if meta["name"] == self.pod or "deletionTimestamp" in meta or is_release:
                continue
            # Without Argo CD, the client Service is recreated with a cluster IP.
            if not (self.old.is_helm and format_ref(item) == f"service/{self.name}"):
                identities[format_ref(item)] = meta["uid"]
            if item["kind"] == "Deployment":
                identities[f"the generation of {format_ref(item)}"] = meta["generation"]
        (claim,) = (
            volume["persistentVolumeClaim"]["claimName"]
            for volume in self.read_pod()["spec"]["volumes"]
            if "persistentVolumeClaim" in volume
        )
        return identities | {"the mounted claim": claim}

    def read_pod(self):
        """Wait for the pod, because none exists between the old pod and its replacement."""
        found = []

        def find_pod():
            found.extend(
                self.live.get("pods", f"--field-selector=metadata.name={self.pod}")["items"]
            )
            return bool(found)

        wait_until(find_pod, f"{self.pod} exists")
        return found[0]

    def check_jobs_and_endpoints(self):
        """Return the number of acknowledged jobs, all of which the new pod must have."""
        self.user.log("check the jobs and the endpoints")
        pod = self.read_pod()
        containers = [container["name"] for container in pod["spec"]["containers"]]
        assert "exporter" not in containers, "the old pod is still running"
        wait_until(
            lambda: self.list_services_of(pod) >= set(self.services),
            f"the new pod is an endpoint of {self.services}",
        )
        self.client.wait_flowing(time.time())
        jobs = len(self.client.events("added"))
        lost = self.client.lost(self.pod)
        assert not lost, f"{len(lost)} of {jobs} jobs were lost"
        assert not self.client.events("refused"), "Redis rejected jobs"
        return jobs

    def check_dns_names(self):
        self.user.log("check the DNS names")
        server = self.old.server
        hosts = [*self.services]
        if server.service_name or "headless" in server.surroundings:
            hosts.append(f"{self.pod}.{server.service_name or self.name}")
        names = json.dumps([f"{host}.{self.old.namespace}.svc.cluster.local" for host in hosts])
        program = f"Promise.all({names}.map(name => dns.promises.lookup(name)))"
        command = ("exec", "-n", self.client.namespace, self.client.name, "--", "node", "-e")
        wait_until(
            lambda: self.cluster.try_kubectl(*command, program).returncode == 0,
            f"{hosts} resolve",
            every=1,
        )

    def list_services_of(self, pod):
        return {
            item["metadata"]["labels"]["kubernetes.io/service-name"]
            for item in self.live.get("endpointslices")["items"]
            for endpoint in item["endpoints"] or ()
            if endpoint["targetRef"]["uid"] == pod["metadata"]["uid"]
            and endpoint["conditions"]["ready"]
        }

    def check_applications(self, settings):
        """Check that the Applications keep their settings, are in sync, and share no object."""
        self.user.log("check the Applications")
        claimed = []
        for application in self.applications:
            assert_unchanged(settings, summarize_application(application))
            status = application.compare()
            assert not status.get("conditions"), f"{application.name}: {status['conditions']}"
            # Argo CD lists the orphaned ControllerRevision without a status, and never syncs it.
            for resource in (item for item in status["resources"] if "status" in item):
                ref = f"{resource['kind']}/{resource['name']}"
                claimed.append(ref)
                is_settled = resource.get("requiresPruning") or resource["status"] == "Synced"
                assert is_settled, f"{ref} is out of sync in {application.name}"
        shared = {ref for ref in claimed if claimed.count(ref) > 1}
        assert not shared, f"two Applications track {sorted(shared)}"

    def check_monitoring(self, server):
        self.user.log("check the monitoring")
        query = f'redis_up{{namespace="{self.old.namespace}", pod="{self.pod}"}} == 1'
        wait_until(lambda: bool(server.query(query)), "Prometheus scrapes redis_up", seconds=60)
        if self.old.has_pod_monitor:
            old_query = f'redis_up{{job="{self.old.namespace}/{self.name}-pods"}} == 1'
            wait_until(lambda: bool(server.query(old_query)), "the old PodMonitor scrapes it")
        rules = [rule["name"] for group in server.ask("rules")["groups"] for rule in group["rules"]]
        assert "RedisDown" in rules, f"Prometheus loaded only these rules: {rules}"

    def save_state(self):
        names = [application.name for application in self.applications]
        queries = {
            "applications.yaml": ("-n", argocd.NAMESPACE, "applications", *names, "-o", "yaml"),
            "objects.txt": ("-n", self.old.namespace, "all,pvc,secrets,events"),
        }
        for file, args in queries.items():
            (self.folder / file).write_text(self.cluster.try_kubectl("get", *args).stdout)

    def delete_applications(self):
        names = [application.name for application in self.applications]
        self.user.application.kubectl("delete", "application", *names, "--ignore-not-found")
