"""Both servers start again after a migration, with their data and their roles."""

import json
import re
import subprocess

import msgspec
import pytest

from sturdis.data.migrate import run
from sturdis.data.migrate.clients import ManualClientSwitch
from sturdis.data.migrate.plan import MigrationMarker, Side
from sturdis.data.migrate.restarts import READ_ONLY_LINE
from sturdis.data.migrate.server import MARKER_KEY
from sturdis.data.migrate.server_state import UNREACHABLE_MASTER
from sturdis.errors import MigrateError
from sturdis.model.facts import Unavailable
from sturdis.model.modules import is_config_rewrite_safe
from sturdis.model.replies import as_text
from tests import matrix
from tests.support.moves import NO_SYNC_DELAY, migrate, two_servers, url
from tests.support.servers import start_server

MODULE_SOURCE = """
int RedisModule_OnLoad(void **ctx) {
    int (*get_api)(const char *, void *) = ctx[0];
    int (*is_name_busy)(const char *);
    void (*set_attributes)(void *, const char *, int, int);
    get_api("RedisModule_IsModuleNameBusy", &is_name_busy);
    get_api("RedisModule_SetModuleAttribs", &set_attributes);
    if (is_name_busy("example")) return 1;
    set_attributes(ctx, "example", 1, 1);
    return 0;
}
"""


@pytest.mark.slow
@pytest.mark.in_turns
@pytest.mark.tier("compiler")
@pytest.mark.parametrize("has_module", [True, False])
@pytest.mark.parametrize(
    "server",
    [
        pytest.param(row.server, marks=pytest.mark.tier(row.tier), id=str(row))
        for row in matrix.ROWS
    ],
)
def test_both_servers_restart_in_their_roles(server, has_module, tmp_path):
    module = tmp_path / "example.so"
    compiler = ("cc", "-shared", "-fPIC", "-xc", "-", "-o", module)
    subprocess.run(compiler, input=MODULE_SOURCE, text=True, check=True)
    options = ("--appendonly", "yes", *(("--loadmodule", str(module)) if has_module else ()))

    def start(name):
        config = tmp_path / f"{name}.conf"
        config.touch()
        wrapper = ("sh", "-c", f'exec "$0" "{config}" "$@"')
        return start_server(
            tmp_path / name, *NO_SYNC_DELAY, *options, server=server, before=wrapper
        )

    with start("old") as old, start("new") as new:
        old.call("SET", "moved", 1)
        result = migrate(old, new, "--json", "--grace", "0")
        assert result.returncode == 0, result.stderr
        assert migrate(old, new, "--confirm").returncode == 0
    warnings = json.loads(result.stdout)["restart_warnings"]
    assert len(warnings) == (2 if has_module else 0)
    with (tmp_path / "old.conf").open("a") as config:
        config.writelines(re.findall(r"add `(.*?)`", result.stdout))
    with start("old") as old, start("new") as new:
        assert new.call("INCR", "moved") == 2
        assert old.call("GET", "moved") == b"1"
        assert as_text(old.call("INCR", "moved")).startswith("READONLY")


@pytest.mark.tier("embedded")
def test_warns_if_the_new_server_has_no_persistence(tmp_path):
    with two_servers(tmp_path) as (old, new):
        assert f"{new.port} restarts, it will lose jobs" in migrate(old, new, "--copy").stdout


def test_rewrite_is_unsafe_if_modules_are_unknown():
    assert not is_config_rewrite_safe(Unavailable("denied"))


