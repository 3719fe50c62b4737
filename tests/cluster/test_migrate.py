"""A server in the cluster is moved to a deployment of ours while pods add and process jobs."""

import base64
import contextlib
import json
import signal
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from lightkube.resources.core_v1 import Service

from sturdis.access.kubernetes import api
from sturdis.data.migrate.services import CLOSED_PORT
from sturdis.drill.cluster.load_pods import LOG_MOUNT_PATH, LoadPods, PodLoadGenerator
from sturdis.drill.events import AddAcknowledged, JobProcessed
from sturdis.drill.journal import Journal
from sturdis.drill.ledger import JobOutcome
from sturdis.drill.load import log as load_log
from sturdis.health.verify.cluster_target import ClusterTarget
from sturdis.model.address import Address, Sentinels, Tls
from sturdis.model.target import ClusterRequest
from tests.cluster import charts, pods
from tests.cluster.applying import REDIS, ApplyRunner
from tests.cluster.machine.places import get_node
from tests.cluster.node_faults import allow_all_nodes, suspend_process
from tests.support import loads
from tests.support.running import STURDIS
from tests.support.servers import wait_until
from tests.support.tls_servers import Authority

# One after the other: several of these loads at once stretch a hand-over until adds time out.
pytestmark = pytest.mark.xdist_group("migrate")


@dataclass(frozen=True)
class Migration:
    """A deployment of ours, and the address of the server that is moved there."""

    applying: ApplyRunner
    old: Address
    options: tuple[str, ...] = field(default=())

    def migrate(self, *args: str) -> dict[str, Any]:
        """Run the command, and give what it tells."""
        result = self.run("--yes", "--json", *args)
        assert result.returncode == 0, result.stdout + result.stderr
        report: dict[str, Any] = json.loads(result.stdout)
        return report

    def run(self, *args: str) -> subprocess.CompletedProcess[str]:
        return self.applying.sturdis(*self._command(*args))

    def _command(self, *args: str) -> tuple[str, ...]:
        spec = str(self.applying.folder / "sturdis.yaml")
        where = ("--context", self.applying.cluster.context, "--spec", spec)
        return ("migrate", "--from", f"{self.old}", *where, *self.options, *args)

    def signal_during_cutover(self, number: signal.Signals, file: Path) -> str:
        """Send a signal to a run while the clients' Service leads nowhere; give what it tells."""
        name = self.old.host.partition(".")[0]
        command = (*STURDIS, *self._command("--forward", "--yes"))
        with (
            self.applying.cluster.api() as client,
            file.open("w") as stderr,
            subprocess.Popen(command, stderr=stderr) as process,
        ):

            def leads_nowhere() -> bool:
                service = client.get(Service, name, namespace=self.applying.namespace)
                return bool(service.to_dict()["spec"]["ports"][0]["targetPort"] == CLOSED_PORT)

            wait_until(lambda: process.poll() is not None or leads_nowhere(), "the cut", every=0.1)
            process.send_signal(number)
        assert process.returncode not in {0, 70}
        return file.read_text()

    @contextlib.contextmanager
    def under_load(self, folder: Path, language: str = "node") -> Iterator[Path]:
        """Load the old address; at the end every job is accounted for on our server."""
        log = folder / "log"
        with self.pods(folder, language) as (api, load_pods), self.accounted(log):
            plan = loads.plan(self._from_pod(load_pods, language), log, language, rate=25.0)
            with PodLoadGenerator(api, load_pods, plan) as load:
                loads.wait_for_events(log, JobProcessed, 50)
                yield log
                self.finish(load)

    @contextlib.contextmanager
    def pods(self, folder: Path, *languages: str) -> Iterator[tuple[api.Cluster, LoadPods]]:
        """Give pods for loads."""
        request = ClusterRequest(self.applying.cluster.context)
        spec = self.applying.read()
        images = {language: f"cluster.test/bullmq-{language}:1" for language in languages}
        with (
            api.connect(request, spec) as (cluster, resolved_spec),
            Journal(folder / "undo") as journal,
            LoadPods(
                cluster=cluster,
                spec=resolved_spec,
                images=images,
                journal=journal,
                name="test",
                away_from=None,
            ) as load_pods,
        ):
            yield cluster, load_pods

    @contextlib.contextmanager
    def server(self) -> Iterator[Address]:
        """Give the address of our server."""
        request = ClusterRequest(self.applying.cluster.context)
        with (
            api.connect(request, self.applying.read()) as (cluster, resolved_spec),
            ClusterTarget(cluster, resolved_spec, read_only=True) as server,
        ):
            yield server.address

    def finish(self, load: PodLoadGenerator) -> None:
        """End a load when all its jobs are done on our server."""
        load.stop_adding()
        load.wait_until_added(120)
        with self.server() as address:
            loads.drain(address)
        load.end()

    @contextlib.contextmanager
    def accounted(self, log: Path) -> Iterator[None]:
        """Require at the end that each job was done once, and is on our server."""
        yield
        with self.server() as address:
            account = loads.account(address, log)
        assert not account.unpromised.rejected, "\n".join(
            map(repr, loads.get_unacknowledged_adds(log))
        )
        # ioredis does not resend a transaction, such as a flow, whose connection closes.
        assert account.outcome_counts == {
            JobOutcome.PROCESSED: account.asked - account.unpromised.in_doubt
        }
        assert account.duplicates == {}
        assert account.done_twice == 0

    def _from_pod(self, load_pods: LoadPods, language: str) -> Address:
        """Give the old address for a pod, which gets the authority's certificate."""
        if self.old.tls is None:
            return self.old
        text = Path(str(self.old.tls.ca)).read_text()
        write = "require('fs').writeFileSync(process.argv[1], process.argv[2])"
        load_pods.run(language, ("node", "-e", write, f"{LOG_MOUNT_PATH}/ca.pem", text))
        return replace(self.old, tls=Tls(f"{LOG_MOUNT_PATH}/ca.pem"))


