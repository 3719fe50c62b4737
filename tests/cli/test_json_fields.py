"""Like test_json_results.py, for the commands without a dry run, which can share one server."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.backup_sites import ExportsEnv, StreamEnv
from tests.support.running import run_local_server, sturdis

pytestmark = [pytest.mark.slow, pytest.mark.tier("embedded")]

ERROR_FIELDS = {"code", "what", "why", "do", "exit"}

SERVER_COMMANDS = {
    # The exit codes for an empty server, one with jobs, and one with a damaged queue.
    "queues show URL mails": (2, 0, 0),
    "queues show URL mails 1": (2, 0, 0),
    "queues pause URL mails": (2, 0, 0),
    "queues resume URL mails": (2, 0, 0),
}

BACKUP_COMMANDS = {
    # The exit codes for an empty location, an intact backup, and a damaged one.
    "archive missing URL store": (19, 0, 19),
    "archive accept store": (19, 0, 19),
    "archive test URL store": (19, 0, 19),
}

REPLICATION_COMMANDS = {"archive log store": (19, 0, 19), "archive snapshot store": (19, 0, 19)}

CONFIG_COMMANDS = {
    # The exit codes for no config file, an empty one, and a damaged one.
    "spec show": (0, 0, 2),
    "spec schema": (0, 0, 0),
    "drill list": (0, 0, 0),
    "drill report missing": (16, 16, 16),
}


def check_commands(table, changes, folder, url=""):
    """Run each command at first and after each change, and compare its exit codes and fields."""
    codes = dict.fromkeys(table, ())
    fields = {}
    for change in (lambda: None, *changes):
        change()
        for typed in table:
            verb, separator, rest = typed.partition(" URL")
            words = (*verb.split(), "--json", *([url] if separator else []), *rest.split())
            result = sturdis(*words, cwd=folder)
            codes[typed] += (result.returncode,)
            for entry in iter_entries(result.stdout):
                if {*entry} == {"error"}:
                    assert {*entry["error"]} == ERROR_FIELDS, typed
                    assert entry["error"]["exit"] == result.returncode, typed
                else:
                    assert {*entry} == fields.setdefault(typed, {*entry}), typed
    assert codes == table


def iter_entries(text):
    """Yield the entries of a JSON object, a JSON list, or JSON lines."""
    while text := text.strip():
        value, end = json.JSONDecoder().raw_decode(text)
        text = text[end:]
        yield from value if isinstance(value, list) else [value]


@pytest.fixture
def site(request, tmp_path):
    with ExitStack() as stack:
        yield getattr(request, "param", StreamEnv)(tmp_path, stack)


def test_keeps_its_fields_for_an_empty_or_damaged_server(site):
    def add_jobs():
        site.plant("mails", 3)
        site.server.call("HSET", "bull:mails:meta", "version", "bullmq:5.56.0")

    def damage_queue():
        site.server.call("LPUSH", "bull:mails:wait", "gone")
        site.server.call("HSET", "bull:mails:1", "data", "{", "opts", "[", "timestamp", "x")

    check_commands(SERVER_COMMANDS, (add_jobs, damage_queue), site.folder, site.url)


@pytest.mark.parametrize(
    "site", [StreamEnv, pytest.param(ExportsEnv, marks=pytest.mark.thorough)], indirect=True
)
def test_keeps_its_fields_for_an_empty_or_damaged_backup(site):
    table = BACKUP_COMMANDS | (REPLICATION_COMMANDS if isinstance(site, StreamEnv) else {})
    with ExitStack() as backup:

        def start_backup():
            with site.backed_up():
                site.plant("mails", 3)
            backup.enter_context(site.backed_up())

        def damage_backup():
            backup.close()
            for path in Path(site.address).rglob("*.zst"):
                path.write_bytes(b"damage")

        check_commands(table, (start_backup, damage_backup), site.folder, site.url)


@pytest.mark.thorough
def test_keeps_its_fields_for_an_empty_or_damaged_config_file(tmp_path):
    file = tmp_path / "sturdis.yaml"
    check_commands(CONFIG_COMMANDS, (file.touch, lambda: file.write_text("name: [")), tmp_path)


def test_keeps_its_fields_after_the_local_server_has_stopped(tmp_path):
    with run_local_server("--data", str(tmp_path / "data")) as local:
        check_commands(
            {"status": (0, 1), "down URL": (0, 2)}, [local.process.wait], tmp_path, local.url
        )
