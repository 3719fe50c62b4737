"""Advice that may empty a server saves the jobs first, whichever check or provider it is from."""

import itertools
import json
import re
import subprocess
from contextlib import chdir

import pytest
from msgspec.structs import replace

from sturdis.cli.shared.options import make_command_builder
from sturdis.health.doctor.logs import findings, kinds
from sturdis.health.doctor.rules.redis import server as doctor_server
from sturdis.health.verify import checks
from sturdis.model import precautions, providers
from sturdis.model.commands import Commands
from sturdis.model.facts import NotVisible, Unavailable
from sturdis.model.precautions import (
    EXPORT_FIRST_MESSAGE,
    RESTORE_AFTER_MESSAGE,
    RESTORE_FIRST_MESSAGE,
)
from sturdis.model.report import Verdict
from sturdis.model.spec import Spec
from sturdis.model.steps import DATA_LOSS_MARKER, make_step, render_steps
from sturdis.text.units import capitalize
from tests.support import healthy_facts
from tests.support.answers import scan_log
from tests.support.faults import url_of
from tests.support.providers import fake_provider
from tests.support.running import sturdis, with_sturdis
from tests.support.servers import start_server
from tests.support.watching import build_waiting_queue

COMMANDS = Commands(address="redis://app@jobs:6379/2", password_file="secret")
TARGET = "redis://app@jobs:6379 --password-file secret"
EXPORT = f"  sturdis queues export {TARGET} --output saved-jobs.jsonl"
RESTORE = f"  sturdis queues restore {TARGET} saved-jobs.jsonl --no-pause"

DISRUPTIVE = re.compile(
    r"\b(?:larger|paid|a|the|your|Premium) (?:plan|instance)\b(?!'s)|\b[Tt]ier\b|persistence (?!\.)"
    r"|(?<!not )(?<!If )\b(?:[Rr]es|[Ss])tart (?:the server|Dragonfly|it) (?:with|without)"
    r"|(?<![Nn]ot )[Rr]estart the server|new container|start command|container's command"
    r"|(?<!holds )more memory|memory limit (?:of(?! the process)|to)|standby|[Aa]dd a replica"
    r"|Helm values|newer engine|(?:[Uu]pgrade|[Uu]pdate) the server"
    r"|\b(?:[Rr]un|[Ss]witch to) (?:Redis|Valkey|redis|valkey) "
)
"""Words for a change of plan or persistence, a restart, or a new server."""

TROUBLES = {
    "no file": {"aof_enabled": "0", "appendonly": "no"},
    "full": {"used_memory": "644000000"},
    "full and evicting": {"used_memory": "644000000", "maxmemory-policy": "allkeys-lru"},
    "too large for its machine": {"used_memory_rss": str(8 * healthy_facts.GIB)},
    "out of connections": {"connected_clients": "9999"},
    "out of storage": {"total_data_size": "9", "max_data_size": "9"},
    "open": {"bind": ""},
    "old": {"redis_version": "6.0.9", "valkey_version": None},
    "vulnerable": {"redis_version": "7.0.15", "valkey_version": None},
}

PLACES = {
    "machine": {},
    "container": {"process_id": "1"},
    "chart": {"config_file": "/data/conf/redis.conf"},
}


def iter_unhealthy_servers(provider):
    """Yield servers without an append-only file, with each trouble in each place."""
    for problem, location, hides in itertools.product(TROUBLES.values(), PLACES.values(), (0, 1)):
        changes = TROUBLES["no file"] | problem | location
        info = healthy_facts.INFO | {key.replace("-", "_"): it for key, it in changes.items()}
        config = {key: changes.get(key, it) for key, it in healthy_facts.CONFIG.items()}
        yield replace(
            healthy_facts.with_queue(),
            commands=COMMANDS,
            provider=provider,
            guarded=False,
            info={field: value for field, value in info.items() if value is not None},
            config=NotVisible("CONFIG is refused") if hides else config,
        )


def assert_saves_first(do, export, restore, safe=None):
    lines = do.split("\n")
    for number, line in enumerate(lines):
        if DISRUPTIVE.search(line.replace(safe, "") if safe else line):
            assert export in lines[:number], do
            assert restore in lines[number:], do
    assert (
        do.lower().count(EXPORT_FIRST_MESSAGE.lower())
        == do.lower().count(RESTORE_AFTER_MESSAGE)
        == (DATA_LOSS_MARKER in do)
    ), do


@pytest.mark.slow
@pytest.mark.pure
@pytest.mark.parametrize("key", ["", *providers.PROVIDERS_BY_KEY])
def test_checks_and_findings_save_the_jobs_first(key):
    provider = providers.PROVIDERS_BY_KEY.get(key)
    safe = (
        render_steps(provider.upgrade_step) if provider and provider.resizing_keeps_data else None
    )
    advice = set()
    for facts in iter_unhealthy_servers(provider):
        results = checks.check(Spec(), facts).findings
        advice |= {it.do for it in results if it.verdict in (Verdict.WARN, Verdict.FAIL)}
        advice |= {it.do for it in doctor_server.diagnose_running(Spec(), facts, Unavailable("no"))}
    for do in advice:
        assert_saves_first(do, EXPORT, RESTORE, safe)
    assert any(EXPORT in do for do in advice)


