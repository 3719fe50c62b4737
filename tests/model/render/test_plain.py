"""Tests for `profile: plain`: rendering, validation and the start command."""

import contextlib
import os
import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from sturdis.access.kubernetes import crash_logs
from sturdis.access.local import binaries, ports
from sturdis.access.redis.client import RedisConnection
from sturdis.errors import SpecError
from sturdis.model.address import Address
from sturdis.model.render import objects, plain, redis_conf, yamltext
from sturdis.model.spec import Access, Engine, Spec, file, show
from tests import tiers
from tests.documents import ROOT
from tests.support import shells
from tests.support.contents import read_value
from tests.support.running import sturdis
from tests.support.scrapes import assert_new_exporter_is_never_refused
from tests.support.servers import LOOPBACK, is_responding, wait_until, wait_until_written
from tests.support.special_text import generate_password

PASSWORDS = {
    "REDISCLI_AUTH": "s3cret \"$(id)' \\n #\nuser x on nopass",
    "PREVIOUS_PASSWORD": "s3cret of before",
    "STURDIS_PASSWORD": "s3cret of sturdis",
    "EXPORTER_PASSWORD": f"{generate_password('exporter')}\n",
}


def read(text):
    return file.read(text, source="sturdis.yaml")


PASSWORD_AND_TLS = "access: {passwordSecret: auth, tlsSecret: tls}"
VARIANTS = ("", PASSWORD_AND_TLS, f"{PASSWORD_AND_TLS}\nengine: {{kind: valkey}}")