def wait_for_more_jobs(log: Path) -> None:
    """Return when more jobs are done."""
    loads.wait_for_events(log, JobProcessed, loads.count_events(log, JobProcessed) + 50)


def longest_wait(log: Path) -> float:
    """Give the longest time without an acknowledged add, in seconds."""
    times = sorted(
        event.at for event in load_log.read_events(log) if isinstance(event, AddAcknowledged)
    )
    return max(after - before for before, after in pairwise(times)) / 1000


@pytest.fixture
def applying(cluster, namespace, tmp_path):
    cluster.apply(pods.build_limit_range(), namespace=namespace)
    return ApplyRunner(cluster, namespace, tmp_path)


@pytest.fixture
def hand_written(applying):
    """Give a server that somebody deployed, and one of ours beside it."""
    applying.cluster.apply(
        pods.service("queue", 6379),
        pods.stateful_redis("queue", REDIS, "1Gi"),
        namespace=applying.namespace,
    )
    applying.spec()
    applying.apply()
    applying.cluster.wait_ready(applying.namespace, "queue-0")
    return Migration(applying, Address(f"queue.{applying.namespace}.svc"))


def test_clients_are_redirected_and_back(hand_written, tmp_path, report_metrics):
    applying = hand_written.applying
    with hand_written.under_load(tmp_path) as log:
        for args in (("--forward",), ("--abort",), ("--forward",)):
            report = hand_written.migrate(*args)
            assert report["done"] is True
            assert report["left_behind"] == 0
            wait_for_more_jobs(log)
            if "--abort" in args:  # which leaves a copy there
                assert applying.redis("replicaof", "no", "one") == "OK"
                assert applying.redis("flushall") == "OK"
    report_metrics(f"migrate, hand-written set: no add for {longest_wait(log):.2f}s at the most")
    assert len(applying.get("services")["items"]) == 4
    assert hand_written.migrate("--confirm")["done"]
    assert "already points to the new server, pod/redis-0" in hand_written.run("--confirm").stderr
    services = {service["metadata"]["name"] for service in applying.get("services")["items"]}
    assert services == {"queue", "redis", "redis-headless"}


SLOW_NODE_CLIENT = """
const { Queue, Worker, FlowProducer } = require('/app/node_modules/bullmq');
const Redis = require('/app/node_modules/ioredis');
const isBusy = process.argv[1] === 'busy';
const connection = { host: 'queue', ...(isBusy && {
  retryStrategy: (times) => Math.min(times * 50, 500),
  reconnectOnError: (error) => (error.message.includes('READONLY') ? 2 : false),
}) };
const quiet = (client) => client.on('error', () => {});
const client = isBusy && quiet(new Redis({ ...connection, maxRetriesPerRequest: null }));
const queue = quiet(new Queue('mails', { connection: client || connection }));
const flows = isBusy && quiet(new FlowProducer({ connection }));
const add = () => Promise.all([
  queue.add('mail', {}), flows && flows.add({ name: 'flow', queueName: 'mails' }),
]);
const report = (error) => console.log(error.message, `${error.previousErrors ?? ''}`);
queue.waitUntilReady().then(() => {
  if (isBusy) {
    quiet(new Worker('mails', async () => {}, { connection }));
    setInterval(() => add().catch(report), 200);
    let closes = 0;
    client.on('close', () => {
      if (++closes === 3) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 2000);
    });
  }
  process.on('SIGUSR2', () => add().then(() => console.log('added'), report)
    .then(() => console.log('finished')));
  console.log('ready');
});
"""