@pytest.mark.pure
def test_server_that_reloads_its_file_needs_no_precaution():
    facts = replace(
        healthy_facts.with_config(bind=""), info=healthy_facts.INFO | {"aof_rewrites": "0"}
    )
    assert healthy_facts.get_check_finding(facts, "access").do.endswith("Then restart the server")


@pytest.mark.pure
def test_advice_on_logs_marks_steps_that_may_empty_the_server():
    for kind in kinds.load_kinds().values():
        for remedy in (kind, *kind.causes):
            if DISRUPTIVE.search(remedy.do):
                assert "{may_empty}" in remedy.do, kind.id


@pytest.mark.pure
def test_advice_on_a_log_alone_does_not_guess_the_server():
    log = scan_log([b"ReplyError: OOM command not allowed when used memory > 'maxmemory'.\n"], None)
    (finding,) = findings.diagnose_logs("app.log", log).found
    assert "\n  sturdis queues export --target ADDRESS --output saved-jobs.jsonl\n" in finding.do


@pytest.mark.pure
@pytest.mark.parametrize(
    "error", ["NOSCRIPT No matching script", "READONLY You can't write against a read only replica"]
)
def test_restore_precedes_client_restarts_on_a_new_server(error):
    (finding,) = findings.diagnose_logs(
        "app.log", scan_log([f"ReplyError: {error}.\n".encode()], None)
    ).found
    before, rest = finding.do.lower().split(RESTORE_FIRST_MESSAGE.lower())
    assert "restart" not in before
    assert re.search(r"(?i)\brestart (the producers|them)\b", rest)


@pytest.mark.pure
def test_added_steps_get_precautions_too():
    resize, restart = (make_step(text, may_lose_data=True) for text in ("resize", "restart"))
    first = precautions.protect_steps(("look", resize), COMMANDS)
    both = render_steps(precautions.protect_steps((first, restart, "verify"), COMMANDS))
    steps = [f"Resize {DATA_LOSS_MARKER}", f"Restart {DATA_LOSS_MARKER}"]
    assert both.split("\n") == [
        "look",
        f"{capitalize(EXPORT_FIRST_MESSAGE)}:",
        EXPORT,
        *steps,
        f"{capitalize(RESTORE_AFTER_MESSAGE)}:",
        RESTORE,
        "Verify",
    ]


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_restore_precedes_client_restarts_after_a_flush(tmp_path):
    with start_server(tmp_path) as server:
        server.call_all([("FLUSHALL",), *build_waiting_queue("mails", 3)])
        doctor = sturdis("doctor", url_of(server), "--json")
    advice = {finding["id"]: finding["do"] for finding in json.loads(doctor.stdout)["findings"]}
    assert advice["keys.flushed"].startswith(RESTORE_FIRST_MESSAGE)
    assert advice["workers.none"].startswith(RESTORE_FIRST_MESSAGE)


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_suggested_export_covers_all_databases(tmp_path):
    environ = with_sturdis() | {providers.PROVIDER_ENV_VAR: "render"}

    def type_in(command):
        subprocess.run(["sh", "-c", command], check=True, cwd=tmp_path, env=environ)

    with start_server(tmp_path / "free") as free, fake_provider("render", free.port) as render:
        free.call_all(
            [
                *build_waiting_queue("mails", 20),
                ("SELECT", 3),
                *build_waiting_queue("bills", 5),
                ("SELECT", 0),
            ]
        )
        doctor = sturdis("doctor", f"{render.url}/3", "--json", env=environ)
        advice = {it["id"]: it["do"] for it in json.loads(doctor.stdout)["findings"]}
        steps = advice["persistence.appendonly"].split("\n")
        _save, export, change, _bring_back, restore, otherwise = steps
        assert "--auto-restore" in otherwise
        assert "paid instance" in change
        type_in(export)
        free.kill()
        with start_server(tmp_path / "paid", "--appendonly", "yes", port=free.port):
            type_in(f"{restore} --yes")
    with start_server(tmp_path / "paid", "--appendonly", "yes") as paid:
        replies = paid.call_all(
            [("LLEN", "bull:mails:wait"), ("SELECT", 3), ("LLEN", "bull:bills:wait")]
        )
    assert list(replies) == [20, b"OK", 5]


def test_saves_jobs_to_a_new_file(tmp_path):
    (tmp_path / "saved-jobs.jsonl").touch()
    (tmp_path / "saved-jobs-2.jsonl").symlink_to("nowhere")
    with chdir(tmp_path):
        commands = make_command_builder(None, None)
    advice = render_steps(
        precautions.protect_steps(make_step("resize", may_lose_data=True), commands)
    )
    assert re.findall(r"saved-jobs\S*", advice) == ["saved-jobs-3.jsonl"] * 2
