import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import structs

from sturdis.cli.shared import unused_url
from sturdis.errors import TargetError, UsageError
from sturdis.model import address as addresses
from sturdis.model import target
from sturdis.model.address import Address, Sentinels, Tls
from sturdis.model.commands import Commands
from sturdis.model.spec import Spec
from sturdis.model.target import LocalServerInfo, RunningLocalServer, TargetRequest

pytestmark = pytest.mark.pure


def up(port: int, *, ephemeral: bool = False) -> RunningLocalServer:
    serving = LocalServerInfo(
        host="127.0.0.1",
        port=port,
        metrics_url="http://m",
        data="/d",
        ephemeral=ephemeral,
        server="redis",
        server_path="/r",
        chosen="named",
        tested=True,
    )
    return RunningLocalServer(serving, Spec())


def test_precedence_is_argument_then_variable_then_local_server():
    environ = {"STURDIS_TARGET": "redis://b"}
    assert target.resolve_target(TargetRequest("redis://a"), environ, [up(1)]).address.host == "a"
    assert target.resolve_target(TargetRequest(), environ, [up(1)]).address.host == "b"
    assert target.resolve_target(TargetRequest(), {}, [up(1)]).address == Address("127.0.0.1", 1)


def test_application_password_is_used_only_for_its_server():
    environ = {"REDIS_URL": "redis://app", "REDIS_PASSWORD": "its"}
    assert target.resolve_target(TargetRequest(), environ, []).address.password == "its"
    assert target.resolve_target(TargetRequest("redis://a"), environ, []).address.password is None
    environ["REDISCLI_AUTH"] = "mine"
    assert target.resolve_target(TargetRequest(), environ, []).address.password == "mine"


@pytest.mark.parametrize(
    ("request_", "environ"), [(TargetRequest(""), {}), (TargetRequest(), {"STURDIS_TARGET": ""})]
)
def test_empty_address_does_not_fall_back_to_local_server(request_, environ):
    with pytest.raises(UsageError) as exc_info:
        target.resolve_target(request_, environ, [up(1)])
    assert exc_info.value.code == "usage.address"


def test_changing_commands_do_not_default_to_the_application_server():
    environ = {"REDIS_URL": "redis://app"}
    for verb in ("cli", "queues clean", "queues remove"):
        with pytest.raises(TargetError) as exc_info:
            target.resolve_target(TargetRequest(verb=(verb,)), environ, [])
        assert exc_info.value.code == "target.none"
        assert "does not use REDIS_URL" in exc_info.value.why
    assert (
        target.resolve_target(TargetRequest(verb=("queues find",)), environ, []).address.host
        == "app"
    )


APP = {"REDIS_URL": "redis://user:secret@app"}


@pytest.mark.parametrize(
    ("request_", "environ", "ups", "why"),
    [
        (TargetRequest(), APP, [up(1)], "the local server takes precedence"),
        (TargetRequest(), {"REDIS_HOST": "app"}, [up(1)], "the local server takes precedence"),
        (TargetRequest(), {"REDIS_URL": "http://secret"}, [up(1)], "the local server"),
        (TargetRequest(), {"REDIS_URL": "redis://localhost:1/3"}, [up(1)], "the local server"),
        (TargetRequest(), APP | {"STURDIS_TARGET": "redis://b"}, [], "STURDIS_TARGET takes"),
        (TargetRequest("redis://a"), APP, [], "the command line"),
        (target.ClusterRequest("prod"), APP, [], "--context"),
        (TargetRequest(), APP, [], ""),
        (TargetRequest("redis://a"), APP | {"STURDIS_TARGET": "redis://app:6379"}, [], ""),
        (TargetRequest(), {}, [up(1)], ""),
        (TargetRequest("redis://app:6379"), APP, [up(1)], ""),
        (TargetRequest(), {"REDIS_URL": "redis://:secret@localhost:1"}, [up(1)], ""),
    ],
)
def test_explains_why_the_application_server_is_not_used(request_, environ, ups, why):
    message = unused_url.explain(request_, environ, ups)
    assert (f"is ignored because {why}" in message) if why else not message
    assert "secret" not in message