def find_kube_proxy(node: str) -> int:
    """Return the process id of a node's kube-proxy."""
    pids = subprocess.check_output(("ip", "netns", "pids", get_node(node).namespace), text=True)
    for pid in pids.split():
        with contextlib.suppress(OSError):
            if Path(f"/proc/{pid}/comm").read_text() == "kube-proxy\n":
                return int(pid)
    raise AssertionError(f"{node} has no kube-proxy")


@pytest.mark.alone
@pytest.mark.usefixtures("machine")
@pytest.mark.parametrize(
    ("client", "delay"), [pytest.param("idle", 6, marks=pytest.mark.thorough), ("busy", 7)]
)
def test_moves_clients_of_a_node_with_a_slow_kube_proxy(
    hand_written, client, delay, report_metrics
):
    applying = hand_written.applying
    node = "node4"
    allow_all_nodes(applying.cluster, applying.namespace)
    command = ("node", "-e", SLOW_NODE_CLIENT, client)
    container = pods.container("app", "cluster.test/bullmq-node:1", *command)
    applying.cluster.apply(pods.pod("app", container, nodeName=node), namespace=applying.namespace)
    applying.cluster.wait_ready(applying.namespace, "app")
    wait_until(lambda: "ready" in applying.kubectl("logs", "app"), "the client is connected")

    def is_redirected() -> bool:
        return bool(applying.get("service", "queue")["spec"]["ports"][0]["targetPort"] != 6379)

    with ThreadPoolExecutor() as background, suspend_process(find_kube_proxy(node)):
        move = background.submit(hand_written.migrate, "--forward")
        wait_until(lambda: move.done() or is_redirected(), "the cutover")
        time.sleep(delay)  # The duration of the fault.
        resumed_at = time.monotonic()
    report_metrics(f"migrate, {client}: ended {time.monotonic() - resumed_at:.1f}s after the fault")
    assert move.result()["astray"] == []
    applying.kubectl("exec", "app", "--", "node", "-e", "process.kill(1, 'SIGUSR2')")
    wait_until(lambda: "finished" in applying.kubectl("logs", "app"), "the last add")
    log = applying.kubectl("logs", "app")
    assert "READONLY" not in log
    assert "added" in log.splitlines()


@pytest.mark.thorough
def test_advice_to_empty_the_old_server_shows_pod(hand_written):
    applying = hand_written.applying
    headless = pods.service("queue-headless", 6379)
    headless["spec"]["selector"] = {"app": "queue"}
    applying.cluster.apply(headless, namespace=applying.namespace)
    applying.kubectl("exec", "queue-0", "--", "redis-cli", "set", "kept", "1")
    report = hand_written.migrate("--forward")
    assert any(
        "queue-headless will keep pointing to the old server" in warning
        for warning in report["warnings"]
    )
    applying.delete_pods("queue-0")
    applying.cluster.wait_ready(applying.namespace, "queue-0")
    assert applying.redis("set", "written", "since") == "OK"
    stderr = hand_written.run("--abort", "--yes").stderr
    assert "cannot roll back, because the old server is not empty" in stderr
    assert f"-n {applying.namespace} exec -it queue-0 -- redis-cli" in stderr
    assert "redis://queue" not in stderr[stderr.index("empty it by running") :]


@pytest.mark.thorough
def test_resumes_run_killed_during_cutover(hand_written, tmp_path):
    with hand_written.under_load(tmp_path) as log:
        stderr = hand_written.signal_during_cutover(signal.SIGINT, tmp_path / "interrupted")
        assert "To resume:" in stderr
        wait_for_more_jobs(log)  # where clients were
        hand_written.signal_during_cutover(signal.SIGKILL, tmp_path / "killed")
        assert hand_written.migrate("--forward")["done"]
        wait_for_more_jobs(log)


@pytest.mark.sentinels
@pytest.mark.thorough
def test_clients_are_redirected_to_a_sentinel_deployment(applying, tmp_path, report_metrics):
    applying.cluster.apply(
        pods.service("queue", 6379),
        pods.stateful_redis("queue", REDIS, "1Gi"),
        namespace=applying.namespace,
    )
    applying.spec(topology="sentinel", access={})
    applying.apply()
    applying.cluster.wait_ready(applying.namespace, "queue-0")
    password = base64.b64decode(applying.get("secret", "redis-passwords")["data"]["password"])
    password_file = tmp_path / "password"
    password_file.write_bytes(password)
    password_file.chmod(0o600)
    setting = ("config", "set", "requirepass", password.decode())
    applying.kubectl("exec", "queue-0", "--", "redis-cli", *setting)
    old = Address(f"queue.{applying.namespace}.svc", password=password.decode())
    moving = Migration(applying, old, ("--password-file", str(password_file)))
    with moving.under_load(tmp_path) as log:
        report = moving.migrate("--forward")
        wait_for_more_jobs(log)
    assert report["copies"] is False
    assert report["replicas"] == 2
    assert report["left_behind"] == 0
    assert moving.migrate("--confirm")["done"]
    report_metrics(f"migrate, to three servers: no add for {longest_wait(log):.2f}s")


