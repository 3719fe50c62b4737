"""A mistyped command line gets a suggestion that works, and nothing is run."""

import json
import random
import re
import shlex

import pytest

from sturdis.cli import main
from sturdis.cli.shared.suggestions import mistyped_command_error
from sturdis.cli.shared.usage import load_usage_entries
from tests.support.cli_commands import COMMANDS
from tests.support.faults import url_of
from tests.support.running import sturdis
from tests.support.servers import start_server

TASKS = [path.split()[1] for path in COMMANDS if path.startswith("queues ")]
URL = "redis://127.0.0.1:1"


def get_error(capsys, line):
    status = main.run([*shlex.split(line), "--json"])
    error = json.loads(capsys.readouterr().out)["error"]
    assert status == error["exit"]
    return error


def generate_typos(word, seed):
    """Yield the word with two letters swapped, one missing, and one doubled."""
    index = random.Random(seed).randrange(1, len(word) - 1)  # noqa: S311
    yield word[:index] + word[index + 1] + word[index] + word[index + 2 :]
    yield word[:index] + word[index + 1 :]
    yield word[:index] + word[index] + word[index:]


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("line", ["{} mails", f"{{}} --target {URL}", f"{URL} {{}}", f"{{}} {URL}"])
def test_typo_after_queues_suggests_the_subcommand(capsys, task, line):
    for typo in {typo for seed in range(3) for typo in generate_typos(task, seed)} - set(TASKS):
        error = get_error(capsys, f"queues {line.format(typo)}")
        assert error["code"] == "usage"
        assert f"\n  sturdis queues {task} --help" in error["do"], typo


@pytest.mark.pure
def test_queue_after_queues_suggests_show_without_the_password(capsys):
    error = get_error(capsys, "queues mails --target redis://app:secret@db:6380")
    assert error["do"].endswith("  sturdis queues show redis://app@db:6380 --password-file - mails")
    assert "secret" not in str(error)
    assert get_error(capsys, "queues mails --context prod")["do"].endswith("--context prod mails")
    assert "secret" not in str(get_error(capsys, "queues db:secret"))


@pytest.mark.pure
def test_unresolvable_host_keeps_error_code_and_gets_suggestion(capsys):
    # Names under .invalid are reserved, and never resolve.
    error = get_error(capsys, "queues mails.invalid")
    assert error["code"] == "target.unreachable"
    assert "\n  sturdis queues show mails.invalid\n" in error["do"]


@pytest.mark.pure
@pytest.mark.parametrize("word", ["localhost:1", "1"])
def test_argument_with_port_is_parsed_as_address(capsys, word):
    error = get_error(capsys, f"queues {word}")
    assert error["code"] == "target.unreachable"
    assert error["what"].endswith(" redis://localhost:1")


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_addresses_after_queues_still_work(tmp_path):
    with start_server(tmp_path) as server:
        url = url_of(server)
        port = server.port
        lines = (url, f"127.0.0.1:{port}", f"ls {url}", f"{url} ls")
        for line in lines:
            result = sturdis("queues", "--json", *line.split())
            assert json.loads(result.stdout)["target"].endswith(f":{port}"), line


@pytest.mark.pure
@pytest.mark.parametrize(
    ("line", "suggested"),
    [
        ("doctor --host db --port 6380", "sturdis doctor redis://db:6380"),
        ("queues --port=6380", "sturdis queues redis://localhost:6380"),
        ("verify --host ::1 --tls --db 2", "sturdis verify 'rediss://[::1]:6379/2'"),
        ("verify --host '$(reboot)' -p x", "sturdis verify redis://HOST:PORT"),
        ("doctor --url redis://:secret@db", "sturdis doctor redis://HOST:PORT"),
        ("doctor --host db --heal", "redis://db:6379"),
        ("queues remove mails --host db", "redis://db:6379"),
    ],
)
def test_connection_options_get_the_equivalent_url(capsys, line, suggested):
    assert main.run(shlex.split(line)) == 2
    assert capsys.readouterr().err.endswith(f"\n    {suggested}\n")


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("path", [path for path in COMMANDS if path != "cli"])
def test_option_that_changes_data_is_never_suggested(capsys, path):
    unsafe = {*load_usage_entries()[path].changing.split(), "--yes", "--no-export"}
    for option in ("--host", "--hostname", *(f"{name}x" for name in unsafe)):
        error = get_error(capsys, f"{path} {option}")
        mentioned = re.findall(r"--[\w-]+", " ".join((error["what"], error["why"], error["do"])))
        assert not unsafe & set(mentioned), option


@pytest.mark.pure
@pytest.mark.parametrize(
    "line", ["doctor", "verify", "queues", "queues retry mails", "probe mails"]
)
def test_without_an_address_the_error_says_how_to_pass_one(capsys, line):
    error = get_error(capsys, line)
    assert error["code"] == "target.none"
    assert "redis://localhost:6379" in error["do"]
    assert "REDIS_URL" in error["why"]
    assert "sturdis up" not in error["do"]


@pytest.mark.parametrize("word", ["init", "setup", "dashboard"])
def test_suggests_protect(word):
    assert "sturdis protect --help" in mistyped_command_error(word, []).do
