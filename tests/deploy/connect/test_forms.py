"""The code that `connect` prints for each kind of server is run, and completes a job."""

import json
import os
import socket
import subprocess
import sys

import pytest

from sturdis.access.local import ports
from sturdis.model.address import Address, Sentinels, Tls
from sturdis.model.bullmq import connection
from sturdis.model.bullmq.connection import AppConnectionInfo
from tests import tiers
from tests.support.clusters import running_cluster
from tests.support.loads import PACKAGES
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, is_responding, start_server, wait_until
from tests.support.tls_servers import Authority, start_tls_server

pytestmark = [pytest.mark.tier("node"), pytest.mark.tier("redis-server")]

NODE_JOB = """
worker.on('completed', (job) => { console.log(job.returnvalue); process.exit(); });
worker.on('error', () => process.exit(1));
queue.add('job', 'done');
"""

PYTHON_JOB = """
    completed = asyncio.get_running_loop().create_future()
    worker.on("completed", lambda job, result: completed.set_result(result))
    await queue.add("job", "done")
    print(await completed, flush=True)
    os._exit(0)

asyncio.run(main())
"""


def run_job(folder, form, *args, **environ):
    """Run what `connect` prints with one job, and return what the job returned."""
    result = sturdis("connect", form, *args)
    assert result.returncode == 0, result.stderr
    if form == "--python":
        head, marker, tail = result.stdout.partition("# Create these inside your event loop")
        body = "".join(f"    {line}\n" for line in (marker + tail).splitlines())
        code = f"import asyncio, os\n{head}async def main():\n{body}{PYTHON_JOB}"
        command = [sys.executable, "-c", code]
    else:
        file = folder / {"--node": "pasted.mjs", "--commonjs": "pasted.cjs"}[form]
        file.write_text(result.stdout + NODE_JOB)
        command = [tiers.program("node"), file]
    env = os.environ | environ
    process = subprocess.run(
        command, env=env, capture_output=True, text=True, check=False, timeout=90
    )
    return process.stdout.strip() or process.stderr


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "node_modules").symlink_to(PACKAGES)
    return tmp_path


@pytest.mark.slow
def test_client_certificates_work_from_commonjs_and_python(folder):
    authority = Authority(folder / "authority")
    cert, key = files = authority.certificate("both", LOOPBACK)
    options = ("--tls-ca", authority.ca, "--tls-cert", cert, "--tls-key", key)
    with start_tls_server(folder / "server", authority, files, clients="yes") as server:
        for form in ("--commonjs", "--python"):
            assert run_job(folder, form, f"{server.url}?family=4", *options) == "done"


@pytest.mark.slow
def test_node_of_a_cluster_gets_a_cluster_connection(folder):
    with running_cluster(folder, "redis-server") as servers:
        url = f"redis://{LOOPBACK}:{servers[0].port}"
        for form in ("--node", "--python"):
            assert run_job(folder, form, url) == "done"
        report = json.loads(sturdis("connect", "--json", "--target", url).stdout)
    assert report["topology"] == "cluster"
    assert f"port: {servers[1].port} " in report["text"]


def test_connects_through_open_sentinel_to_master_with_password(folder):
    port = ports.free_port()
    conf = folder / "sentinel.conf"
    url = f"redis://{LOOPBACK}:{port}"
    with start_server(folder / "master") as master:
        master.call("CONFIG", "SET", "requirepass", "s3cr3t")
        conf.write_text(
            f"bind {LOOPBACK}\nport {port}\nsentinel monitor jobs {LOOPBACK} {master.port} 1\n"
            "sentinel auth-pass jobs s3cr3t\n"
        )
        command = ["redis-server", conf, "--sentinel"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as sentinel:
            try:
                wait_until(lambda: is_responding(port, sentinel, ""), "the sentinel")
                for form in ("--node", "--python"):
                    assert run_job(folder, form, url, REDIS_PASSWORD="s3cr3t") == "done"
                master.process.kill()
                master.process.wait()
                result = sturdis("connect", url)
            finally:
                sentinel.kill()
    assert "name: 'jobs'" in result.stdout
    assert "could not check whether the master requires a password" in result.stderr


def test_unreachable_server_is_unknown_and_argument_is_not_printed():
    with socket.socket() as closed:
        closed.bind((LOOPBACK, 0))
        url = f"redis://s3cr3t@{LOOPBACK}:{closed.getsockname()[1]}"
        result = sturdis("connect", url)
        as_json = sturdis("connect", url, "--json")
    assert result.returncode == 0
    assert "username: process.env.REDIS_USERNAME," in result.stdout
    assert "could not check whether this address is a Sentinel" in result.stderr
    assert json.loads(as_json.stdout)["topology"] == "unknown"
    assert "s3cr3t" not in result.stdout + result.stderr + as_json.stdout


@pytest.mark.slow
def test_every_snippet_compiles_as_strict_typescript(folder):
    address = Address("h", username="app", tls=Tls(ca="ca.pem"), family=0)
    logins = {
        "single": AppConnectionInfo(address, needs_password=True),
        "sentinel": AppConnectionInfo(
            address, needs_password=True, sentinels=Sentinels("jobs", (address,))
        ),
        "cluster": AppConnectionInfo(address, needs_password=True, cluster=(address,)),
    }
    for name, login in logins.items():
        (folder / f"{name}.mts").write_text(connection.render_typescript(login))
    how = ("--strict", "--noEmit", "--module", "nodenext", "--target", "es2022", "--types", "node")
    command = [PACKAGES / ".bin/tsc", *how, *(f"{name}.mts" for name in logins)]
    process = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert process.returncode == 0
    assert process.stdout == ""
