"""A migration respects the settings of both servers."""

import pytest

from sturdis.data.migrate.clients import ManualClientSwitch
from sturdis.data.migrate.forward import require_compatible_access
from sturdis.data.migrate.handover import Handover
from sturdis.data.migrate.plan import MigrationGoal, MigrationMarker
from sturdis.data.migrate.run import migrate_and_forward, run_handover
from sturdis.data.migrate.server import MigrationServer
from sturdis.errors import MigrateError
from sturdis.model.address import DEFAULT_TLS, Address
from tests.support.moves import Service, migrate, two_servers, url
from tests.support.servers import LOOPBACK, start_server

pytestmark = pytest.mark.tier("embedded")


@pytest.fixture
def server(tmp_path):
    with (
        start_server(tmp_path) as started,
        MigrationServer(Address(LOOPBACK, started.port)) as connected,
    ):
        yield connected


def test_relay_stays_on_loopback_in_protected_mode(server):
    server.configure({"protected-mode": "yes", "bind": "*"})
    assert server.get_bind_addresses() == [LOOPBACK]


def test_forwarding_moves_the_tls_port_for_tls_clients(server):
    server.usual = Address(LOOPBACK, server.port, tls=DEFAULT_TLS)
    assert server.port_setting == "tls-port"


def test_refuses_to_forward_a_mapped_port(server):
    with (
        Service(server) as proxy,
        MigrationServer(proxy.address) as old,
        pytest.raises(MigrateError, match="cannot forward"),
    ):
        require_compatible_access(old, server)


def test_keeps_masterauth_if_both_servers_share_a_password(server):
    server.configure({"masterauth": "same", "requirepass": "same"})
    with MigrationServer(Address(LOOPBACK, server.port, password="same")) as new:
        new.restore_replication_auth(new)
        assert new.get_settings("masterauth") == {"masterauth": "same"}


def test_copies_to_a_server_that_denies_config_set(tmp_path):
    with two_servers(tmp_path) as (old, new):
        new.call("ACL", "SETUSER", "default", "-config|set")
        result = migrate(old, new, "--copy")
        assert result.returncode == 0, result.stderr


def test_checks_an_emptied_target_again(server, tmp_path):
    with start_server(tmp_path / "new", "--maxmemory-policy", "allkeys-lru") as new:
        server.write_marker(MigrationMarker("one", str(server), url(new), begun=0))
        assert "would evict jobs" in migrate(server, new, "--dry-run").stderr


def test_abort_removes_the_old_password_from_the_target(server, tmp_path):
    server.configure({"requirepass": "old"})
    with (
        start_server(tmp_path / "new", "--masterauth", "old") as started,
        MigrationServer(Address(LOOPBACK, server.port, password="old")) as old,
        MigrationServer(Address(LOOPBACK, started.port)) as new,
    ):
        run_handover(MigrationGoal.ABORT, Handover(old, new, ManualClientSwitch(0, print)))
        assert new.get_settings("masterauth") == {"masterauth": ""}


def test_refuses_to_forward_to_a_server_without_a_password(tmp_path):
    results = []
    with two_servers(tmp_path) as (old, new):
        old.call("CONFIG", "SET", "requirepass", "secret")
        source, target = (url(side).replace("//", "//default:secret@") for side in (old, new))
        with pytest.raises(MigrateError) as refusal:
            migrate_and_forward(
                source, target, confirm=lambda _plan: False, on_switch=results.append
            )
        assert "has no password" in refusal.value.why

        new.call("CONFIG", "SET", "requirepass", "secret")
        migrate_and_forward(source, target, confirm=lambda _plan: False, on_switch=results.append)
        assert len(results) == 1
