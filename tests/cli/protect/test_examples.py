"""The Compose file and the systemd unit in examples/protect."""

import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from sturdis.access.local import ports
from sturdis.model.render import metadata
from sturdis.model.spec import Spec
from tests import tiers
from tests.cluster.deployments import IMAGE as REDIS_IMAGE
from tests.cluster.machine.images import STURDIS as STURDIS_IMAGE
from tests.documents import ROOT
from tests.support import buckets, podman
from tests.support.compose_services import load_project
from tests.support.protect_examples import EXAMPLES, fill_in_settings, read_guide_lines
from tests.support.servers import LOOPBACK, start_server, wait_until
from tests.support.watching import build_waiting_queue, hook

PASSWORD = "a$b&c;d#e"

# The tests' podman has no DNS, so the addresses are fixed.
GATEWAY, REDIS_HOST, RECEIVER_HOST = "10.89.7.1", "10.89.7.101", "10.89.7.102"

RECEIVER = """
from http.server import BaseHTTPRequestHandler, HTTPServer
class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response(200)
        self.end_headers()
HTTPServer.server_bind = lambda self: self.socket.bind(self.server_address)  # without a DNS query
HTTPServer(("", 8080), Handler).serve_forever()
"""

PROJECT = {
    "name": "shop",
    "services": {
        "redis": {
            "image": REDIS_IMAGE,
            "entrypoint": ["redis-server", "--requirepass", PASSWORD.replace("$", "$$")],
            "networks": {"default": {"ipv4_address": REDIS_HOST}},
        },
        "receiver": {
            "image": STURDIS_IMAGE,
            "entrypoint": ["python3", "-c", RECEIVER],
            "init": True,
            "networks": {"default": {"ipv4_address": RECEIVER_HOST}},
        },
    },
    "networks": {"default": {"ipam": {"config": [{"subnet": "10.89.7.0/24"}]}}},
}


@pytest.fixture
def project(tmp_path):
    (tmp_path / "compose.yaml").write_text(yaml.safe_dump(PROJECT))
    return tmp_path


def add_sturdis(project, **settings):
    """Follow the first three steps of the guide."""
    examples = shutil.copytree(EXAMPLES, project / "sturdis/examples/protect")
    (copy,) = read_guide_lines("install -m 600 ")
    subprocess.run(["bash", "-c", copy], cwd=project, check=True)
    assert (examples / "sturdis.env").stat().st_mode & 0o777 == 0o600
    (examples / "sturdis.env").write_text(fill_in_settings(REDIS_PASSWORD=PASSWORD, **settings))
    override = read_guide_lines("include:") + read_guide_lines("services:")
    (project / "compose.production.yaml").write_text("\n".join(override))
    (project / ".env").write_text("\n".join(read_guide_lines("COMPOSE_FILE=")))


def write_script(path, text):
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.mark.tier("compose")
def test_compose_file_only_adds_one_service_its_volume_and_a_grace_period(project):
    before = load_project(project)
    add_sturdis(project)
    after = load_project(project)
    service = after["services"].pop("sturdis")
    assert after["services"]["redis"].pop("stop_grace_period") == "1m0s"
    assert [*after.pop("volumes")] == ["sturdis-state"]
    assert after == before
    assert service["volumes"][0]["target"] == service["environment"]["XDG_STATE_HOME"]
    assert service["build"]["context"] == str(project / "sturdis")
    assert service["environment"]["REDIS_PASSWORD"] == PASSWORD
    assert " -p shop " in service["environment"]["STURDIS_COMMAND"]


@pytest.mark.tier("compose")
def test_project_loads_without_the_clone_and_the_env_files(project):
    before = load_project(project)
    add_sturdis(project)
    shutil.rmtree(project / "sturdis")
    (project / ".env").unlink()
    assert load_project(project) == before


@pytest.mark.thorough
@pytest.mark.tier("podman")
@pytest.mark.tier("s3")
@pytest.mark.timeout(600)
def test_compose_guide_sends_first_notification(project):
    write_script(project / "docker", f'shift; exec {tiers.compose()} "$@"')
    (project / "s3" / buckets.BUCKET).mkdir(parents=True)
    with podman.engine(project, {REDIS_IMAGE, STURDIS_IMAGE}) as host:

        def run(line):
            return host.output("sh", "-c", f"cd {project}; PATH=$PWD:$PATH; {line}")

        def read_redis_start():
            return host.output(*host.podman, "inspect", "-f{{.State.StartedAt}}", "shop-redis-1")

        host.compose("up", "--detach")
        started_at = read_redis_start()
        login = f"MINIO_ROOT_USER={buckets.KEY} MINIO_ROOT_PASSWORD={buckets.SECRET}"
        run(f"{login} {buckets.MINIO} server --quiet --address {GATEWAY}:9000 s3 > s3.log 2>&1 &")
        run(f"curl -f --retry 6 --retry-all-errors http://{GATEWAY}:9000/minio/health/cluster")
        # Stands in for the build, which needs a registry.
        host.output(*host.podman, "tag", STURDIS_IMAGE, "docker.io/library/shop-sturdis")
        add_sturdis(
            project,
            REDIS_URL=f"redis://{REDIS_HOST}:6379",
            STURDIS_BACKUP=f"s3://{buckets.BUCKET}/shop",
            STURDIS_NOTIFY=f"http://{RECEIVER_HOST}:8080/",
            **buckets.S3Server(9000, project, GATEWAY).environ(),
        )

        check, start, doctor, *commands = read_guide_lines("docker compose ")
        assert "a test message was delivered" in run(check)
        run(start)
        wait_until(
            lambda: "protect.ready" in host.compose("logs", "receiver"),
            "the first message arrives",
            every=3,
            seconds=240,
        )
        run(f"curl -f http://{LOOPBACK}:9180/healthz")
        assert "settings are unsafe" in run(f"{doctor}\n[ $? = 1 ]")  # as in any stock Redis
        for command in commands:
            run(command)
        prefix = re.search(r"docker compose .*? sturdis sturdis", host.compose("logs", "receiver"))
        assert "The backup is current" in run(f"cd /; {prefix[0]} archive status")
        assert read_redis_start() == started_at


