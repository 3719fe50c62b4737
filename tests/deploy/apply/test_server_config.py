"""Runs the script that reads a server's configuration with each server and shell."""

import subprocess

import pytest

from sturdis.access.local import ports
from sturdis.deploy.apply import takeover
from sturdis.deploy.apply.comparison import module_data, server_config, settings, users
from sturdis.model.facts import Unavailable
from sturdis.model.render import redis_conf
from sturdis.model.spec import Engine, Spec
from tests.support import shells
from tests.support.cluster_objects import make_running_facts
from tests.support.servers import is_responding, wait_until

PASSWORD = "hunter2"
KEPT = {"notify-keyspace-events": "Ex$", "client-output-buffer-limit": "pubsub 64mb 16mb 90"}


@pytest.fixture
def read_config(server, shell, tmp_path):
    """Start a customized server, and return a function that runs the script against it."""
    port = ports.free_port()
    image = shells.shell(shell, server, tmp_path, client=True)
    shells.add_tools(image, ("cat", "mktemp"))
    (client,) = (tmp_path / "programs").glob("*-cli")
    binary = client.read_text().split()[2]
    client.write_text(f'#!/bin/sh\n[ "$1" = -s ] || set -- -p {port} "$@"\nexec {binary} "$@"\n')
    script = takeover.STDIN_LOGIN_SCRIPT + server_config.REFERENCE_SCRIPT
    script += server_config.RUNNING_SERVER_SCRIPT

    def read(spec, password=PASSWORD, memory_limit=0):
        lines = [directive.line for directive in redis_conf.iter_extra_directives(spec)]
        command = [*image.command, "-c", script, "sh", str(memory_limit), *lines]
        output = subprocess.check_output(
            command, input=f"{password}\n", env={"PATH": image.path}, text=True
        )
        return server_config.parse(output)

    conf = tmp_path / "redis.conf"
    conf.write_text(
        f"port {port}\nbind 127.0.0.1\ndir {tmp_path}\nrequirepass {PASSWORD}\nprotected-mode no\n"
        "user worker on >other ~* &* +@all\nrename-command FLUSHALL hidden\n"
        + "".join(f"{name} {value}\n" for name, value in KEPT.items())
    )
    with subprocess.Popen([server, conf], stdout=subprocess.DEVNULL) as process:
        try:
            wait_until(lambda: is_responding(port, process, ""), "the server")
            yield read
        finally:
            process.kill()


def list_blocking(spec, config):
    differences = (
        *settings.compare_settings(spec, make_running_facts(spec), config),
        *settings.compare_commands(spec, config),
        *users.compare_users(spec, config, {}),
    )
    return {difference.id for difference in differences if difference.is_blocking}


@pytest.mark.slow
@pytest.mark.parametrize(("server", "shell"), shells.IMAGES)
def test_reports_only_non_default_settings(read_config):
    not_kept = {"setting/port", "setting/bind", "user/worker"}
    config = read_config(Spec())
    assert list_blocking(Spec(), config) == not_kept | {f"setting/{name}" for name in KEPT}
    assert "setting/rename-command" in list_blocking(Spec(profile="plain"), config)
    assert config.renamed_commands == ["flushall"]
    assert PASSWORD not in repr(config)

    keeping = Spec(engine=Engine(settings=KEPT))
    config = read_config(keeping)
    assert list_blocking(keeping, config) == not_kept
    assert all(config.reference[name] == config.settings[name] for name in KEPT)

    for name, value in (("maxclient", 5), ("hz", "fast")):
        assert name in read_config(Spec(engine=Engine(settings={name: value}))).rejected_setting
    locked = read_config(Spec(), password="wrong")
    assert "NOAUTH" in locked.settings.reason
    assert isinstance(locked.clients, Unavailable)
    assert "too little free memory" in read_config(Spec(), memory_limit=1 << 20).reference.reason


JSON_TYPE_ID = bytes.fromhex("07 01 6b 81 45e25238df912c03")
"""The start of a JSON key in an RDB file."""


@pytest.mark.parametrize(
    ("content", "version", "expected"),
    [
        (b"REDIS0012\0\xff*2\r\n$3\r\nDEL\r\n$1\r\nk\r\n", 80200, []),
        (b"REDIS0012\0\xff", 20609, ["ReJSON"]),
        (b"REDIS0012\0" + JSON_TYPE_ID, 80200, ["ReJSON"]),
        (b"*4\r\n$8\r\nJSON.SET\r\n", 80200, ["ReJSON"]),
        (None, 80200, ["ReJSON"]),
    ],
)
def test_bundled_module_is_needed_unless_the_files_are_free_of_its_data(
    content, version, expected, tmp_path
):
    """A shell function stands in for a server that has the module."""
    folder = tmp_path / "the data"
    (folder / "appendonlydir").mkdir(parents=True)
    if content:
        (folder / "appendonlydir/appendonly.aof.1.incr.aof").write_bytes(content)
    stand_in = f"info() {{ echo info module:name=ReJSON,ver={version},api=1; }}; cli=info; info"
    script = stand_in + module_data.build_script(str(folder))
    output = subprocess.check_output(["sh", "-c", script], text=True)
    assert server_config.parse(output).modules == expected
