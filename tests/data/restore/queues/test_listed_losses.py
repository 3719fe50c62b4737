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
from tests.support.backup_sites import Exports, Stream
from tests.support.running import STURDIS, sturdis, type_line
from tests.support.servers import PATIENCE

embedded = pytest.mark.tier("embedded")

WHICH, CONFIRM = "Restore which?", "Restore them?"


@pytest.fixture(params=[Stream, Exports])
def site(request, tmp_path):
    with ExitStack() as stack:
        yield request.param(tmp_path, stack)


def lose(site, queue, jobs):
    with site.backed_up():
        site.plant(queue, jobs)
    site.server.call("FLUSHALL")


def lose_twice(site):
    lose(site, "orders", 30)
    lose(site, "mails", 5)
    with site.backed_up():
        site.plant("newer", 2)


def restore(site, *options):
    return sturdis("restore", site.address, "--into", site.url, *options)


def listed(screen):
    return re.findall(r"^[0-9a-f]{8} .* (\d+)  (\w+)$", screen, re.MULTILINE)


def unfinished(site):
    return [site.unfinished(queue) for queue in ("orders", "mails", "newer")]


def on_terminal(site, dialogue, *options):
    """Run the restore on a pty, answer each question, and return its status and the screen."""
    leader, follower = pty.openpty()
    command = [*STURDIS, "restore", site.address, "--into", site.url, *options]
    screen, answered, pending = "", 0, list(dialogue)
    with subprocess.Popen(command, stdin=follower, stdout=follower, stderr=follower) as process:
        os.close(follower)
        with (
            os.fdopen(leader, "r+b", buffering=0) as terminal,
            suppress(OSError),
        ):  # EIO: it has ended
            while select.select([terminal], [], [], PATIENCE)[0] and (chunk := terminal.read(4096)):
                screen += chunk.decode(errors="replace")
                if pending and pending[0][0] in screen[answered:]:
                    answered = len(screen)
                    terminal.write(f"{pending.pop(0)[1]}\n".encode())
    assert not pending, screen
    return process.returncode, screen


@pytest.mark.slow
@embedded
def test_prints_a_command_for_each_loss_without_a_terminal(site):
    lose_twice(site)
    refusal = TargetError if isinstance(site, Stream) else ArchiveError
    for options in ((), ("--yes",)):
        answer = restore(site, *options)
        assert answer.returncode == refusal.exit_status
        assert "error[" not in answer.stderr
        assert answer.stderr.endswith("choose a loss.\n")
        assert listed(answer.stdout) == [
            ("30", "orders"),
            ("5", "mails"),
        ]
        assert unfinished(site) == [0, 0, 2]
    code = json.loads(restore(site, "--json").stdout)["error"]["code"]
    assert code in ("target.in_use", "archive.foreign")
    orders, _mails = re.findall(r"sturdis restore .*", answer.stdout)
    with site.backed_up():
        type_line(orders)
    assert unfinished(site) == [30, 0, 2]

    (loss,) = json.loads(restore(site, "--json").stdout)["losses"]
    assert (loss["jobs"], loss["certain"]) == (5, True)
    assert loss["queues"] == [{"prefix": "bull", "queue": "mails", "db": 0}]
    site.accept("--to", loss["to"])
    settled = restore(site, "--json")
    assert (json.loads(settled.stdout)["losses"], settled.returncode) == ([], refusal.exit_status)


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("options", [(), ("--yes",)])
def test_dry_run_lists_the_losses_and_succeeds(site, options):
    lose_twice(site)
    answer = restore(site, "--dry-run", *options)
    assert (answer.returncode, "error" in answer.stderr) == (0, False), answer.stderr
    assert listed(answer.stdout) == [
        ("30", "orders"),
        ("5", "mails"),
    ]
    assert "Dry run: nothing was changed." in answer.stdout
    assert unfinished(site) == [0, 0, 2]


@pytest.mark.slow
@embedded
@pytest.mark.parametrize("is_server_empty", [False, True])
def test_dry_run_has_the_json_fields_of_the_losses_and_of_the_point(site, is_server_empty):
    lose(site, "orders", 30)
    with site.backed_up():
        if not is_server_empty:
            site.plant("newer", 2)
    answer, refused = restore(site, "--dry-run", "--json"), restore(site, "--json")
    assert answer.returncode == 0, answer.stdout
    dry_run, real = json.loads(answer.stdout), json.loads(refused.stdout)
    assert dry_run.keys() >= real.keys() == {"error", "losses", "notes", "problems", "store"}
    assert [loss["jobs"] for loss in dry_run["losses"]] == [30]
    assert dry_run["error"]["code"] == real["error"]["code"]
    assert dry_run["error"]["exit"] == refused.returncode != 0
    if isinstance(site, Stream):
        point = json.loads(sturdis("restore", site.address, "--dry-run", "--json").stdout)
        assert point.keys() <= dry_run.keys()
        for field in ("jobs", "keys", "place", "position", "store", "target"):
            assert dry_run[field] == point[field]
    else:
        assert (dry_run.keys(), answer.stderr) == (real.keys(), refused.stderr)
    assert unfinished(site) == [0, 0, 0 if is_server_empty else 2]


@pytest.mark.slow
@embedded
def test_dry_run_without_losses_succeeds_and_says_that_a_restore_would_fail(site):
    with site.backed_up():
        site.plant("newer", 2)
    answer = restore(site, "--dry-run")
    assert answer.returncode == 0, answer.stderr
    assert "No lost jobs found" in answer.stdout
    assert "Without --dry-run, this command fails" in answer.stdout
    assert restore(site).returncode != 0