@pytest.mark.slow
@pytest.mark.parametrize("more", VARIANTS)
def test_renders_at_most_300_lines_and_three_alerts(more, tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text(f"profile: plain\n{more or 'access: {open: true}'}")
    text = sturdis("render", "--spec", str(spec), "--stdout").stdout
    assert len(text.splitlines()) <= 300
    manifests = list(yaml.safe_load_all(text))
    assert manifests == list(objects.deployment(read(spec.read_text()).base.spec).values())
    kinds = "Namespace Service Service StatefulSet ServiceMonitor PrometheusRule"
    assert [manifest["kind"] for manifest in manifests] == kinds.split()
    alerts = {rule["alert"] for rule in manifests[-1]["spec"]["groups"][0]["rules"]}
    assert alerts == {"RedisDown", "RedisMemoryHigh", "RedisConnectionsHigh"}
    assert "- --appendonly yes\n" in text
    assert '\\"' not in text
    runbooks = {f"apps/infrastructure/redis/RUNBOOK.md#{alert.lower()}" for alert in alerts}
    assert set(re.findall(r'(?:docs|apps/infrastructure)/[^\s"]*', text)) == runbooks
    uncommented = re.findall(r"(?m)^ *- --(\S+) [^#\n]*$", text)
    assert uncommented == ["appendonly", "appendfsync", "maxmemory-policy"]


@pytest.mark.pure
@pytest.mark.parametrize("more", VARIANTS)
def test_comments_explain_the_probes_and_maxmemory_with_the_rendered_values(more):
    spec = read(f"profile: plain\nmemory: {{limit: 4Gi}}\n{more}").base.spec
    stateful_set = objects.deployment(spec)["statefulset.yaml"]
    text = yamltext.dump_document(stateful_set, compact=True)
    assert yaml.safe_load(text) == stateful_set
    assert re.findall(r"failureThreshold: (.*)", text) == [
        "413  # 413s to load the data: 8 x maxmemory at 50 MB/s, and at least 60s",
        "6  # restart the container after 30s without a reply",
        "3  # mark the pod as not ready after 15s",
        "6  # restart the container after 60s without a reply",
    ]
    assert re.search(r"# maxmemory is 2.4Gi\. .*60%.*\n *- --maxmemory 2576980377 ", text)
    assert re.search(r"# MISCONF .* BUSY .*\n *startupProbe:", text)
    assert len(re.findall(r"# .*\n *\w+Probe:", text)) == 3


@pytest.mark.pure
@pytest.mark.parametrize(
    ("line", "key"),
    [
        ("topology: sentinel", "topology"),
        ("archive: {store: 's3://jobs/a'}", "archive.store"),
        ("archive: {maxLoss: 10s}", "archive.maxLoss"),
        ("proxy: {sameNode: true}", "proxy.sameNode"),
        ("proxy: {everyNode: true, replicas: 3}", "proxy.replicas"),
        ("monitoring: {queues: [mails]}", "monitoring.queues"),
        ("monitoring: {thresholds: {waitingJobs: 5}}", "monitoring.thresholds.waitingJobs"),
        ("monitoring: {board: {image: 'board:1'}}", "monitoring.board.image"),
        ("monitoring: {dashboard: true}", "monitoring.dashboard"),
        ("environments: {prod: {topology: sentinel}}", "environments.prod.topology"),
    ],
)
def test_unsupported_key_suggests_full_profile(line, key):
    with pytest.raises(SpecError) as exc_info:
        read(f"profile: plain\n{line}")
    assert f"line 2: {key}: profile: plain does not include" in exc_info.value.why


@pytest.mark.pure
@pytest.mark.parametrize("text", ["profile: plain", "environments: {prod: {profile: plain}}"])
def test_output_of_spec_show_is_the_same_spec(text):
    reparsed = read(show.render_annotated_yaml(read(text)))
    assert reparsed.get_deployment("prod").spec == read(text).get_deployment("prod").spec


@pytest.mark.pure
def test_only_plain_rejects_proxy_keys_without_effect():
    text = "proxy: {everyNode: true, image: null, sameNode: true}\narchive: {maxLoss: 10s}"
    assert read(text).base.spec.proxy.every_node
    with pytest.raises(SpecError) as exc_info:
        read(f"profile: plain\n{text}")
    assert "line 2: proxy.everyNode: there is no proxy with proxy.image: null" in exc_info.value.why


class Container:
    """The server's container on this machine, with a port and a folder of its own."""

    def __init__(self, server, shell_name, folder, secret, settings=()):
        engine = Engine(kind=binaries.inspect(server).product, settings=dict(settings))
        self.spec = Spec(profile="plain", engine=engine, access=Access(password_secret=secret))
        pod = objects.deployment(self.spec)["statefulset.yaml"]["spec"]["template"]["spec"]
        self.manifest = pod["containers"][0]
        self.folder = folder
        self.port = ports.free_port()
        self.shell = shells.shell(shell_name, server, folder, client=True)
        shells.add_tools(self.shell, ("cut",))
        self.environ = {"PATH": self.shell.path} | (PASSWORDS if secret else {})

    def start(self):
        argv = [word.replace("/data", str(self.folder)) for word in self.manifest["command"]]
        argv[:1] = self.shell.command
        argv = [
            word.replace(plain.SOCKET_PATH, f"{plain.SOCKET_PATH}.{self.port}") for word in argv
        ]
        argv += [f"--bind {LOOPBACK}", f"--port {self.port}"]
        return subprocess.Popen(argv, env=self.environ)

    @contextlib.contextmanager
    def running(self):
        with self.start() as process:
            try:
                wait_until(lambda: is_responding(self.port, process, ""), "an answer")
                wait_until(lambda: self.passes("readinessProbe"), "readiness")
                yield process
            finally:
                process.kill()

    def passes(self, probe):
        line = " ".join(self.manifest[probe]["exec"]["command"]).removeprefix("sh -c ")
        command = [*self.shell.command, "-c", line.replace(" ping", f" -p {self.port} ping")]
        return subprocess.run(command, env=self.environ, check=False).returncode == 0

    def link(self, **login):
        return RedisConnection(Address(LOOPBACK, self.port, **login))


@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_server_has_the_settings_of_the_full_profile(server, shell, tmp_path):
    container = Container(server, shell, tmp_path, secret=None)
    setup = redis_conf.ServerSetup(str(tmp_path), LOOPBACK, container.port)
    with container.running(), container.link() as conn:
        assert container.passes("livenessProbe")
        for directive in redis_conf.iter_directives(container.spec, setup):
            if directive.name != "rename-command":
                _name, value = conn.call("CONFIG", "GET", directive.name)
                assert value.decode() == " ".join(directive.arguments), directive.name
    assert not container.passes("livenessProbe")


@pytest.mark.slow
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_any_password_works_and_is_on_no_command_line(server, shell, tmp_path, capfd):
    container = Container(server, shell, tmp_path, secret="auth")
    container.manifest["command"].append("--set-proc-title no")
    with container.running() as process:
        arguments = Path(f"/proc/{process.pid}/cmdline").read_text()
        assert "--appendonly yes" in arguments
        assert "s3cret" not in arguments
        assert ports.ping_port(LOOPBACK, container.port).startswith("-NOAUTH")
        with container.link(password=PASSWORDS["PREVIOUS_PASSWORD"]) as conn:
            assert conn.call("ACL", "USERS") == (b"default", b"exporter", b"sturdis")
            assert conn.call("CONFIG", "SET", "maxclients", 1) == b"OK"
            assert container.passes("livenessProbe")
    assert not container.passes("livenessProbe")

    container.environ["REDISCLI_AUTH"] = ""
    with container.start() as failing_process:
        try:
            assert failing_process.wait(60) != 0
        finally:
            failing_process.kill()
    assert "s3cret" not in "".join(capfd.readouterr())


@pytest.mark.slow
@pytest.mark.tier("new-exporter")
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_newer_exporter_has_all_required_permissions(server, shell, tmp_path):
    container = Container(server, shell, tmp_path, secret="auth")
    with container.running(), container.link(password=PASSWORDS["REDISCLI_AUTH"]) as admin:
        assert_new_exporter_is_never_refused(
            admin, container.port, REDIS_PASSWORD=PASSWORDS["EXPORTER_PASSWORD"]
        )


@pytest.mark.parametrize("shell", shells.SHELLS)
@pytest.mark.parametrize(
    ("version", "rule"),
    [
        ("Redis server v=7.0.15", ""),
        ("Redis server v=8.8.0", ""),
        ("Valkey server v=7.2.9", ""),
        ("Valkey server v=8.0.6", ""),
        ("Valkey server v=8.1.0", "+commandlog|len"),
        ("Valkey server v=10.0.0", "+commandlog|len"),
    ],
)
def test_commandlog_is_allowed_only_on_versions_that_have_it(version, rule, shell):
    script = f'{redis_conf.COMMANDLOG_RULE}server() {{ echo "{version} sha=0:0"; }}\n'
    command = ["busybox", "sh"] if shell == "busybox" else [shell]
    output = subprocess.check_output([*command, "-c", f"{script}commandlog_rule server"], text=True)
    assert output.strip() == rule


LOAD = """
import { FlowProducer, Queue, Worker } from 'bullmq';
const connection = { host: '127.0.0.1', port: Number(process.argv[1]), maxRetriesPerRequest: null };
const queue = new Queue('mails', { connection });
await new FlowProducer({ connection }).add({
  name: 'EXEC', queueName: 'mails', children: [{ name: 'MULTI', queueName: 'mails' }],
});
new Worker('mails', async job => { if (job.data.n % 4 == 3) throw Error('no'); }, { connection });
for (let n = 0; n < 20; n++) {
  await queue.add('mail', { n }, { priority: n % 2, delay: n % 5 ? 0 : 1e9 });
}
while (await queue.getJobCountByTypes('wait', 'prioritized', 'active'));
process.exit();
"""

LATER = "redis.call('RPOPLPUSH', KEYS[1], KEYS[2]) return redis.call('LPUSH', KEYS[1], 'later')"


def read_persistent_keys(conn):
    keys = [key for key in conn.call("KEYS", "*") if not key.endswith((b"lock", b"stalled-check"))]
    return {key: read_value(conn, key) for key in keys}


def find_harmful_truncations(container, seed, count):
    """Truncate the AOF at random offsets and return those that cause corruption."""
    parts = container.folder / "appendonlydir"
    intact_dir = container.folder / "whole"
    with container.running(), container.link() as conn:
        node = [tiers.program("node"), "--input-type=module", "-e", LOAD, str(container.port)]
        subprocess.run(node, cwd=ROOT / "examples/bullmq", check=True, timeout=120)
        wait_until_written(conn)
    parts.rename(intact_dir)
    (increment,) = intact_dir.glob("*.incr.aof")
    harmed = []
    rng = random.Random(seed)  # noqa: S311
    for cut in rng.sample(range(increment.stat().st_size), count):
        shutil.rmtree(parts, ignore_errors=True)
        shutil.copytree(intact_dir, parts)
        os.truncate(parts / increment.name, cut)
        states = []
        for start in range(3):
            with container.running(), container.link() as conn:
                if start == 0:
                    conn.call("SET", "later", cut)
                if start == 0 and cut % 2:  # a later transaction would end an open one
                    conn.call("EVAL", LATER, 2, "bull:mails:wait", "bull:mails:active")
                    conn.call("EVAL", LATER, 2, "bull:mails:wait", "bull:mails:active")
                states.append(read_persistent_keys(conn))
                wait_until_written(conn)
        if not states[0] == states[1] == states[2]:
            harmed.append(cut)
        elif sturdis("doctor", "--data", str(container.folder)).returncode:
            harmed.append(-cut)  # profile: full would refuse the file
    return harmed


@pytest.mark.slow
@pytest.mark.tier("node")
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
@pytest.mark.every_other
def test_torn_write_loses_no_later_writes(server, shell, tmp_path, request):
    """The four servers share 100 cuts."""
    container = Container(server, shell, tmp_path, secret=None)
    assert find_harmful_truncations(container, request.node.name, 25) == []


@pytest.mark.slow
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_loads_only_torn_file_twice_and_does_not_modify_damaged_file(
    server, shell, tmp_path, capfd
):
    container = Container(server, shell, tmp_path, secret="auth")
    # The first load must not begin a rewrite, whose new file would make the torn one fatal.
    container.manifest["command"].append("--auto-aof-rewrite-min-size 1")

    def loads():
        capfd.readouterr()
        with container.running(), container.link(password=PASSWORDS["REDISCLI_AUTH"]) as conn:
            conn.call("CONFIG", "SET", "auto-aof-rewrite-percentage", 0)
            wait_until(lambda: b"aof_rewrite_in_progress:0" in conn.call("INFO"), "the rewrite")
            for _ in range(9):
                conn.call("EVAL", LATER, 2, "a", "b")
            wait_until_written(conn)
        return capfd.readouterr().out.count("DB loaded from append only file")

    assert loads() == 0
    assert loads() == 1
    increment = max(tmp_path.glob("appendonlydir/*.incr.aof"), key=os.path.getmtime)
    os.truncate(increment, increment.stat().st_size - 20)
    assert loads() == 2

    increment = max(tmp_path.glob("appendonlydir/*.incr.aof"), key=os.path.getmtime)
    damaged = increment.read_bytes().replace(b"*3", b"?3", 1)
    increment.write_bytes(damaged)
    with container.start() as failing_process:
        assert failing_process.wait(60) != 0
    assert increment.read_bytes() == damaged


@pytest.mark.slow
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_starts_after_a_torn_write_with_custom_settings(server, shell, tmp_path):
    text = 'engine: {settings: {replica-serve-stale-data: "no", maxmemory-clients: 10%}}'
    settings = read(text).base.spec.engine.settings
    container = Container(server, shell, tmp_path, secret=None, settings=settings)
    with container.running(), container.link() as conn:
        conn.call("SET", "kept", 1)
        conn.call("SET", "torn", 1)
        wait_until_written(conn)
    (increment,) = tmp_path.glob("appendonlydir/*.incr.aof")
    os.truncate(increment, increment.stat().st_size - 3)
    with container.running(), container.link() as conn:
        assert conn.call("KEYS", "*") == (b"kept",)
        for name, value in settings.items():
            assert conn.call("CONFIG", "GET", name)[1].decode() == value


@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_refuses_a_lone_snapshot_and_says_how_to_load_it(server, shell, tmp_path, capfd):
    container = Container(server, shell, tmp_path, secret=None)
    with container.running(), container.link() as conn:
        conn.call("SET", "kept", 1)
        conn.call("SAVE")
    shutil.rmtree(tmp_path / "appendonlydir")
    capfd.readouterr()
    with container.start() as process:
        try:
            assert process.wait(60) == 1
        finally:
            process.kill()
    advice = crash_logs.diagnose_log(capfd.readouterr().err).do
    subprocess.run(advice.rpartition("run: ")[2].split(), check=True)
    for _start in range(2):  # the first start converts the file, and the snapshot stays
        with container.running(), container.link() as conn:
            assert conn.call("KEYS", "*") == (b"kept",)


ADD_WHILE_FULL = """
import { Queue } from 'bullmq';
import Redis from 'ioredis';
const connection = { host: '127.0.0.1', port: Number(process.argv[1]), maxRetriesPerRequest: null };
const queue = new Queue('mails', { connection }), admin = new Redis(connection);
await queue.add('before', {});
await admin.config('SET', 'maxmemory', 1);
await queue.add('while full', {}).catch(error => console.log(error.message));
await admin.config('SET', 'maxmemory', '900mb');
await queue.add('after', {});
console.log((await queue.getWaiting()).map(job => job.name).sort().join());
process.exit();
"""


@pytest.mark.slow
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_job_that_a_full_server_rejects_is_not_added_later(server, shell, tmp_path):
    """The README next to the manifests says so."""
    container = Container(server, shell, tmp_path, secret=None)
    node = [tiers.program("node"), "--input-type=module", "-e", ADD_WHILE_FULL, str(container.port)]
    with container.running():
        output = subprocess.check_output(node, cwd=ROOT / "examples/bullmq", text=True, timeout=120)
    error, waiting = output.splitlines()
    assert "OOM command not allowed" in error
    assert waiting == "after,before"
