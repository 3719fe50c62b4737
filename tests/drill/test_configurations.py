"""The configurations that drills compare with say what they write, and the rest is the server's."""

import pytest

from sturdis.drill.configurations import CONFIGURATIONS, DEFAULT_CONFIGURATION, SERVER_DEFAULTS
from sturdis.model.render import redis_conf
from sturdis.model.spec import Spec
from tests.support.running import SERVERS
from tests.support.servers import LOOPBACK, Server, start_server

OF_THE_PLACE = {"bind", "port", "dir", "protected-mode", "rename-command"}
"""Where a server runs, and who may do what: not what a drill compares."""


def read_setting(server: Server, name: str) -> str:
    reply = server.call("CONFIG", "GET", name)
    assert isinstance(reply, tuple)
    assert isinstance(reply[1], bytes)
    return reply[1].decode()


@pytest.mark.parametrize("server", SERVERS)
def test_default_table_covers_every_deployment_setting(server, tmp_path):
    setup = redis_conf.ServerSetup("/data", LOOPBACK, 6379)
    ours = {
        directive.name: " ".join(directive.arguments)
        for directive in redis_conf.iter_directives(Spec(), setup)
    }
    with start_server(tmp_path, server=server) as bare:
        for name in ours.keys() - OF_THE_PLACE - {"save", "appendonly"}:  # which the tests set
            assert SERVER_DEFAULTS.get(name, ours[name]) == read_setting(bare, name), name


@pytest.mark.parametrize("server", SERVERS)
def test_default_table_matches_an_unconfigured_server(server, tmp_path):
    requested = {name: SERVER_DEFAULTS[name] for name in ("save", "appendonly")}
    args = [word for name, value in requested.items() for word in (f"--{name}", value)]
    with start_server(tmp_path, *args, server=server) as bare:
        for name, value in SERVER_DEFAULTS.items():
            assert read_setting(bare, name) == value


@pytest.mark.parametrize("name", sorted(CONFIGURATIONS.keys() - {DEFAULT_CONFIGURATION}))
def test_other_configurations_override_all_our_settings(name):
    assert CONFIGURATIONS[name].keys() >= SERVER_DEFAULTS.keys()


def test_seed_configuration_has_exactly_three_arguments():
    seed = CONFIGURATIONS["seed"]
    differs = {name: value for name, value in seed.items() if SERVER_DEFAULTS.get(name) != value}
    assert differs == {"appendonly": "yes", "appendfsync": "everysec"}
    assert seed["maxmemory-policy"] == "noeviction"
