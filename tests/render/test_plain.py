"""`profile: plain`: what it renders and refuses, and its command on real servers."""

import contextlib
import subprocess
from pathlib import Path

import pytest
import yaml

from sturdis.address import Address
from sturdis.errors import SpecError
from sturdis.local import binaries, ports
from sturdis.redis.client import Link
from sturdis.render import objects, redis_conf
from sturdis.spec import Access, Engine, Spec, file, show
from tests.support import shells
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, answers, wait_until

PASSWORDS = {
    "REDISCLI_AUTH": "s3cret \"$(id)' \\n #\nuser x on nopass",
    "PREVIOUS_PASSWORD": "s3cret of before",
    "STURDIS_PASSWORD": "s3cret of sturdis",
    "EXPORTER_PASSWORD": "s3cret of the exporter",
}


def read(text):
    return file.read(text, source="sturdis.yaml")


@pytest.mark.parametrize("more", ["", "access: {passwordSecret: auth, tlsSecret: tls}"])
def test_renders_at_most_300_lines_and_three_alerts(more, tmp_path):
    spec = tmp_path / "sturdis.yaml"
    spec.write_text(f"profile: plain\n{more}")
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
def test_a_key_that_needs_more_names_the_profile(line, key):
    with pytest.raises(SpecError) as refusal:
        read(f"profile: plain\n{line}")
    assert f"line 2: {key}: profile: plain lacks" in refusal.value.why


@pytest.mark.pure
@pytest.mark.parametrize("text", ["profile: plain", "environments: {prod: {profile: plain}}"])
def test_the_output_of_spec_show_is_the_same_spec(text):
    shown = read(show.annotated(read(text)))
    assert shown.deployment("prod").spec == read(text).deployment("prod").spec


@pytest.mark.pure
def test_only_plain_rejects_proxy_keys_without_effect():
    text = "proxy: {everyNode: true, image: null, sameNode: true}\narchive: {maxLoss: 10s}"
    assert read(text).base.spec.proxy.every_node
    with pytest.raises(SpecError) as refusal:
        read(f"profile: plain\n{text}")
    assert "line 2: proxy.everyNode: with proxy.image: null" in refusal.value.why


class Container:
    """The server's container on this machine, with a port and a folder of its own."""

    def __init__(self, server, shell_name, folder, secret):
        engine = Engine(kind=binaries.inspect(server).product)
        self.spec = Spec(profile="plain", engine=engine, access=Access(password_secret=secret))
        pod = objects.deployment(self.spec)["statefulset.yaml"]["spec"]["template"]["spec"]
        self.manifest, self.folder, self.port = pod["containers"][0], folder, ports.free_port()
        self.shell = shells.shell(shell_name, server, folder, client=True)
        shells.add_tools(self.shell, ("cut",))
        self.environ = {"PATH": self.shell.path} | (PASSWORDS if secret else {})

    def start(self):
        words = [word.replace("/data", str(self.folder)) for word in self.manifest["command"]]
        if words[0] == "sh":
            words[:1] = self.shell.command
        words += [f"--bind {LOOPBACK}", f"--port {self.port}"]
        return subprocess.Popen(words, env=self.environ)

    @contextlib.contextmanager
    def running(self):
        with self.start() as process:
            try:
                wait_until(lambda: answers(self.port, process, ""), "an answer")
                wait_until(lambda: self.passes("readinessProbe"), "readiness")
                yield process
            finally:
                process.kill()

    def passes(self, probe):
        line = " ".join(self.manifest[probe]["exec"]["command"]).removeprefix("sh -c ")
        command = [*self.shell.command, "-c", line.replace(" ping", f" -p {self.port} ping")]
        return subprocess.run(command, env=self.environ, check=False).returncode == 0

    def link(self, **login):
        return Link(Address(LOOPBACK, self.port, **login))


@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_the_server_has_the_settings_of_the_full_profile(server, shell, tmp_path):
    """So `drill run --no-guard` measures this profile."""
    container = Container(server, shell, tmp_path, secret=None)
    setup = redis_conf.ServerSetup(str(tmp_path), LOOPBACK, container.port)
    with container.running(), container.link() as link:
        assert container.passes("livenessProbe")
        for directive in redis_conf.directives(container.spec, setup):
            if directive.name != "rename-command":
                _name, value = link.call("CONFIG", "GET", directive.name)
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
        with container.link(password=PASSWORDS["PREVIOUS_PASSWORD"]) as link:
            assert link.call("ACL", "USERS") == (b"default", b"exporter", b"sturdis")
            assert link.call("CONFIG", "SET", "maxclients", 1) == b"OK"
            assert container.passes("livenessProbe")
    assert not container.passes("livenessProbe")

    container.environ["REDISCLI_AUTH"] = ""
    with container.start() as refused:
        try:
            assert refused.wait(60) != 0
        finally:
            refused.kill()
    assert "s3cret" not in "".join(capfd.readouterr())
