"""With REDIS_URL and STURDIS_BACKUP, commands need no arguments and suggestions run as printed."""

import os
import re
import shlex
from contextlib import ExitStack

import pytest

from sturdis.access.redis.client import RedisConnection
from sturdis.cli.shared.in_cluster import build_pod_environ
from sturdis.model.address import Address
from sturdis.model.commands import BackupDefaults, Commands
from sturdis.model.render.task_pod import BackupEndpoints
from tests.support import preloaded
from tests.support.backup_sites import BackupEnv, ExportsEnv, StreamEnv
from tests.support.running import error_code, extract_commands, sturdis
from tests.support.servers import LOOPBACK, start_server, wait_until

embedded = pytest.mark.tier("embedded")


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def start_command(stack, log, env, *args):
    output = stack.enter_context(log.open("w"))
    process = preloaded.Process(args, stdout=output, stderr=output, env=env)
    stack.callback(process.wait)
    stack.callback(process.kill)
    return process


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("has_backup_variable", [True, False])
@pytest.mark.parametrize("make_site", [StreamEnv, ExportsEnv])
@pytest.mark.each_value
def test_printed_commands_restore_a_flush(tmp_path, stack, make_site, has_backup_variable):
    site = make_site(tmp_path, stack)
    with site.backed_up():
        site.plant("mails", 30)
    with site.backed_up():
        site.server.call("FLUSHALL")
    admin = stack.enter_context(RedisConnection(Address(LOOPBACK, site.server.port)))
    admin.call("CONFIG", "SET", "requirepass", "s3cret")
    env = os.environ | {
        "REDIS_URL": site.url.replace("//", "//:s3cret@"),
        "STURDIS_BACKUP": site.address if has_backup_variable else "",
    }

    def run_line(line):
        result = sturdis(*shlex.split(line)[1:], env=env)
        text = result.stdout + result.stderr
        assert not re.search("s3cret|--password-file|access.denied", text), text
        return text

    watch = f"sturdis watch --once --archive {site.address} --state {tmp_path}/state"
    alert = run_line(watch) + run_line(watch)  # the second check confirms the problem
    restore = re.search(r"sturdis restore .*--loss \w+", alert)[0]
    if has_backup_variable:
        assert re.fullmatch(r"sturdis restore --loss \w+", restore)
        for line in ("sturdis doctor", "sturdis archive status", "sturdis restore"):
            commands = extract_commands(run_line(line))
            assert restore in commands
            assert not any(site.address in command for command in commands)
        assert f"{site.url} (from REDIS_URL)" in run_line(restore)
    assert admin.call("DBSIZE") == 0
    assert "Restored 30 jobs" in run_line(f"{restore} --yes")
    assert "PONG" in run_line(f"sturdis cli {site.url} ping")


@pytest.mark.slow
@embedded
def test_variables_never_select_a_full_restore_or_apply_to_other_arguments(tmp_path, stack):
    site = StreamEnv(tmp_path, stack)
    env = os.environ | {"REDIS_URL": site.url, "STURDIS_BACKUP": site.address}
    with site.backed_up():
        site.plant("mails", 3)
        for args in (
            ("archive", "test"),
            ("archive", "list"),
            ("archive", "missing"),
            ("restore",),
        ):
            assert sturdis(*args, env=env).returncode == 0, args
    other = stack.enter_context(start_server(tmp_path / "other"))
    other_url = f"redis://{LOOPBACK}:{other.port}"
    assert '"id": "archive"' not in sturdis("doctor", other_url, "--json", env=env).stdout
    env["REDIS_URL"] = other_url
    assert '"id": "archive"' in sturdis("doctor", other_url, "--json", env=env).stdout
    for args in (("--replace",), ("--to", "latest"), (site.address,)):
        assert error_code(sturdis("restore", *args, "--yes", env=env)) == "usage"
    assert error_code(sturdis("restore", site.address, "--loss", "all", env=env)) == "target.none"
    sturdis("restore", "--yes", env=env)
    assert other.call("DBSIZE") == 0


