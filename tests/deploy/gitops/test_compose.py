"""`render --as compose`: what Compose reads from the file, and its services on the test images."""

import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from sturdis.model.render import objects
from sturdis.model.spec import load
from tests.support import buckets, podman
from tests.support.compose_services import compose_config, engine, load_project
from tests.support.keys import Key
from tests.support.running import sturdis
from tests.support.servers import wait_until
from tests.support.special_text import generate_password

pytestmark = pytest.mark.tier("compose")

CLOSED = {"access": {"passwordSecret": "auth"}}
ARCHIVED = CLOSED | {
    "engine": {"image": "redis:8.0.2"},
    "tools": {"image": "cluster.test/sturdis:1"},
    "archive": {"store": f"s3://{buckets.BUCKET}/prod", "secret": "bucket"},
}
PASSWORD = "s3cret-of-the-application"
VARIABLES = {
    "REDIS_PASSWORD": PASSWORD,
    "REDIS_EXPORTER_PASSWORD": "s3cret-of-the-exporter",
    "REDIS_STURDIS_PASSWORD": "s3cret-of-sturdis",
    "REDIS_INSTALLATION": "host-1",
    **buckets.S3Server(9000, None).environ(),
}


def render(folder, spec, *args, **variables):
    folder.mkdir(exist_ok=True)
    (folder / "sturdis.yaml").write_text(json.dumps(spec))
    (folder / ".env").write_text("".join(f"{key}={value}\n" for key, value in variables.items()))
    where = ("--spec", str(folder / "sturdis.yaml"), "-o", str(folder))
    return sturdis("render", "--as", "compose", *where, *args)


def get_host_ips(model):
    return [
        port["host_ip"]
        for service in model["services"].values()
        for port in service.get("ports", ())
    ]


def test_compose_uses_the_kubernetes_configuration(tmp_path):
    spec = {"memory": {"limit": "2Gi"}, "monitoring": {"queues": ["${HOME}"]}}
    assert "has no password" in render(tmp_path, spec, REDIS_PUBLISH_ADDRESS="192.0.2.1").stderr
    model = load_project(tmp_path)
    files = objects.deployment(load.load_spec(tmp_path / "sturdis.yaml"))["configmap.yaml"]["data"]
    for name in files.keys() - {"start.sh"}:
        assert model["configs"][f"redis-{name}"]["content"] == files[name]
    assert int(model["services"]["redis"]["mem_limit"]) == 2 << 30
    assert get_host_ips(model) == ["127.0.0.1", "127.0.0.1"]
    printed = sturdis("render", "--as", "compose", "--spec", str(tmp_path / "sturdis.yaml"))
    assert printed.stdout == (tmp_path / "compose.yaml").read_text()


@pytest.mark.slow
def test_passwords_are_required_variables_and_allow_publishing(tmp_path):
    render(tmp_path, ARCHIVED)
    assert "set it in .env" in compose_config(tmp_path).stderr
    render(tmp_path, ARCHIVED, **VARIABLES, REDIS_PUBLISH_ADDRESS="192.0.2.1")
    model = load_project(tmp_path)
    assert get_host_ips(model) == ["192.0.2.1", "127.0.0.1"]
    for service in model["services"].values():
        del service["environment"]
    assert "s3cret" not in json.dumps(model) + (tmp_path / "compose.yaml").read_text()


def test_watch_service_gets_name_and_dashboard_url(tmp_path):
    watch = {"secret": "env", "name": "shop (prod)", "url": "https://watch.example/$a"}
    spec = ARCHIVED | {"monitoring": {"watch": watch}}
    render(tmp_path, spec, **VARIABLES, STURDIS_NOTIFY="s3cret", STURDIS_WATCH_PASSWORD="s3cret")
    command = load_project(tmp_path)["services"]["redis-watch"]["command"]
    assert {"--name=shop (prod)", "--link=https://watch.example/$a"} <= set(command)


@pytest.mark.slow
def test_watch_reads_urls_and_password_from_the_environment(tmp_path):
    spec = ARCHIVED | {"monitoring": {"watch": {"secret": "env"}}, "ignore": ["workers.none:$a"]}
    render(tmp_path, spec, **VARIABLES, STURDIS_NOTIFY="http://127.0.0.1:1/s3cret")
    assert "STURDIS_WATCH_PASSWORD" in compose_config(tmp_path).stderr
    render(tmp_path, spec, **VARIABLES, STURDIS_NOTIFY="s3cret", STURDIS_WATCH_PASSWORD="s3cret")
    watch = load_project(tmp_path)["services"]["redis-watch"]
    assert watch["command"][:2] == ["watch", "redis://sturdis@redis:6379"]
    assert watch["command"][-3:] == ["--archive", "s3://jobs/prod", "--ignore=workers.none:$a"]
    assert watch["environment"]["REDISCLI_AUTH"] == VARIABLES["REDIS_STURDIS_PASSWORD"]
    assert [port["host_ip"] for port in watch["ports"]] == ["127.0.0.1"]
    assert "s3cret" not in (tmp_path / "compose.yaml").read_text()