@pytest.mark.thorough
def test_migrates_from_default_valkey_helm_chart(applying, tmp_path, report_metrics):
    applying.cluster.apply(*charts.valkey_helm(), namespace=applying.namespace)
    applying.spec(engine={"kind": "valkey", "image": charts.VALKEY})
    applying.apply()
    applying.kubectl("rollout", "status", "deployment/queue-valkey", "--timeout=90s")
    moving = Migration(applying, Address(f"queue-valkey.{applying.namespace}.svc"))
    with moving.under_load(tmp_path, "python") as log:
        report = moving.migrate("--forward")
        wait_for_more_jobs(log)
    assert any("Helm release queue" in warning for warning in report["warnings"])
    report_metrics(f"migrate, valkey-helm: no add for {longest_wait(log):.2f}s")


@pytest.mark.thorough
def test_migrates_from_bitnami_chart_with_password_and_tls(applying, tmp_path, report_metrics):
    authority = Authority(tmp_path / "authority")
    host = f"queue-redis-master.{applying.namespace}.svc"
    cert, key = authority.certificate("server", host)
    files = (f"--from-file=tls.crt={cert}", f"--from-file=tls.key={key}")
    applying.kubectl(
        "create", "secret", "generic", "tls", *files, f"--from-file=ca.crt={authority.ca}"
    )
    applying.cluster.apply(*charts.bitnami("secret of old", "tls"), namespace=applying.namespace)
    applying.spec(access={"tlsSecret": "tls", "networkPolicy": True})
    applying.apply()
    applying.cluster.wait_ready(
        applying.namespace, "queue-redis-master-0", "queue-redis-replicas-0"
    )
    password_file = tmp_path / "password"
    password_file.write_text("secret of old")
    password_file.chmod(0o600)
    moving = Migration(
        applying,
        Address(host, password="secret of old", tls=Tls(authority.ca)),
        ("--password-file", str(password_file), "--tls-ca", authority.ca),
    )
    assert "would reject the credentials" in moving.run("--forward", "--yes").stderr
    patch = json.dumps({"stringData": {"previous-password": "secret of old"}})
    applying.kubectl("patch", "secret", "redis-passwords", "-p", patch)
    applying.apply()
    assert "would block queue-redis-master-0" in moving.run("--forward", "--yes").stderr
    applying.kubectl("label", "pod", "queue-redis-master-0", "redis-client=true")
    with moving.under_load(tmp_path) as log:
        moving.migrate("--forward")
        wait_for_more_jobs(log)
    report_metrics(f"migrate, bitnami with TLS: no add for {longest_wait(log):.2f}s")


@pytest.mark.thorough
def test_copies_default_redis_ha_once_clients_stop(applying, tmp_path):
    applying.cluster.apply(*charts.redis_ha(), namespace=applying.namespace)
    applying.spec()
    applying.apply()
    servers = [f"queue-redis-ha-server-{number}" for number in range(3)]
    applying.cluster.wait_ready(applying.namespace, *servers)
    # The chart's master refuses writes until a replica has its data.
    replication = ("exec", servers[0], "-c", "redis", "--", "redis-cli", "info", "replication")
    wait_until(lambda: applying.kubectl(*replication).count("state=online") == 2, "two replicas")
    moving = Migration(applying, Address(f"queue-redis-ha.{applying.namespace}.svc"))
    hosts = (f"queue-redis-ha-announce-{number}.{applying.namespace}.svc" for number in range(3))
    sentinels = Sentinels("mymaster", tuple(Address(host, 26379) for host in hosts))
    log = tmp_path / "log"
    new = Address(f"redis.{applying.namespace}.svc")
    assert "add --copy" in moving.run("--yes").stderr
    with (
        moving.pods(tmp_path, "node", "python") as (cluster, load_pods),
        moving.accounted(log),
        ThreadPoolExecutor() as background,
    ):
        # Python's workers, when they are closed, can leave jobs active that then run twice.
        plan = loads.plan(moving.old, log, "node", sentinels=sentinels, rate=20.0)
        with PodLoadGenerator(cluster, load_pods, plan) as load:
            loads.wait_for_events(log, JobProcessed, 50)
            move = background.submit(moving.migrate, "--copy")
            noted = "sturdis:migrate"
            wait_until(lambda: applying.redis("exists", noted) == "1", "the move has begun")
            wait_for_more_jobs(log)
            assert not move.done()
            load.stop_adding()
            load.wait_until_added(120)
            load.end()
        assert move.result()["done"]
        with PodLoadGenerator(cluster, load_pods, loads.plan(new, log, "python")) as load:
            wait_for_more_jobs(log)
            moving.finish(load)
