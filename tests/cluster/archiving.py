"""A deployment that is archived to an S3 bucket on this machine."""

import contextlib
import os
import select
import socket
import socketserver
import ssl
import threading

from sturdis.access.connect.server import open_server
from sturdis.data.archive.stream.log import log
from sturdis.errors import ArchiveError, SturdisError
from sturdis.model.replies import ErrorReply
from sturdis.model.target import ClusterRequest
from tests.cluster import deployments
from tests.cluster.deployments import RunningDeployment
from tests.cluster.machine.images import STURDIS
from tests.support.backup_calls import list_chains
from tests.support.buckets import BUCKET
from tests.support.servers import wait_until
from tests.support.tls_servers import Authority

SPEC = f"""\
archive: {{store: "s3://{BUCKET}/%s", secret: bucket}}
tools: {{image: "{STURDIS}"}}
"""

PODS = ("redis-0", "redis-1", "redis-2")


def run_restore_test(archived: RunningDeployment) -> None:
    """Trigger the nightly restore test and wait for it to complete."""
    archived.kubectl("create", "job", "now", "--from=cronjob/redis-proof")
    archived.kubectl("wait", "job/now", "--for=condition=Complete", "--timeout=180s")


@contextlib.contextmanager
def start_tls_proxy(bucket, authority):
    """Yield the URL of a proxy that serves the bucket with a certificate of a private CA."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.certificate("s3", bucket.host))

    class Terminator(socketserver.BaseRequestHandler):
        def handle(self):
            with (
                contextlib.suppress(OSError),
                context.wrap_socket(self.request, server_side=True) as near,
                socket.create_connection((bucket.host, bucket.port)) as far,
            ):
                while True:
                    ready = [near] if near.pending() else select.select([near, far], [], [])[0]
                    if not (data := ready[0].recv(1 << 16)):
                        return
                    (far if ready[0] is near else near).sendall(data)

    with socketserver.ThreadingTCPServer((bucket.host, 0), Terminator) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"https://{bucket.host}:{server.server_address[1]}"
        server.shutdown()


@contextlib.contextmanager
def deploy_with_backup(cluster, bucket, folder, more, pods):
    """Yield a deployment with a service account, whose pods reach the bucket over TLS."""
    authority = Authority(folder / "authority")
    with contextlib.ExitStack() as stack:
        endpoint = stack.enter_context(start_tls_proxy(bucket, authority))
        keys = f"serviceAccount: backup, caSecret: ca, endpoint: '{endpoint}', secret:"
        lines = (SPEC % f"of-{len(pods)}").replace("secret:", keys) + more
        how = {"lines": lines, "password": True, "ready": False}
        deployment = stack.enter_context(deployments.temporary_deployment(cluster, folder, **how))
        args = [f"--from-literal={name}={value}" for name, value in bucket.environ().items()]
        deployment.kubectl("create", "secret", "generic", "bucket", *args)
        deployment.kubectl(
            "create", "secret", "generic", "ca", f"--from-file=ca.crt={authority.ca}"
        )
        deployment.kubectl("create", "serviceaccount", "backup")
        cluster.wait_ready(deployment.namespace, *pods)
        yield deployment


def call(deployed, *commands):
    """Run commands on the master, retrying during a failover, and return the last reply."""
    request = ClusterRequest(deployed.cluster.context, None)
    replies = []

    def is_answered():
        with contextlib.suppress(SturdisError), open_server(request, deployed.spec) as server:
            with server.link() as conn:
                replies[:] = conn.call_all(commands)
            return not any(isinstance(reply, ErrorReply) for reply in replies)
        return False

    wait_until(is_answered, "the master answers", every=1)
    return replies[-1]


def write(deployed, *commands):
    """Run commands, and return when the archive has them."""
    mark = os.urandom(8).hex().encode()
    call(deployed, *commands, ("SET", "mark", mark))

    def is_stored():
        with contextlib.suppress(ArchiveError):
            return any(log(deployed.spec.archive.store, lambda entry: mark in entry.words))
        return False

    wait_until(is_stored, "the archive has it", every=0.5)


def await_archiver(deployed):
    def has_snapshot():
        with contextlib.suppress(ArchiveError):
            return any(chain.server for chain in list_chains(deployed.spec.archive.store))
        return False

    wait_until(has_snapshot, "the first snapshot is stored", every=0.5)


def add_jobs(queue, *ids):
    yield "HSET", f"bull:{queue}:meta", "version", "bullmq:6.3.2", "opts.maxLenEvents", 100
    for job in ids:
        fields = ("name", "mail", "data", "{}", "opts", "{}", "timestamp", job)
        yield "HSET", f"bull:{queue}:{job}", *fields
        yield "LPUSH", f"bull:{queue}:wait", job
    yield "SET", f"bull:{queue}:id", max(ids)
