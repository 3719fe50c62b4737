"""`restore STORE --into SERVER` lists the losses of either kind of backup, and undoes them."""

import json
import os
import pty
import re
import select
import subprocess
from contextlib import ExitStack, suppress

import click
import pytest

from sturdis.cli.restore.losses import parse_choice
from sturdis.errors import ArchiveError, TargetError
from tests.support import preloaded
from tests.support.backup_sites import ExportsEnv, StreamEnv
from tests.support.running import run_printed_command, sturdis
from tests.support.servers import WAIT_TIMEOUT_SECONDS

embedded = pytest.mark.tier("embedded")

WHICH = "Restore which?"
CONFIRM = "Restore them?"


@pytest.fixture(params=[StreamEnv, ExportsEnv])
def backup_env(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def lose(backup_env, queue, jobs):
    with backup_env.backed_up():
        backup_env.plant(queue, jobs)
    backup_env.server.call("FLUSHALL")


def lose_twice(backup_env):
    lose(backup_env, "orders", 30)
    lose(backup_env, "mails", 5)
    with backup_env.backed_up():
        backup_env.plant("newer", 2)


def restore(backup_env, *options):
    return sturdis("restore", backup_env.address, "--into", backup_env.url, *options)


def parse_losses(screen):
    return re.findall(r"^[0-9a-f]{8} .* (\d+)  (\w+)$", screen, re.MULTILINE)


def count_unfinished(backup_env):
    return [backup_env.unfinished(queue) for queue in ("orders", "mails", "newer")]


def restore_on_terminal(backup_env, dialogue, *options):
    """Run the restore on a pty, answer each question, and return its status and the screen."""
    leader, follower = pty.openpty()
    command = [
        preloaded.get_script(),
        "restore",
        backup_env.address,
        "--into",
        backup_env.url,
        *options,
    ]
    screen = ""
    answered = 0
    pending = list(dialogue)
    with subprocess.Popen(command, stdin=follower, stdout=follower, stderr=follower) as process:
        os.close(follower)
        with (
            os.fdopen(leader, "r+b", buffering=0) as terminal,
            suppress(OSError),
        ):  # EIO: it has ended
            while select.select([terminal], [], [], WAIT_TIMEOUT_SECONDS)[0] and (
                chunk := terminal.read(4096)
            ):
                screen += chunk.decode(errors="replace")
                if pending and pending[0][0] in screen[answered:]:
                    answered = len(screen)
                    terminal.write(f"{pending.pop(0)[1]}\n".encode())
    assert not pending, screen
    return process.returncode, screen


@pytest.mark.slow
@embedded
def test_prints_a_command_for_each_loss_without_a_terminal(backup_env):
    lose_twice(backup_env)
    refusal = TargetError if isinstance(backup_env, StreamEnv) else ArchiveError
    for options in ((), ("--yes",)):
        result = restore(backup_env, *options)
        assert result.returncode == refusal.exit_status
        assert "error[" not in result.stderr
        assert result.stderr.endswith("choose a loss.\n")
        assert parse_losses(result.stdout) == [
            ("30", "orders"),
            ("5", "mails"),
        ]
        assert count_unfinished(backup_env) == [0, 0, 2]
    code = json.loads(restore(backup_env, "--json").stdout)["error"]["code"]
    assert code in ("target.in_use", "archive.foreign")
    orders, _mails = re.findall(r"sturdis restore .*", result.stdout)
    with backup_env.backed_up():
        run_printed_command(orders)
    assert count_unfinished(backup_env) == [30, 0, 2]

    (loss,) = json.loads(restore(backup_env, "--json").stdout)["losses"]
    assert loss["jobs"] == 5
    assert loss["certain"] is True
    assert loss["queues"] == [{"prefix": "bull", "queue": "mails", "db": 0}]
    backup_env.accept("--to", loss["to"])
    settled = restore(backup_env, "--json")
    assert json.loads(settled.stdout)["losses"] == []
    assert settled.returncode == refusal.exit_status


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("options", [(), ("--yes",)])
def test_dry_run_lists_the_losses_and_succeeds(backup_env, options):
    lose_twice(backup_env)
    result = restore(backup_env, "--dry-run", *options)
    assert result.returncode == 0, result.stderr
    assert "error" not in result.stderr, result.stderr
    assert parse_losses(result.stdout) == [
        ("30", "orders"),
        ("5", "mails"),
    ]
    assert "Dry run: nothing was changed." in result.stdout
    assert count_unfinished(backup_env) == [0, 0, 2]


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("is_server_empty", [False, True])
def test_dry_run_has_the_json_fields_of_the_losses_and_of_the_point(backup_env, is_server_empty):
    lose(backup_env, "orders", 30)
    with backup_env.backed_up():
        if not is_server_empty:
            backup_env.plant("newer", 2)
    result = restore(backup_env, "--dry-run", "--json")
    rejected = restore(backup_env, "--json")
    assert result.returncode == 0, result.stdout
    dry_run = json.loads(result.stdout)
    real = json.loads(rejected.stdout)
    assert (
        dry_run.keys()
        >= real.keys()
        == {"dry_run", "error", "losses", "notes", "problems", "store", "target"}
    )
    assert [loss["jobs"] for loss in dry_run["losses"]] == [30]
    assert dry_run["error"]["code"] == real["error"]["code"]
    assert dry_run["error"]["exit"] == rejected.returncode != 0
    if isinstance(backup_env, StreamEnv):
        point = json.loads(sturdis("restore", backup_env.address, "--dry-run", "--json").stdout)
        assert point.keys() <= dry_run.keys()
        for field in ("jobs", "keys", "place", "position", "store", "target"):
            assert dry_run[field] == point[field]
    else:
        assert dry_run.keys() == real.keys()
        assert result.stderr == rejected.stderr
    assert count_unfinished(backup_env) == [0, 0, 0 if is_server_empty else 2]


@pytest.mark.slow
@embedded
def test_dry_run_without_losses_succeeds_and_says_that_nothing_would_be_restored(backup_env):
    with backup_env.backed_up():
        backup_env.plant("newer", 2)
    result = restore(backup_env, "--dry-run")
    assert result.returncode == 0, result.stderr
    assert "No lost jobs found" in result.stdout
    assert "Without --dry-run, nothing would be restored" in result.stdout
    assert "fails" not in result.stdout
    assert restore(backup_env).returncode != 0


@pytest.mark.slow
@embedded
def test_dry_run_lists_the_losses_if_the_latest_point_cannot_be_loaded(tmp_path):
    with ExitStack() as stack:
        backup_env = StreamEnv(tmp_path, stack)
        lose_twice(backup_env)
        result = restore(
            backup_env, "--dry-run", "--json", "--server", str(tmp_path / "no-such-binary")
        )
    assert result.returncode == 0, result.stdout
    assert "cannot load the latest restore point" in result.stderr
    assert [loss["jobs"] for loss in json.loads(result.stdout)["losses"]] == [30, 5]


@pytest.mark.slow
@embedded
def test_dry_run_fails_if_the_server_is_down(backup_env):
    lose_twice(backup_env)
    backup_env.server.kill()
    result = restore(backup_env, "--dry-run")
    assert result.returncode == TargetError.exit_status
    assert result.stdout == ""


@pytest.mark.slow
@embedded
def test_dry_run_on_a_terminal_shows_each_plan(backup_env):
    lose_twice(backup_env)
    with backup_env.backed_up():
        status, screen = restore_on_terminal(backup_env, [], "--dry-run")
    assert re.findall(r"(\d+) jobs will be restored", screen) == ["5", "30"]
    assert status == 0, screen
    assert count_unfinished(backup_env) == [0, 0, 2], screen


@pytest.mark.slow
@embedded
def test_prompt_restores_only_chosen_loss(backup_env):
    lose_twice(backup_env)
    with backup_env.backed_up():
        status, screen = restore_on_terminal(backup_env, [(CONFIRM, "n"), (CONFIRM, "")])
        assert status == 2, screen
        assert count_unfinished(backup_env) == [0, 0, 2], screen
        status, screen = restore_on_terminal(backup_env, [(CONFIRM, "n"), (CONFIRM, "y")])
    assert status == 2, screen
    assert count_unfinished(backup_env) == [30, 0, 2], screen


@pytest.mark.slow
@embedded
def test_prompts_to_choose_among_many_losses(backup_env):
    for number in range(6):
        lose(backup_env, f"queue{number}", 3)
    with backup_env.backed_up():
        backup_env.plant("newer", 2)
    with backup_env.backed_up():
        status, screen = restore_on_terminal(backup_env, [(WHICH, "9"), (WHICH, "none")])
        assert status == 2, screen
        assert "[all]" in screen, screen
        status, screen = restore_on_terminal(backup_env, [(WHICH, "none")], "--dry-run")
        assert status == 0, screen
        status, screen = restore_on_terminal(backup_env, [(WHICH, "1"), (CONFIRM, "y")])
    assert status == 0, screen
    assert [backup_env.unfinished(f"queue{n}") for n in range(2)] == [3, 0], screen


@pytest.mark.slow
@embedded
def test_prompt_restores_loss_in_all_its_databases(tmp_path):
    with ExitStack() as stack:
        backup_env = StreamEnv(tmp_path, stack)
        with backup_env.backed_up():
            backup_env.plant("orders", 3, db=3)
            backup_env.plant("orders", 5, db=5)
            backup_env.server.call("FLUSHALL")
            backup_env.url += "/3"
            status, screen = restore_on_terminal(backup_env, [(CONFIRM, "y")])
        assert status == 0, screen
        assert [backup_env.unfinished("orders", db) for db in (3, 5)] == [3, 5], screen


@pytest.mark.slow
@embedded
def test_prompt_restores_all_losses_with_given_options(backup_env):
    lose_twice(backup_env)
    with backup_env.backed_up():
        dialogue = [(CONFIRM, "y"), (CONFIRM, "y")]
        status, screen = restore_on_terminal(backup_env, dialogue, "--rerun-active", "--no-pause")
    assert status == 0, screen
    assert count_unfinished(backup_env) == [30, 5, 2], screen
    assert not backup_env.server.call("HEXISTS", "bull:orders:meta", "paused")


@pytest.mark.slow
@embedded
def test_offers_the_loss_when_a_flush_has_left_the_server_empty(backup_env):
    lose(backup_env, "orders", 30)
    with backup_env.backed_up():
        assert parse_losses(restore(backup_env).stdout) == [("30", "orders")]
        status, screen = restore_on_terminal(backup_env, [(CONFIRM, "y")])
    assert status == 0, screen
    assert backup_env.unfinished("orders") == 30, screen


@pytest.mark.slow
@embedded
def test_offers_a_restart_that_the_backup_has_missed(backup_env):
    with backup_env.backed_up():
        backup_env.plant("orders", 30)
    backup_env.restart()
    backup_env.plant("newer", 2)
    (loss,) = json.loads(restore(backup_env, "--json", "--yes").stdout)["losses"]
    run_printed_command(loss["command"])
    assert count_unfinished(backup_env) == [30, 0, 2]


@pytest.mark.slow
@embedded
def test_pauses_queue_only_if_listed_jobs_may_have_run(backup_env):
    lose(backup_env, "orders", 3)
    backup_env.plant("newer", 2)
    with backup_env.backed_up():
        (loss,) = json.loads(restore(backup_env, "--json").stdout)["losses"]
        plan = run_printed_command(f"{loss['command']} --dry-run")
        result = json.loads(run_printed_command(f"{loss['command']} --yes --json"))
    doubtful = [job["id"] for job in result["may_have_run"]]
    is_paused = bool(backup_env.server.call("HEXISTS", "bull:orders:meta", "paused"))
    if isinstance(backup_env, StreamEnv):
        assert doubtful == []
        assert is_paused is False
    else:  # the flush took the events that would tell
        assert sorted(doubtful) == ["1", "2", "3"]
        assert is_paused is True
        assert f"(IDs {', '.join(doubtful)}) in orders may have run already" in plan


@pytest.mark.pure
@pytest.mark.parametrize(
    ("answer", "numbers"),
    [("2", [2]), ("3, 1 3", [1, 3]), ("ALL", [1, 2, 3]), ("none", []), ("n", [])],
)
def test_parses_loss_selection(answer, numbers):
    assert parse_choice(answer, 3) == numbers


@pytest.mark.pure
@pytest.mark.parametrize("answer", ["0", "4", "-1", "1 all", "²", ",", "y"])
def test_rejects_invalid_loss_selection(answer):
    with pytest.raises(click.BadParameter):
        parse_choice(answer, 3)