@pytest.mark.slow
def test_changed_compose_file_recreates_server_and_keeps_volume(tmp_path):
    render(tmp_path / "one", {})
    render(tmp_path / "two", {"persistence": {"fsync": "always"}})
    before = load_project(tmp_path / "one")
    after = load_project(tmp_path / "two")
    assert before["volumes"]["redis-data"] == after["volumes"]["redis-data"]
    assert before["services"]["redis"]["labels"] != after["services"]["redis"]["labels"]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"name": "jobs"}, "new, empty volume"),
        ({"engine": {"image": "redis:7.0.15"}}, "cannot read"),
    ],
)
def test_orphaning_a_volume_requires_confirmation(change, expected, tmp_path):
    render(tmp_path, {})
    assert render(tmp_path, {}, "--check").returncode == 0
    before = (tmp_path / "compose.yaml").read_text()
    result = render(tmp_path, change)
    assert result.returncode == 2
    assert expected in result.stderr
    assert (tmp_path / "compose.yaml").read_text() == before


def test_environment_and_the_backup_process_are_not_dropped_silently(tmp_path):
    spec = {"environments": {"prod": ARCHIVED}}
    assert render(tmp_path, spec, "--env", "prod").returncode == 0
    result = render(tmp_path, spec)
    assert result.returncode == 2
    assert "rendered with --env prod" in result.stderr
    assert render(tmp_path, spec, "--env", "prod", "--check").returncode == 0
    agreed = render(tmp_path, spec, "--yes")
    assert agreed.returncode == 0
    assert "this change removes the backup process" in agreed.stderr


def test_warns_if_another_compose_file_takes_precedence(tmp_path):
    (tmp_path / "docker-compose.yml").write_text("services: {app: {image: app}}\n")
    assert "instead of docker-compose.yml" in render(tmp_path, {}).stderr


@pytest.mark.slow
def test_compose_scripts_give_no_kubernetes_advice(tmp_path):
    render(tmp_path, ARCHIVED, **VARIABLES)
    for script in ("start", "restore"):
        code = re.sub(
            r"(?m)^ *#.*", "", load_project(tmp_path)["configs"][f"redis-{script}.sh"]["content"]
        )
        assert re.findall(r"kubectl|sturdis apply|\bpod\b|\bclaim\b|Secret", code) == []


def test_overwriting_a_foreign_compose_file_requires_confirmation(tmp_path):
    (tmp_path / "compose.yaml").write_text("services: {app: {image: app}}\n")
    assert render(tmp_path, {}).returncode == 2
    assert "app" in load_project(tmp_path)["services"]


@pytest.mark.parametrize("spec", [{"topology": "sentinel"}, {"access": {"tlsSecret": "tls"}}])
def test_rejects_kubernetes_only_features(spec, tmp_path):
    assert "is not supported with Docker Compose" in render(tmp_path, spec).stderr
    assert not (tmp_path / "compose.yaml").exists()


JOBS = """
import asyncio, os, sys
from bullmq import Queue

async def main():
    queue = Queue("mails", {"connection": {"password": os.environ["PASSWORD"]}})
    for number in range(int(sys.argv[1])):
        await queue.add("send", {"number": number})
    print((await queue.getJobCounts("waiting"))["waiting"])
    await queue.close()

asyncio.run(main())
"""


def count_waiting(docker, add=0):
    """Add jobs with BullMQ, and return how many are waiting."""
    command = [*docker.enter, sys.executable, "-c", JOBS, str(add)]
    return int(subprocess.check_output(command, env={"PASSWORD": PASSWORD}))


def start_bucket(docker):
    (docker.folder / "s3" / buckets.BUCKET).mkdir(parents=True)
    command = [buckets.MINIO, "server", "--quiet", "--address", "127.0.0.1:9000", "s3"]
    login = {"MINIO_ROOT_USER": buckets.KEY, "MINIO_ROOT_PASSWORD": buckets.SECRET}
    docker.running["s3"] = subprocess.Popen(
        [*docker.enter, *command],
        cwd=docker.folder,
        stdout=subprocess.DEVNULL,
        env=login | {"HOME": str(docker.folder), "PATH": "/usr/bin:/bin"},
    )