def test_read_only_commands_use_host_port_and_password_variables():
    environ = {"REDIS_HOST": "app", "REDIS_PORT": "tcp://10.0.0.1:7000", "REDIS_PASSWORD": "its"}
    reading = TargetRequest(fallbacks=target.APPLICATION_ENV_VARS)
    chosen = target.resolve_target(reading, environ, [])
    assert chosen.address.host == "app"
    assert chosen.address.port == 7000
    assert chosen.address.password == "its"
    assert chosen.origin == "REDIS_HOST"
    assert target.resolve_target(reading, environ | {"REDIS_URL": "url"}, []).address.host == "url"
    assert target.resolve_target(reading, environ, [up(1)]).address.password is None
    with pytest.raises(TargetError):
        target.resolve_target(TargetRequest(fallbacks=("REDIS_URL",)), environ, [])


@pytest.mark.parametrize("variable", ["STURDIS_TARGET", "REDIS_URL"])
def test_invalid_address_shows_variable(variable):
    with pytest.raises(UsageError) as exc_info:
        target.resolve_target(TargetRequest(), {variable: "http://h"}, [])
    assert exc_info.value.what == f"{variable} is not a valid Redis address"


def test_child_process_follows_failover_unless_given_another_address():
    sentinels = Sentinels("jobs", (Address("127.0.0.1", 9),))
    server = structs.replace(up(2).at, sentinels=sentinels, first_url="redis://127.0.0.1:1")
    local_servers = [RunningLocalServer(server, Spec()), up(3)]
    environ = {"STURDIS_TARGET": server.first_url, "REDIS_SENTINELS": str(sentinels)}
    assert target.resolve_target(TargetRequest(), environ, local_servers).address.port == 2
    assert (
        target.resolve_target(TargetRequest(server.first_url), environ, local_servers).address.port
        == 1
    )
    other = environ | {"STURDIS_TARGET": "redis://other"}
    assert target.resolve_target(TargetRequest(), other, local_servers).address.host == "other"
    assert (
        target.resolve_target(TargetRequest("redis://localhost:9"), {}, local_servers).running
        == local_servers[0]
    )


def test_finds_local_server_by_address():
    assert target.resolve_target(
        TargetRequest("redis://localhost:2"), {}, [up(1), up(2)]
    ).running == up(2)
    assert target.resolve_target(TargetRequest("unix:///r.sock"), {}, [up(6379)]).running is None


def test_ambiguous_target_error_shows_command():
    several = [up(1, ephemeral=True), up(2, ephemeral=True)]
    with pytest.raises(TargetError) as exc_info:
        target.resolve_target(TargetRequest(verb=("copy", "my dir")), {}, several)
    assert exc_info.value.do.endswith(":\n  sturdis copy redis://127.0.0.1:1 'my dir'")
    assert target.resolve_target(TargetRequest(), {}, [*several, up(3)]).address.port == 3
    with pytest.raises(TargetError) as exc_info:
        target.resolve_target(TargetRequest(verb=("queues clean", "mails")), {}, several)
    assert exc_info.value.do.endswith(":\n  sturdis queues clean redis://127.0.0.1:1 mails")


@pytest.mark.parametrize(
    ("address", "file", "variable", "password", "offered"),
    [
        ("redis://:a@h", None, "v", "a", False),
        ("redis://h", "f", "v", "f", False),
        ("redis://h", None, "v", "v", True),
        ("redis://h", None, "", None, False),
    ],
)
def test_most_specific_password_wins(address, file, variable, password, offered):
    chosen = target.resolve_target(
        TargetRequest(address, file), {"REDISCLI_AUTH": variable}, []
    ).address
    assert chosen.password == password
    assert chosen.password_offered == offered