@pytest.mark.tier("embedded")
def test_dry_run_does_not_promote_an_old_server_that_lost_its_marker(tmp_path):
    marker = msgspec.json.encode(
        MigrationMarker("move", "old", "new", 0, turn=1, writer=Side.TARGET)
    )
    with two_servers(tmp_path) as (old, new):
        old.call("SET", "stale", 1)
        old.call("REPLICAOF", *UNREACHABLE_MASTER)
        new.call("SET", MARKER_KEY, marker)
        run.migrate(url(old), url(new), confirm=lambda _plan: False)
        assert old.info("replication")["role"] == "slave"


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("options", [(), ("--rename-command", "REPLICAOF", "")])
def test_confirms_after_the_old_server_came_back_empty(options, tmp_path):
    with start_server(tmp_path / "old", *options) as old, start_server(tmp_path / "new") as new:
        old.call("SET", "moved", 1)
        migrate(old, new, "--copy")
        old.call("REPLICAOF", "NO", "ONE")
        old.call("FLUSHALL")

        result = migrate(old, new, "--confirm")

        assert result.returncode == 0, result.stderr
        assert new.call("KEYS", "*") == (b"moved",)


@pytest.mark.tier("embedded")
def test_confirmation_leaves_an_unrelated_empty_server_writable(tmp_path):
    with two_servers(tmp_path) as (unrelated, new):
        marker = MigrationMarker("move", "old", url(new), 0, turn=1, writer=Side.TARGET)
        new.call("SET", MARKER_KEY, msgspec.json.encode(marker))

        assert "was migrated from old" in migrate(unrelated, new, "--confirm").stderr
        assert unrelated.info("replication")["role"] == "master"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_advice_after_an_unexpected_promotion_empties_the_new_server(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("CONFIG", "SET", "repl-diskless-sync-delay", 600)

        def promote_during_sync(stage):
            if not stage.startswith("starting"):
                new.call("REPLICAOF", "NO", "ONE")

        with pytest.raises(MigrateError, match="stopped replicating") as raised:
            run.migrate(
                url(old), url(new), confirm=lambda _plan: True, on_progress=promote_during_sync
            )

        for command in re.findall(r"REPLICAOF NO ONE|FLUSHALL", raised.value.do):
            assert as_text(new.call(*command.split())) == "OK"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_empty_read_only_new_server_is_checked_before_a_migration(tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("SET", "moved", 1)
        new.call("REPLICAOF", *UNREACHABLE_MASTER)  # as after a sync that failed or was aborted
        assert migrate(old, new, "--dry-run").returncode == 0
        assert new.info("replication")["role"] == "slave"
        new.call("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")

        assert "would evict jobs" in migrate(old, new).stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("options", [(), ("--copy",)], ids=["replication", "copy"])
@pytest.mark.parametrize(
    ("denied", "error"), [("xadd", "cannot run a BullMQ test job"), ("eval_ro", "refused EVAL_RO")]
)
def test_empty_read_only_new_server_must_be_able_to_run_jobs(denied, error, options, tmp_path):
    with two_servers(tmp_path) as (old, new):
        old.call("SET", "moved", 1)
        new.call("REPLICAOF", *UNREACHABLE_MASTER)
        new.call("ACL", "SETUSER", "default", f"-{denied}")

        assert error in migrate(old, new, *options).stderr
        assert new.info("replication")["role"] == "slave"
        assert old.call("KEYS", "*") == (b"moved",)

        new.call("ACL", "SETUSER", "default", "+@all")
        assert migrate(old, new, *options).returncode == 0
        assert new.call("GET", "moved") == b"1"


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_read_only_role_is_saved_even_if_the_run_stops_after_the_switch(tmp_path):
    class FailingSwitch(ManualClientSwitch):
        def send_to(self, server):
            if server.port == new.port:
                raise InterruptedError

    config = tmp_path / "old.conf"
    config.touch()
    wrapper = ("sh", "-c", f'exec "$0" "{config}" "$@"')
    with (
        start_server(tmp_path / "old", before=wrapper) as old,
        start_server(tmp_path / "new") as new,
    ):
        clients = FailingSwitch(60, print)
        with pytest.raises(InterruptedError):
            run.migrate(
                url(old), url(new), confirm=lambda _plan: True, clients_of=clients, copies=True
            )

    assert READ_ONLY_LINE in config.read_text()