def install_unit(folder):
    """Copy the unit and its script, with all their paths pointing into the directory."""
    for name in ("sturdis.service", "sturdis-service"):
        text = (EXAMPLES / name).read_text().replace("/opt/sturdis", sys.prefix)
        text = re.sub(r"/usr/local/bin|/var/lib/sturdis|/etc", str(folder), text)
        Path(shutil.copy(EXAMPLES / name, folder)).write_text(text)
    return folder / "sturdis.service"


@pytest.mark.tier("systemd")
def test_systemd_accepts_the_unit(tmp_path):
    command = ["systemd-analyze", "verify", install_unit(tmp_path)]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert "sturdis" not in result.stderr  # an invalid setting is only a warning


def run_service_script(folder, settings):
    install_unit(folder)
    (folder / "sturdis.env").write_bytes(settings.encode())
    script = folder / "sturdis-service"
    script.write_text(re.sub(r"(?m)^exec .*", 'exec printenv "$@"', script.read_text()))
    command = [script, "STURDIS_KEEP", "REDIS_PASSWORD"]
    return subprocess.run(command, capture_output=True, check=False)


def test_service_script_reads_a_file_saved_on_windows(tmp_path):
    settings = "\ufeffSTURDIS_KEEP=90d\r\n\r\n  # a comment\r\nREDIS_PASSWORD=a=#$b"
    assert run_service_script(tmp_path, settings).stdout == b"90d\na=#$b\n"


@pytest.mark.parametrize(
    "line",
    [
        "NAME: hunter2",
        "hunter2",
        "export NAME=hunter2",
        "NAME = hunter2",
        "=hunter2",
        "1=hunter2",
        "A=1\rB=hunter2",
        "# a comment\rB=hunter2",
    ],
)
def test_service_script_refuses_an_unreadable_line_without_showing_it(tmp_path, line):
    result = run_service_script(tmp_path, f"STURDIS_KEEP=90d\n{line}\n")
    assert (result.returncode, result.stdout) == (2, b"")
    assert b"line 2 of" in result.stderr
    assert b"hunter2" not in result.stderr


@pytest.mark.slow
def test_command_in_an_alert_of_the_unit_works_as_pasted(tmp_path):
    start = re.search(r"ExecStart=(.*)", install_unit(tmp_path).read_text())[1]
    write_script(tmp_path / "sudo", 'shift 2; exec "$@"')
    environ = {"PATH": f"{tmp_path}:{os.defpath}"}
    with ExitStack() as stack:
        user = ("--user", "shop", "on", f">{PASSWORD}", "~*", "&*", "+@all")
        redis = stack.enter_context(start_server(tmp_path / "redis", *user))
        redis.call_all(build_waiting_queue("invoices", 3))
        receiver = stack.enter_context(hook())
        settings = fill_in_settings(
            REDIS_URL=f"redis://shop@{LOOPBACK}:{redis.port}",
            REDIS_PASSWORD=PASSWORD,
            STURDIS_BACKUP=str(tmp_path / "backup"),
            STURDIS_NOTIFY=receiver.url,
        )
        settings += f"STURDIS_LISTEN={LOOPBACK}:{ports.free_port()}\nSTURDIS_EVERY=1s"
        (tmp_path / "sturdis.env").write_text(settings)
        service = stack.enter_context(subprocess.Popen(start.split(), env=environ))
        stack.callback(service.terminate)

        def find_command():
            texts = "\n".join(json.loads(body)["text"] for body in receiver.bodies)
            return re.search(r"(?m)^ +sudo -u sturdis .*", texts)

        wait_until(find_command, "an alert has a command", every=0.3)
        command = ["sh", "-c", find_command()[0]]
        result = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
        assert "persistence.appendonly" in result.stdout, result.stderr
    assert service.returncode == 0


def test_pod_has_the_label_that_the_network_policy_allows():
    """The test cluster does not enforce NetworkPolicies."""
    pod = yaml.safe_load((EXAMPLES / "kubernetes.yaml").read_text())["spec"]["template"]
    assert metadata.client_label(Spec()).items() <= pod["metadata"]["labels"].items()


def test_pod_avoids_the_node_of_the_example_redis():
    pod = yaml.safe_load((EXAMPLES / "kubernetes.yaml").read_text())["spec"]["template"]
    redis = yaml.safe_load((ROOT / "apps/infrastructure/redis/base/statefulset.yaml").read_text())
    rules = pod["spec"]["affinity"]["podAntiAffinity"]
    (rule,) = rules["preferredDuringSchedulingIgnoredDuringExecution"]
    labels = rule["podAffinityTerm"]["labelSelector"]["matchLabels"]
    assert labels.items() <= redis["spec"]["template"]["metadata"]["labels"].items()


@pytest.mark.tier("compose")
def test_service_can_depend_on_the_health_check(project):
    add_sturdis(project)
    (dependency,) = read_guide_lines("depends_on:")
    override = (*read_guide_lines("include:"), f"services: {{worker: {{image: w, {dependency}}}}}")
    (project / "compose.production.yaml").write_text("\n".join(override))
    services = load_project(project)["services"]
    assert services["worker"]["depends_on"]["sturdis"]["condition"] == "service_healthy"
    assert "/readyz" in services["sturdis"]["healthcheck"]["test"][-1]
