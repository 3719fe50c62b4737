"""The environment's login reaches only its own server, and follows a rotated password file."""

import os
import pickle
from dataclasses import replace
from itertools import product

import pytest

from sturdis.access.local import passwords
from sturdis.access.redis.client import RedisConnection
from sturdis.cli.shared.options import ConnectionOptions
from sturdis.cli.shared.output import Output
from sturdis.errors import AccessError, UsageError
from sturdis.model.address import Address, Tls
from sturdis.model.spec import Spec
from sturdis.model.target import LocalServerInfo, RunningLocalServer, TargetRequest, resolve_target
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK, start_server

OPTIONS = {
    "STURDIS_TLS_CA": "ca", "STURDIS_TLS_CERT": "cert", "STURDIS_TLS_KEY": "key",
    "STURDIS_TLS_SERVER_NAME": "name", "STURDIS_MASTER_NAME": "main",
}  # fmt: skip


@pytest.mark.parametrize(
    "login",
    [
        {"REDIS_URL": "rediss://app:secret@a:1"},
        {"STURDIS_TARGET": "rediss://app:secret@a:1", "REDIS_URL": "rediss://app@b:1"},
        {"REDIS_URL": "rediss://app@a:1", "REDIS_PASSWORD": "secret"},
        {"REDIS_URL": "rediss://app@a:1", "STURDIS_PASSWORD_FILE": "secret"},
        {"REDIS_HOST": "rediss://a:1", "REDIS_USERNAME": "app", "REDIS_PASSWORD": "secret"},
    ],
)
def test_variables_apply_only_to_the_same_scheme_user_host_and_port(login):
    parts = product(("redis://", "rediss://"), ("", "app@", "other@"), "ab", (":1", ":2"))
    for url in map("".join, parts):
        target = resolve_target(TargetRequest(url), login | OPTIONS, ())
        secret = target.address.password or target.password_file
        settings = (secret, target.address.tls or Tls(), target.master_name)
        if url == "rediss://app@a:1":
            assert settings == ("secret", Tls("ca", "cert", "key", "name"), "main")
        else:
            assert settings == (None, Tls(), None), url
        assert "--" not in target.commands.redis("ping")


def test_options_override_variables_and_dotenv_ignores_them():
    environ = {"REDIS_URL": "rediss://a", "STURDIS_TLS_INSECURE": "1", "STURDIS_PASSWORD_FILE": "f"}
    assert resolve_target(TargetRequest(), environ, ()).address.tls.insecure
    target = resolve_target(TargetRequest(password="typed", tls=Tls("ca")), environ, ())
    assert target.address.tls == Tls("ca")
    assert target.password_file is None
    target = resolve_target(TargetRequest(), environ, (), is_dotenv=True)
    assert target.address.tls == Tls()
    assert target.password_file is None
    for mistake in ({"STURDIS_TLS_INSECURE": "maybe"}, {"REDIS_URL": "rediss://:second@a"}):
        with pytest.raises(UsageError):
            resolve_target(TargetRequest(), environ | mistake, ())


def test_falls_back_to_local_server_only_on_request():
    info = LocalServerInfo(
        LOOPBACK, 1, "", "", ephemeral=False, server="", server_path="", chosen="", tested=True
    )
    local_servers = [RunningLocalServer(info, Spec())]
    environ = {"REDIS_HOST": "app", "STURDIS_BACKUP": "/backup"}
    target = resolve_target(TargetRequest(prefers_env=True), environ, local_servers)
    assert target.address.host == "app"
    assert resolve_target(TargetRequest(), environ, local_servers).commands.address == info.url


@pytest.mark.tier("embedded")
def test_username_variable_is_used_if_the_server_accepts_it(tmp_path):
    with start_server(tmp_path) as server:
        url = f"redis://{LOOPBACK}:{server.port}"
        env = os.environ | {"REDIS_URL": url, "REDIS_USERNAME": "app", "REDIS_PASSWORD": "secret"}
        assert sturdis("queues", env=env).returncode == 0
        assert "default" in sturdis("cli", url, "acl", "whoami", env=env).stdout
        server.call("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
        assert "app" in sturdis("cli", url, "acl", "whoami", env=env).stdout


@pytest.mark.tier("embedded")
def test_login_falls_back_to_last_working_password(tmp_path):
    file = tmp_path / "password"
    file.write_text("a")
    password = passwords.load_rotating_password(str(file))
    with start_server(tmp_path) as server:
        address = Address(LOOPBACK, server.port, username="app", password=password)
        for content, accepted in (("b", "a"), ("b", "b"), ("", "b"), (None, "b"), ("c", "c")):
            file.unlink(missing_ok=True)
            if content is not None:
                file.write_text(content)
            server.call("ACL", "SETUSER", "app", "on", "resetpass", f">{accepted}", "+@all")
            RedisConnection(pickle.loads(pickle.dumps(address))).close()  # noqa: S301  as in a restore test
            RedisConnection(replace(address, db=1)).close()
            assert address.current_password == accepted
        server.call("ACL", "SETUSER", "app", "resetpass", ">other")
        with pytest.raises(AccessError):
            RedisConnection(address)


def test_protect_prefers_the_environment_and_reads_a_pipe_once():
    reading, writing = os.pipe()
    os.write(writing, b"secret")
    os.close(writing)
    reach = ConnectionOptions(f"/dev/fd/{reading}", Tls())
    requests = [reach.server(Output(), None, "protect") for _ in range(2)]
    os.close(reading)
    for request in requests:
        assert request.password == "secret"
        assert type(request.password) is str
        assert request.prefers_env is True
        assert request.dotenv is None