@pytest.mark.slow
@pytest.mark.tier("sandbox")
@pytest.mark.tier("s3")
def test_jobs_survive_kill_config_change_and_volume_loss(tmp_path):
    spec = ARCHIVED | {"archive": ARCHIVED["archive"] | {"keySecret": "key"}}
    variables = VARIABLES | {"STURDIS_KEY": Key(tmp_path / "key").secret}
    render(tmp_path, spec, **variables)
    model = load_project(tmp_path)
    with engine(tmp_path / "engine") as docker:
        start_bucket(docker)
        for name in model["services"]:
            docker.start(model, name)
        docker.await_healthy(model, "redis")
        assert count_waiting(docker, add=300) == 300
        metrics = docker.run(model, "redis-exporter", "wget", "-qO-", "redis-exporter:9121/metrics")
        assert 'key="waiting bull:mails"} 300' in metrics.stdout, metrics.stdout

        docker.kill("redis")
        volume = docker.volume(model["volumes"]["redis-data"]["name"])
        with max(volume.glob("appendonlydir/*.incr.aof")).open("ab") as increment:
            increment.write(bytes(12))  # what a power cut leaves; a bare server refuses it
        render(tmp_path, spec | {"memory": {"limit": "512Mi"}}, **variables)
        model = load_project(tmp_path)
        docker.start(model, "redis")
        docker.await_healthy(model, "redis")
        assert "mended: cut 12 bytes" in docker.log("redis")
        assert count_waiting(docker, add=1) == 301

        prove = ("sh", "/etc/redis/restore.sh", "prove")
        wait_until(lambda: docker.run(model, "redis-proof", *prove).returncode == 0, "a proof")
        docker.kill("redis")
        shutil.rmtree(volume)
        docker.start(model, "redis")
        docker.await_healthy(model, "redis")
        assert count_waiting(docker) == 301
        assert [
            name for name, process in docker.running.items() if process.poll() is not None
        ] == []

        undo_a_flush(docker, load_project(tmp_path, "--profile", "tools"))
        assert count_waiting(docker) == 301


@pytest.mark.thorough
@pytest.mark.tier("podman")
def test_under_podman_the_jobs_survive_a_kill_and_down_and_up(tmp_path):
    render(tmp_path, CLOSED | {"engine": ARCHIVED["engine"]}, **VARIABLES)
    model = load_project(tmp_path)
    server = model["services"]["redis"]["container_name"]
    with podman.engine(
        tmp_path, {service["image"] for service in model["services"].values()}
    ) as host:
        host.compose("up", "--detach")
        host.await_healthy(server)
        assert count_waiting(host, add=300) == 300  # through the published port

        host.compose("kill", "redis")
        host.compose("start", "redis")  # the same container, with its mount points
        host.await_healthy(server)
        assert count_waiting(host, add=1) == 301

        host.compose("kill", "redis")
        host.compose("down")
        assert host.compose("ps", "--all", "--quiet") == ""
        host.compose("up", "--detach")
        host.await_healthy(server)
        assert count_waiting(host) == 301
        assert len(host.compose("ps", "--quiet").split()) == len(model["services"])


def undo_a_flush(docker, model):
    """Run the commands of docs/compose.md."""
    store = ARCHIVED["archive"]["store"]
    page = (Path(__file__).parents[3] / "docs/compose.md").read_text().replace("\\\n", "")
    lines = re.findall(r"(?m)^docker compose run --rm redis-tools (.*)", page)
    status, log, restore = (shlex.split(line.replace("STORE", store)) for line in lines)

    def tools(*args):
        result = docker.run(model, "redis-tools", "sturdis", *args)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    copied = docker.run(model, "redis-engine")
    assert copied.returncode == 0, copied.stderr
    stored = "REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis wait 1 0"
    assert docker.run(model, "redis", "sh", "-c", stored).stdout == "1\n"
    assert "encrypted for age1" in tools(*status)
    flush = "REDISCLI_AUTH=$STURDIS_PASSWORD redis-cli --user sturdis flushall"
    assert docker.run(model, "redis", "sh", "-c", flush).stdout == "OK\n"
    wait_until(lambda: "FLUSHALL" in tools(*log).upper(), "the archived flush")
    tools(*restore, "--no-pause", "--yes")


@pytest.mark.slow
@pytest.mark.tier("sandbox")
def test_jobs_survive_both_changes_of_profile(tmp_path):
    spec = CLOSED | {"engine": ARCHIVED["engine"]}
    with engine(tmp_path / "docker") as docker:
        for turn, profile in enumerate(("plain", "full", "plain"), 1):
            rendered = render(tmp_path / "stack", spec | {"profile": profile}, **VARIABLES)
            assert rendered.returncode == 0, rendered.stderr
            model = load_project(tmp_path / "stack")
            assert ("configs" in model) == (profile == "full")
            assert "s3cret" not in str(model["services"]["redis"]["entrypoint"])
            docker.start(model, "redis")
            docker.await_healthy(model, "redis")
            assert count_waiting(docker, add=5) == 5 * turn
            synced = "printf 'set a 1\\nwaitaof 1 0 0\\n' | redis-cli"
            docker.run(model, "redis", "sh", "-c", synced)
            docker.kill("redis")


@pytest.mark.parametrize("seed", range(3))
def test_passes_any_password_unchanged(seed, tmp_path):
    password = f"{generate_password(seed)}\n"
    quoted = json.dumps(password, ensure_ascii=False).replace("$", "$$")
    render(tmp_path, CLOSED, **{name: quoted for name in VARIABLES if name.endswith("_PASSWORD")})
    services = load_project(tmp_path)["services"]
    assert services["redis"]["environment"]["REDISCLI_AUTH"] == password
    assert services["redis-exporter"]["environment"]["REDIS_PASSWORD"] == password
