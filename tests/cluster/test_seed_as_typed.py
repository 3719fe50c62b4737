"""The commands and the connection of the common README for such a deployment, unchanged."""

import contextlib

import pytest

from tests.cluster import gitops, plain_client
from tests.cluster.clusters import Shell
from tests.cluster.deployments import IMAGE
from tests.cluster.machine import argocd
from tests.documents import ROOT
from tests.support.servers import wait_until

pytestmark = [pytest.mark.tier("gitops"), pytest.mark.xdist_group("namespace redis or Argo CD")]

SPEC = (ROOT / "apps/sturdis.yaml").read_text().replace("1Gi", "128Mi")
SPEC += f'engine: {{image: "{IMAGE}"}}\n'

DEPLOY = "kubectl apply -f apps/infrastructure/redis.yaml"
WAIT = "kubectl wait --for=condition=ready pod -n redis redis-0 --timeout=60s"
CLI = "kubectl exec -n redis redis-0 -c redis -- redis-cli"
METRICS = (
    "kubectl exec -n redis redis-0 -c redis-exporter -- wget -qO- http://localhost:9121/metrics"
    " | grep redis_up"
)

COMMANDS = (
    ("kubectl get pods -n redis", "redis-0"),
    ("kubectl get pvc -n redis", "data-redis-0"),
    ("kubectl get svc -n redis", "6379/TCP"),
    (f"{CLI} ping", "PONG\n"),
    (f"{CLI} SET test hello", "OK\n"),
    (f"{CLI} GET test", "hello\n"),
    (f"{CLI} CONFIG GET appendonly", "appendonly\nyes\n"),
    (f"{CLI} CONFIG GET maxmemory-policy", "maxmemory-policy\nnoeviction\n"),
    (METRICS, "\nredis_up 1\n"),
    (f'{CLI} SET persist "test data"', "OK\n"),
    ("kubectl delete pod -n redis redis-0", "deleted"),
    (WAIT, "condition met"),
    (f"{CLI} GET persist", "test data\n"),
)
"""In their order, each with a part of what it prints."""

CONNECTION = """\
import { Queue, Worker } from 'bullmq';

const connection = {
  host: 'redis.redis.svc.cluster.local',
  port: 6379,
  maxRetriesPerRequest: null,  // Required for Workers
  // enableOfflineQueue: true (default, queues during disconnect)
};

const queue = new Queue('myqueue', { connection });
const worker = new Worker('myqueue', processor, { connection });
"""

APPLICATION = """
async function processor(job) { console.log('processed', job.data.word); }
await queue.add('greet', { word: 'hello' });
"""


@pytest.mark.parametrize("profile", ["plain", "full"])
def test_every_command_and_the_connection_work_as_typed(cluster, tmp_path, profile):
    repository, shell = gitops.repository(tmp_path), Shell(cluster)
    commit = repository.commit(SPEC.replace("profile: plain", f"profile: {profile}"))
    application = gitops.Application(cluster, "redis")
    with argocd.running(), cluster.namespace("redis", create=False):
        try:
            with contextlib.chdir(repository.folder):
                shell(DEPLOY)
            application.settled(commit)
            for command, printed in COMMANDS:
                if command == WAIT:  # a person is slower than the StatefulSet's controller
                    shell("kubectl wait --for=create pod -n redis redis-0 --timeout=60s")
                assert printed in shell(command), command
            cluster.apply(plain_client.node_pod(CONNECTION + APPLICATION), namespace="redis")
            cluster.wait_ready("redis", plain_client.POD)
            logs = f"kubectl logs -n redis {plain_client.POD}"
            wait_until(lambda: "processed hello" in shell(logs), "the job to be processed")
        finally:
            application.kubectl("delete", "application", "redis", "--ignore-not-found")