@pytest.mark.parametrize(
    "request_",
    [
        TargetRequest("redis://:a@h", "f"),
        TargetRequest("redis://h", tls=Tls(ca="ca.pem")),
        TargetRequest("unix:///r.sock", tls=Tls(ca="ca.pem")),
        TargetRequest("rediss://h", tls=Tls(key="key.pem")),
        TargetRequest(tls=Tls(ca="ca.pem")),
    ],
)
def test_options_that_do_not_fit_the_address_are_rejected(request_):
    with pytest.raises(UsageError) as exc_info:
        target.resolve_target(request_, {}, [up(1)])
    assert exc_info.value.code == "usage"


FILE = st.none() | st.text(
    st.characters(exclude_categories=("C", "Z"), include_characters=" "), min_size=1
)


@pytest.mark.slow
@given(
    st.sampled_from(["redis://u:s3cr3t@[::1]:1/2", "rediss://h", "unix://:s3cr3t@/a%20%27b?db=1"]),
    st.builds(Tls, ca=FILE),
)
def test_target_arguments_are_complete_without_the_password(named, tls):
    request = TargetRequest(named, tls=tls if named.startswith("rediss") else Tls())
    chosen = target.resolve_target(request, {}, [])
    command = chosen.commands.redis()
    assert "s3cr3t" not in command
    verb, address, *args = shlex.split(command)[1:]
    options = dict(zip(args[::2], args[1::2], strict=True))
    assert verb == "cli"
    parsed = addresses.parse(address)
    assert str(parsed.with_userinfo_as_username()) == str(chosen.address)
    assert options.get("--tls-ca") == request.tls.ca
    assert options.get("--password-file") == (None if parsed.tls else "-")


@pytest.mark.parametrize(
    ("named", "ports", "is_repeated"),
    [("7", [], True), ("7", [1], True), ("7", [1, 7], True), ("7/2", [7], True), ("7", [7], False)],
)
def test_suggested_command_works_without_environment_variable(named, ports, is_repeated):
    url = f"redis://127.0.0.1:{named}"
    local_servers = [*map(up, ports)]
    chosen = target.resolve_target(TargetRequest(), {"STURDIS_TARGET": url}, local_servers)
    assert chosen.commands.address == (url if is_repeated else None)
    resolved = target.resolve_target(TargetRequest(chosen.commands.address), {}, local_servers)
    assert resolved.address == chosen.address


def test_advice_has_the_options_of_a_target_but_never_its_password():
    environ = {"STURDIS_TARGET": "rediss://:s3cr3t@h"}
    tls = Tls("ca.pem", "cert.pem", "key.pem")
    chosen = target.resolve_target(TargetRequest(tls=tls), environ, [])
    files = "--tls-ca ca.pem --tls-cert cert.pem --tls-key key.pem"
    target_args = "rediss://h:6379"
    assert chosen.commands.redis("ping") == f"sturdis cli {target_args} {files} ping"
    typed = Commands(password_file="/run/my secret")
    secret = TargetRequest(password="s3cr3t", commands=typed)
    command = target.resolve_target(secret, {}, [up(1)]).commands.redis("ping")
    assert command == "sturdis cli --password-file '/run/my secret' ping"
    assert "s3cr3t" not in repr(secret)


def test_reads_user_tls_and_database_variables_with_host():
    environ = {"REDIS_HOST": "app", "REDIS_USERNAME": "jobs", "REDIS_TLS": "True", "REDIS_DB": "2"}
    reading = TargetRequest(fallbacks=target.APPLICATION_ENV_VARS)
    chosen = target.resolve_target(reading, environ, [])
    assert str(chosen.address) == chosen.commands.address == "rediss://jobs@app:6379/2"
    assert target.resolve_target(reading, environ | {"REDIS_TLS": "false"}, []).address.tls is None
    assert (
        str(target.resolve_target(TargetRequest("redis://a"), environ, []).address)
        == "redis://a:6379"
    )


@pytest.mark.parametrize("name", ["REDIS_TLS", "REDIS_DB", "STURDIS_PROVIDER"])
def test_error_identifies_invalid_variable(name):
    reading = TargetRequest(fallbacks=target.APPLICATION_ENV_VARS)
    with pytest.raises(UsageError, match=f"{name} is not valid"):
        target.resolve_target(reading, {"REDIS_HOST": "app", name: "maybe"}, [])
