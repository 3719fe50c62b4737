"""A BullMQ application that knows nothing but a host and a port, in a pod."""

import json
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

from tests.cluster import pods
from tests.cluster.clusters import Cluster
from tests.support.servers import wait_until

IMAGE = "cluster.test/bullmq-node:1"
POD = "application"

PRODUCER = """
import { Queue, Worker } from 'bullmq';

const { HOST: host, PASSWORD: password, QUEUE: name } = process.env;
const connection = { host, port: 6379, password, maxRetriesPerRequest: null };
const queue = new Queue(name, { connection }).on('error', () => {});
new Worker(name, async job => console.log('done', job.data.n, Date.now()), { connection })
  .on('error', () => {});
for (let n = 0; ; n++) {
  try {
    await queue.add('job', { n }, { jobId: `job-${n}` });
    console.log('added', n, Date.now());
  } catch (error) {
    console.log('refused', n, Date.now());
  }
  await new Promise(resolve => setTimeout(resolve, 50));
}
"""


def node_pod(program: str, variables: list[dict[str, Any]] = (), **placement: Any):
    """Return a pod that runs an ES module with BullMQ."""
    command = ("node", "--input-type=module", "-e", program)
    resources = {"requests": {"cpu": "100m"}}
    container = pods.container("node", IMAGE, *command, env=list(variables), resources=resources)
    pod = pods.pod(POD, container, restartPolicy="Never", **placement)
    pod["metadata"]["labels"]["redis-client"] = "true"
    return pod


@dataclass(frozen=True)
class PlainClient:
    """Adds 20 jobs a second at the deployment's address, and processes them."""

    cluster: Cluster
    namespace: str
    name: str = POD
    """The pod name. Each client uses its own queue."""
    service: str = "redis"
    server_namespace: str = ""
    """Defaults to the client's namespace."""

    @property
    def queue(self) -> str:
        return "plain" if self.name == POD else self.name

    def start(self, secret: str | None = None, **placement: Any) -> None:
        namespace = self.server_namespace or self.namespace
        variables: list[dict[str, Any]] = [
            {"name": "HOST", "value": f"{self.service}.{namespace}.svc.cluster.local"},
            {"name": "QUEUE", "value": self.queue},
        ]
        if secret:
            password = {"secretKeyRef": {"name": secret, "key": "password"}}
            variables.append({"name": "PASSWORD", "valueFrom": password})
        pod = node_pod(PRODUCER, variables, **placement)
        pod["metadata"]["name"] = self.name
        self.cluster.apply(pod, namespace=self.namespace)
        self.cluster.wait_ready(self.namespace, self.name)
        self.wait_flowing(0)

    def events(self, kind: str) -> dict[int, float]:
        """Return the time of each job's event, in seconds since the epoch."""
        log = self.cluster.kubectl("logs", "-n", self.namespace, self.name)
        lines = map(str.split, log.splitlines())
        return {int(line[1]): int(line[2]) / 1000 for line in lines if line[:1] == [kind]}

    def wait_flowing(self, since: float, seconds: float = 120) -> None:
        """Return when jobs have been added and processed after `since`."""
        for kind in ("added", "done"):
            wait_until(
                lambda kind=kind: (
                    sum(timestamp > since for timestamp in self.events(kind).values()) > 20
                ),
                f"jobs to be {kind}",
                seconds=seconds,
                every=1,
            )

    def longest_pause(self, since: float, kind: str = "added") -> float:
        """Return the longest time without an acknowledged job, in seconds."""
        times = [
            since,
            *(timestamp for timestamp in self.events(kind).values() if timestamp > since),
        ]
        return max(later - earlier for earlier, later in pairwise(times))

    def longest_gap(self, since: float) -> float:
        """Return the longest time without an acknowledged job or without a processed one."""
        return max(self.longest_pause(since), self.longest_pause(since, "done"))

    def lost(self, pod: str) -> set[int]:
        """Return the acknowledged jobs that the server of `pod` does not have."""
        added = set(self.events("added"))
        scan = (
            "redis-cli",
            "--json",
            "eval_ro",
            _FIND_MISSING_SCRIPT,
            "0",
            str(max(added)),
            self.queue,
        )
        missing = self.cluster.kubectl(
            "exec", "-n", self.server_namespace or self.namespace, pod, "-c", "redis", "--", *scan
        )
        return added & set(json.loads(missing))


_FIND_MISSING_SCRIPT = """
local missing = {}
for n = 0, tonumber(ARGV[1]) do
  local key = 'bull:' .. ARGV[2] .. ':job-' .. n
  if redis.call('EXISTS', key) == 0 then missing[#missing + 1] = n end
end
return missing
"""
