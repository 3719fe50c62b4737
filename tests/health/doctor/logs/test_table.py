"""The table of messages agrees with itself, with its sources, and with the manual."""

import re
from pathlib import Path

import pytest
import redis

from sturdis.health.doctor import clients
from sturdis.health.doctor.logs import confirm, evidence, findings, kinds, timeline
from sturdis.health.verify.checks.server_errors import ADVICE_BY_ERROR
from sturdis.model import providers, servers
from sturdis.model.steps import render_steps
from tests.documents import ROOT
from tests.support.answers import build_log_entry, scan_log

pytestmark = pytest.mark.pure

MODULES = ROOT / "tests/bullmq/node_modules"


@pytest.mark.slow
def test_classifies_each_known_message():
    missed = [
        message.text
        for message in kinds.load_messages()
        if message.kind.id not in scan_log([build_log_entry(message)]).certain
    ]
    assert not missed


def test_each_problem_has_cause_and_fix():
    for message in {message.kind.id: message for message in kinds.load_messages()}.values():
        for finding in findings.diagnose_logs("log", scan_log([build_log_entry(message)])).found:
            assert all((finding.what, finding.why, finding.do)), finding.id
            assert not re.search(r"\{(?!bull)\w+\}", finding.do), finding.id


def test_references_to_kinds_are_valid():
    table = kinds.load_kinds()
    referenced = {*kinds.CONNECTION_ERROR_KINDS, *confirm.SERVER_CHECKS, *timeline.SERVER_EVENTS}
    referenced |= (
        timeline.BLOCKING_KINDS | timeline.INTERMITTENT_KINDS | timeline.REJECTED_COMMAND_KINDS
    )
    for kind in table.values():
        referenced |= {*kind.follows, *kind.echoes, *kind.only_with, kind.narrows}
    assert referenced - table.keys() == {"", "connection"}


def test_table_covers_the_errors_of_other_commands():
    table = kinds.load_kinds()
    assert ADVICE_BY_ERROR.keys() - {kind.refusal for kind in table.values()} == {"READONLY"}
    damaged = [
        message.text for message in kinds.load_messages() if message.kind.id == "data_damaged"
    ]
    for phrase in servers.LOAD_FAILURE_PATTERN.split("|"):
        assert any(phrase.removeprefix("RDB (?:").strip(")") in text for text in damaged), phrase
    for message in kinds.load_messages():
        if message.kind.id == "quota":
            assert providers.is_command_quota_error(f"ERR {message.text}")


@pytest.mark.slow
@pytest.mark.tier("older-bullmq")
def test_messages_match_client_sources():
    checked = 0
    for message in kinds.load_messages():
        package, _, path = message.source.partition(" ")
        file = (Path(redis.__file__).parent if package == "redis-py" else MODULES / package) / path
        # redis-py's utils.py composes its messages, and loggers add the class of an error.
        if file.is_file() and path != "utils.py":
            source = set(re.findall(rb"[a-z0-9]+", file.read_bytes().lower()))
            missing = {word for word in message.words - source if not word.isdigit()}
            missing = {word for word in missing if not word.endswith(b"error")}
            assert missing <= {b"active", b"delayed", b"failed", b"completed"}, message.text
            checked += 1
    assert checked > 70


@pytest.mark.slow
@pytest.mark.tier("older-bullmq")
def test_ignores_logged_lua_source():
    """ioredis logs the arguments of a refused EVAL."""
    scripts = [*MODULES.glob("bull*/dist/esm/commands/**/*.lua")]
    scripts += MODULES.glob("bull/lib/commands/*.lua")
    assert len(scripts) > 100
    for script in {path.read_text(): path for path in scripts}.values():
        assert not scan_log([repr(script.read_text()).encode()]).certain, script


def test_manual_lists_every_kind():
    documented = re.findall(r"`logs\.([a-z0-9_]+)`", (ROOT / "docs/logs.md").read_text())
    problems = {kind.id for kind in kinds.load_kinds().values() if kind.severity}
    assert set(documented) == problems


def test_causes_name_only_declared_facts_and_options():
    table = kinds.load_kinds()
    causes = [cause for kind in table.values() for cause in kind.causes]
    facts = {name for cause in causes for name in (*cause.shown_by, *cause.ruled_out_by)}
    assert facts - {f"logs.{name}" for name in table} == evidence.FACT_DESCRIPTIONS.keys()
    used = {name for remedy in (*causes, *table.values()) for name in remedy.options}
    rules = "".join(
        path.read_text() for path in (ROOT / "src/sturdis/health/doctor/rules").rglob("*.py")
    )
    used |= set(re.findall(r"""\.format_option_advice\(["'](\w+)""", rules))
    assert used == clients.load_client_options().keys()
    for option in clients.load_client_options().values():
        assert {*option.code, *option.environment} <= {*clients.CLIENT_FALLBACKS, "node", "any"}


@pytest.mark.parametrize("client", ["n8n", "node-redis", "glide", "bun", "python"])
def test_other_clients_get_no_options_of_ioredis(client):
    ioredis_pattern = re.compile(
        r"maxRetriesPerRequest|reconnectOnError|keepAlive|family|commandTimeout|retryStrategy"
        r"|enableReadyCheck|Redis\.Cluster|new Redis\(|sentinelTLS|lazyConnect|ioredis"
    )
    only_with_ioredis = {"retries_option", "bull_client", "no_ioredis"}
    for kind in kinds.load_kinds().values():
        if kind.id not in only_with_ioredis:
            assert not ioredis_pattern.search(
                render_steps(clients.ClientLibrary(client).format_advice([*kind.causes, kind]))
            ), kind.id