@pytest.mark.parametrize(
    "line",
    [
        "/other --into redis://a --loss 1",
        "/backup --into redis://other --loss 1",
        "/backup --to 1 --into redis://a",
        "/backup --into redis://a --replace",
    ],
)
def test_suggestion_keeps_arguments_that_the_environment_does_not_provide(line):
    defaults = BackupDefaults({"/backup"}, {"redis://a"})
    assert defaults.shorten_restore_args(line.split()) == line.split()


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("mode", [(), ("--exports",)])
def test_backup_survives_a_password_rotation(tmp_path, stack, mode):
    site = BackupEnv(tmp_path, stack)
    call = site.server.call
    site.plant("mails", 3)
    call("ACL", "SETUSER", "app", "on", ">first", "~*", "&*", "+@all")
    file = tmp_path / "password"
    file.write_text("first")
    env = os.environ | {"REDIS_URL": site.url.replace("//", "//app@")}
    if mode:
        args = (*mode, site.address, "--password-file", file)
    else:
        args = ()
        env |= {"STURDIS_PASSWORD_FILE": str(file), "STURDIS_BACKUP": site.address}
    process = start_command(stack, tmp_path / "log", env, "archive", "run", "--auto-restore", *args)

    def is_current():
        assert process.poll() is None, (tmp_path / "log").read_text()
        is_connected = b"user=app" in call("CLIENT", "LIST")
        return is_connected and sturdis("archive", "status", site.url, site.address).returncode == 0

    wait_until(is_current, "the backup starts")
    call("ACL", "SETUSER", "app", "resetpass", ">second")
    call("CLIENT", "KILL", "USER", "app")
    wait_until(lambda: call("ACL", "LOG"), "the old password is rejected")
    file.write_text("second")
    site.plant("mails", 3)
    wait_until(is_current, "the backup continues")


@pytest.mark.slow
@embedded
def test_watch_logs_in_with_a_rotated_password(tmp_path, stack):
    site = BackupEnv(tmp_path, stack)
    call = site.server.call
    site.plant("mails", 3)
    file = tmp_path / "password"
    file.write_text("first")
    url = site.url.replace("//", "//app@")
    env = os.environ | {"REDIS_URL": url, "STURDIS_PASSWORD_FILE": str(file)}
    call("ACL", "SETUSER", "app", "on", ">first", "~*", "&*", "+@all")
    start_command(
        stack, tmp_path / "log", env, "watch", "--every", "1s", "--state", tmp_path / "state"
    )
    wait_until(lambda: b"user=app" in call("CLIENT", "LIST"), "the first login")
    file.write_text("second")
    call("ACL", "SETUSER", "app", "resetpass", ">second")
    call("CLIENT", "KILL", "USER", "app")
    wait_until(lambda: b"user=app" in call("CLIENT", "LIST"), "a login with the new password")


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("make_site", [StreamEnv, ExportsEnv])
def test_commands_suggested_in_a_pod_select_the_deployment(tmp_path, stack, make_site):
    """A local process with the pod's variables stands in for the pod."""
    site = make_site(tmp_path, stack)
    with site.backed_up():
        site.plant("mails", 3)
    with site.backed_up():
        site.server.call("FLUSHALL")
    endpoints = BackupEndpoints(site.address, site.url)
    env = os.environ | build_pod_environ(Commands(context="prod"), endpoints)
    for args in (("archive", "status"), ("restore", "--loss", "all")):
        result = sturdis(*args, f"--target={site.url}", "--", site.address, env=env)
        commands = extract_commands(result.stdout + result.stderr)
        assert any(command.startswith("sturdis restore ") for command in commands), result
        for command in commands:
            assert command.count(" --context prod") == 1
            assert not any(value in command for value in (site.address, site.url))