@pytest.mark.slow
@embedded
def test_dry_run_lists_the_losses_if_the_latest_point_cannot_be_loaded(tmp_path):
    with ExitStack() as stack:
        site = Stream(tmp_path, stack)
        lose_twice(site)
        answer = restore(site, "--dry-run", "--json", "--server", str(tmp_path / "no-such-binary"))
    assert answer.returncode == 0, answer.stdout
    assert "cannot load the latest restore point" in answer.stderr
    assert [loss["jobs"] for loss in json.loads(answer.stdout)["losses"]] == [30, 5]


@pytest.mark.slow
@embedded
def test_dry_run_fails_if_the_server_is_down(site):
    lose_twice(site)
    site.server.kill()
    answer = restore(site, "--dry-run")
    assert (answer.returncode, answer.stdout) == (TargetError.exit_status, "")


@pytest.mark.slow
@embedded
def test_dry_run_on_a_terminal_shows_each_plan(site):
    lose_twice(site)
    with site.backed_up():
        status, screen = on_terminal(site, [], "--dry-run")
    assert re.findall(r"(\d+) jobs will be restored", screen) == ["5", "30"]
    assert (status, unfinished(site)) == (0, [0, 0, 2]), screen


@pytest.mark.slow
@embedded
def test_terminal_undoes_only_the_chosen_loss(site):
    lose_twice(site)
    with site.backed_up():
        status, screen = on_terminal(site, [(CONFIRM, "n"), (CONFIRM, "")])
        assert (status, unfinished(site)) == (2, [0, 0, 2]), screen
        status, screen = on_terminal(site, [(CONFIRM, "n"), (CONFIRM, "y")])
    assert (status, unfinished(site)) == (2, [30, 0, 2]), screen


@pytest.mark.slow
@embedded
def test_terminal_asks_which_of_many_losses(site):
    for number in range(6):
        lose(site, f"queue{number}", 3)
    with site.backed_up():
        site.plant("newer", 2)
    with site.backed_up():
        status, screen = on_terminal(site, [(WHICH, "9"), (WHICH, "none")])
        assert (status, "[all]" in screen) == (2, True), screen
        status, screen = on_terminal(site, [(WHICH, "none")], "--dry-run")
        assert status == 0, screen
        status, screen = on_terminal(site, [(WHICH, "1"), (CONFIRM, "y")])
    assert (status, [site.unfinished(f"queue{n}") for n in range(2)]) == (0, [3, 0]), screen


@pytest.mark.slow
@embedded
def test_terminal_undoes_a_loss_in_all_its_databases(tmp_path):
    with ExitStack() as stack:
        site = Stream(tmp_path, stack)
        with site.backed_up():
            site.plant("orders", 3, db=3)
            site.plant("orders", 5, db=5)
            site.server.call("FLUSHALL")
            site.url += "/3"
            status, screen = on_terminal(site, [(CONFIRM, "y")])
        assert (status, [site.unfinished("orders", db) for db in (3, 5)]) == (0, [3, 5]), screen


@pytest.mark.slow
@embedded
def test_terminal_undoes_all_losses_with_the_typed_options(site):
    lose_twice(site)
    with site.backed_up():
        dialogue = [(CONFIRM, "y"), (CONFIRM, "y")]
        status, screen = on_terminal(site, dialogue, "--rerun-active", "--no-pause")
    assert (status, unfinished(site)) == (0, [30, 5, 2]), screen
    assert not site.server.call("HEXISTS", "bull:orders:meta", "paused")


@pytest.mark.slow
@embedded
def test_offers_the_loss_when_a_flush_has_left_the_server_empty(site):
    lose(site, "orders", 30)
    with site.backed_up():
        assert listed(restore(site).stdout) == [("30", "orders")]
        status, screen = on_terminal(site, [(CONFIRM, "y")])
    assert (status, site.unfinished("orders")) == (0, 30), screen


@pytest.mark.slow
@embedded
def test_offers_a_restart_that_the_backup_has_missed(site):
    with site.backed_up():
        site.plant("orders", 30)
    site.restart()
    site.plant("newer", 2)
    (loss,) = json.loads(restore(site, "--json", "--yes").stdout)["losses"]
    type_line(loss["command"])
    assert unfinished(site) == [30, 0, 2]


@pytest.mark.slow
@embedded
def test_pauses_only_with_named_jobs_that_may_have_run(site):
    lose(site, "orders", 3)
    site.plant("newer", 2)
    with site.backed_up():
        (loss,) = json.loads(restore(site, "--json").stdout)["losses"]
        plan = type_line(f"{loss['command']} --dry-run")
        result = json.loads(type_line(f"{loss['command']} --yes --json"))
    doubtful = [job["id"] for job in result["may_have_run"]]
    is_paused = bool(site.server.call("HEXISTS", "bull:orders:meta", "paused"))
    if isinstance(site, Stream):
        assert (doubtful, is_paused) == ([], False)
    else:  # the flush took the events that would tell
        assert (sorted(doubtful), is_paused) == (["1", "2", "3"], True)
        assert f"(IDs {', '.join(doubtful)}) in orders may have run already" in plan


@pytest.mark.pure
@pytest.mark.parametrize(
    ("answer", "numbers"),
    [("2", [2]), ("3, 1 3", [1, 3]), ("ALL", [1, 2, 3]), ("none", []), ("n", [])],
)
def test_parses_a_choice(answer, numbers):
    assert parse_choice(answer, 3) == numbers


@pytest.mark.pure
@pytest.mark.parametrize("answer", ["0", "4", "-1", "1 all", "²", ",", "y"])
def test_rejects_other_answers(answer):
    with pytest.raises(click.BadParameter):
        parse_choice(answer, 3)
