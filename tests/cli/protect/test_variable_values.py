"""A variable gives the intended result, or an error that names it."""

import contextlib
import json
import os
import random
import shlex
from functools import partial

import pytest

from sturdis.access import debug_log, installation
from sturdis.access.local.memory_guard import parse_configured_limit
from sturdis.cli.protect.environment import list_documented_names, list_sections
from sturdis.cli.protect.main import command
from sturdis.cli.protect.rule_lists import parse_ignore_rules, parse_queue_rules
from sturdis.cli.shared.eviction_guard import EvictionGuard
from sturdis.cli.shared.output import Output
from sturdis.cli.shared.urls import read_heartbeat_url, read_urls
from sturdis.data.archive.stores.bucket_settings import SettingsError, reading_variables
from sturdis.errors import UsageError
from sturdis.health.verify.memory_limit import read_env_limit
from sturdis.model.spec.load import load_spec
from sturdis.model.target import TargetRequest, resolve_target
from sturdis.text.env_values import parse_size, parse_urls
from tests.support.running import sturdis

pytestmark = pytest.mark.pure

URL = "http://127.0.0.1:1/s3cret"
SCHEMES = {"AWS": "s3", "AZURE": "az", "GOOGLE": "gs"}


def read_options(*arguments):
    return command.make_context("protect", [*arguments]).params


def read_target(**defaults):
    environ = {"REDIS_HOST": "rediss://host", **defaults, **os.environ}
    return resolve_target(TargetRequest(prefers_env=True), environ, ())


def read_storage(scheme):
    with reading_variables(os.environ, scheme) as variables:
        return variables


SAMPLES = {
    name: (read, value)
    for read, value, names in (
        (read_options, "./backup", "STURDIS_BACKUP STURDIS_STATE STURDIS_SERVER"),
        (read_options, URL, "STURDIS_NOTIFY STURDIS_HEARTBEAT STURDIS_LINK STURDIS_BOARD"),
        (read_options, "true", "STURDIS_AUTO_RESTORE STURDIS_EXPORTS STURDIS_ADOPT"),
        (read_options, "yes", "STURDIS_ERROR_TEXTS"),
        (read_options, "false", "STURDIS_THRIFTY"),
        (read_options, "2 hours", "STURDIS_KEEP STURDIS_MAX_UNOBSERVED STURDIS_SNAPSHOT_EVERY"),
        (read_options, "5m", "STURDIS_EVERY STURDIS_REPEAT"),
        (read_options, "shop #2, EU", "STURDIS_NAME"),
        (read_options, "8080", "STURDIS_LISTEN PORT"),
        (read_options, "queue.paused:a workers.none", "STURDIS_IGNORE"),
        (read_options, "a:maxWait=5m b:workers=none", "STURDIS_EXPECT"),
        (read_target, "redis://:${s3cret}@app", "STURDIS_TARGET REDIS_URL"),
        (read_target, "7", "REDIS_PORT REDIS_DB"),
        (read_target, "app", "REDIS_HOST REDIS_USERNAME STURDIS_MASTER_NAME REDIS_MASTER_NAME"),
        (read_target, "app", "STURDIS_TLS_SERVER_NAME"),
        (read_target, "/a file", "STURDIS_PASSWORD_FILE STURDIS_TLS_CA STURDIS_TLS_CERT"),
        (read_target, "true", "STURDIS_TLS_INSECURE"),
        (lambda: read_target().address.provider, "heroku", "STURDIS_PROVIDER"),
        (partial(read_target, REDIS_HOST="app"), "{}", "REDIS_TLS"),
        (partial(read_target, STURDIS_TLS_CERT="cert"), "key", "STURDIS_TLS_KEY"),
        (lambda: read_env_limit(os.environ), "250mb", "STURDIS_MAXMEMORY"),
        (parse_configured_limit, "512 MiB", "STURDIS_MEMORY_LIMIT"),
        (lambda: vars(EvictionGuard(None, ["doctor"])), "on", "STURDIS_ALLOW_EVICTION"),
        (partial(read_heartbeat_url, None, "STURDIS_ARCHIVE_HEARTBEAT"), URL,
         "STURDIS_ARCHIVE_HEARTBEAT"),
        (load_spec, "shop.yaml", "STURDIS_SPEC"),
        (debug_log.is_requested, "verbose", "STURDIS_DEBUG"),
        (installation.get_launch_command, "docker exec $(hostname) sturdis", "STURDIS_COMMAND"),
    )
    for name in names.split()
} | {
    name: (partial(read_storage, scheme), "s3cret")
    for name in list_documented_names()
    if (scheme := SCHEMES.get(name.removeprefix("STURDIS_").partition("_")[0]))
    and "SECRET" not in name
}  # fmt: skip

WITHOUT_SAMPLE = {
    # Passwords.
    "REDIS_PASSWORD", "REDISCLI_AUTH", "STURDIS_WATCH_PASSWORD", "AWS_SECRET_ACCESS_KEY",
    "STURDIS_AWS_SECRET_ACCESS_KEY",
    # Shared with other programs.
    "REDIS_SENTINELS",
    *(name for name in " ".join(list_sections()["General"]).split() if "STURDIS" not in name),
    # Set by the platform, and only compared.
    "RAILWAY_ENVIRONMENT_ID", "RENDER_SERVICE_ID", "FLY_APP_NAME", "HEROKU_APP_ID",
    # Need a key or a running command.
    "STURDIS_KEY", "STURDIS_KEY_FILE", "STURDIS_RECIPIENTS", "STURDIS_JSON", "STURDIS_DRILL_HOOKS",
}  # fmt: skip

ALLOW_REFERENCES = {"STURDIS_COMMAND", "STURDIS_DEBUG", "REDIS_MASTER_NAME"}


@pytest.fixture(autouse=True)
def working_directory(tmp_path):
    (tmp_path / "shop.yaml").write_text("name: shop")
    with contextlib.chdir(tmp_path):
        yield


def decorate(generator, value):
    quote = generator.choice(["", *(quote for quote in "\"'" if quote not in value)])
    before = generator.choice(("", " ", "\t"))
    after = generator.choice(("", " ", "\r", " \r\n", "\xa0"))
    return f"{before}{quote}{value}{quote}{after}"


def test_every_documented_variable_has_a_sample_or_an_exemption():
    assert SAMPLES.keys() ^ WITHOUT_SAMPLE == {*list_documented_names()}


@pytest.mark.parametrize("name", SAMPLES)
def test_spaces_and_quotes_do_not_change_the_result(name):
    read, value = SAMPLES[name]
    default = read()
    os.environ[name] = value
    expected = read()
    assert expected != default
    generator = random.Random(name)  # noqa: S311
    for _ in range(15):
        os.environ[name] = decorate(generator, value)
        assert read() == expected


@pytest.mark.parametrize("name", sorted(SAMPLES.keys() - ALLOW_REFERENCES))
def test_unexpanded_reference_is_rejected_without_showing_the_value(name):
    read, _value = SAMPLES[name]
    os.environ[name] = "${{s3cret.URL}}"
    with pytest.raises((UsageError, SettingsError)) as exc_info:
        read()
    message = f"{exc_info.value} {vars(exc_info.value)}"
    assert name in message
    assert "not expanded" in message
    assert "s3cret" not in message


@pytest.mark.parametrize("blank", ["", " ", '""', "\r"])
def test_blank_option_variables_are_unset(blank):
    expected = read_options()
    os.environ.update({name: blank for name in SAMPLES if SAMPLES[name][0] is read_options})
    assert read_options() == expected


def test_password_variables_are_not_trimmed_or_unquoted():
    password = ' "${x}" '
    assert read_target(REDIS_PASSWORD=password).address.password == password
    os.environ["AWS_SECRET_ACCESS_KEY"] = password
    assert read_storage("s3")["AWS_SECRET_ACCESS_KEY"] == password


def test_quoted_false_turns_debugging_off():
    os.environ["STURDIS_DEBUG"] = '"false"'
    assert not debug_log.is_requested()


def test_command_keeps_the_quotes_around_a_path():
    os.environ["STURDIS_COMMAND"] = path = '"/opt/my tools/sturdis"'
    assert installation.get_launch_command() == path


@pytest.mark.parametrize(
    ("parse", "items"),
    [
        (parse_urls, [URL, "@/a file", "mailto://a:${x} y@host?to=a@b.c,d@e.f&from=A B",
                      "slack://a/b/c/#ops,@me", "https://host/?next=https://other.test/"]),
        (parse_ignore_rules, ["memory.*", "workers.none", "queue.paused:a,b.c",
                              "workers.none:dead letters", "queue.paused:bull:mails"]),
        (parse_queue_rules, ["a,b:maxWait=1h 30m", "dead letters:workers=none",
                             "bull:mails:runsEvery.daily report=1d", "*:failures=none"]),
    ],
)  # fmt: skip
def test_lists_accept_any_separator(parse, items):
    generator = random.Random(0)  # noqa: S311
    for _ in range(300):
        chosen = generator.sample(items, generator.randint(1, 3))
        separator = generator.choice((" ", ",", ", ", " , ", ";", "\r\n"))
        text = separator.join(map(shlex.quote, chosen)) + generator.choice(("", separator))
        value = decorate(generator, text)
        assert parse(value) == chosen, value


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("STURDIS_HEARTBEAT", f"{URL},{URL}"),
        ("STURDIS_NOTIFY", f"{URL}|{URL}"),
        ("STURDIS_NOTIFY", f"{URL},hooks.test/s3cret"),
        ("STURDIS_NOTIFY", f"{URL} # team"),
        ("STURDIS_NOTIFY", f'{URL}"'),
        ("STURDIS_EXPECT", '"a:maxWait=1h 30m b:workers=none"'),
        ("STURDIS_EXPECT", "a:maxWait=10,b:workers=none"),
        ("STURDIS_MEMORY_LIMIT", "512"),
    ],
)
def test_ambiguous_value_is_rejected(name, value):
    read, _value = SAMPLES[name]
    os.environ[name] = value
    with pytest.raises(UsageError, match=name) as exc_info:
        read()
    assert "s3cret" not in exc_info.value.why


def test_option_and_file_values_are_split_like_variable(tmp_path):
    (tmp_path / "urls").write_text(f"# team\r\n{URL}/1, '{URL}/2'\r\n")
    urls = read_urls([f"@urls,{URL}/3"], "STURDIS_NOTIFY")
    assert urls == [f"{URL}/{number}" for number in (1, 2, 3)]


def test_size_units_match_redis_and_kubernetes():
    assert {*map(parse_size, ("512MB", "512Mi", "512 MiB", "0.5gb", "536870912"))} == {512 << 20}
    assert {*map(parse_size, ("512M", "512m", "512000k", "512e6"))} == {512 * 10**6}


@pytest.mark.parametrize(
    ("value", "advice"), [("3m", "90d"), ("3 M", "3min"), ("1m15d", "30d"), ("90", "90d")]
)
def test_ambiguous_retention_is_rejected_with_advice(value, advice):
    result = sturdis("protect", "--keep", value)
    assert result.returncode == 2
    assert advice in result.stderr


@pytest.mark.parametrize("value", ["90min", "1h30m", "PT90M"])
def test_explicit_minutes_are_a_valid_retention(value):
    assert read_options("--keep", value)["keep"] == 5400


def test_json_switch_accepts_spaces_and_quotes():
    result = sturdis("protect", env=os.environ | {"STURDIS_JSON": '"true" '})
    assert json.loads(result.stdout)["error"]["code"] == "usage"


@pytest.mark.parametrize(("is_json", "stdout"), [(False, "routine\n"), (True, "")])
def test_service_logs_only_routine_text_to_stdout(capsys, is_json, stdout):
    output = Output()
    output.json = is_json
    output.logs_to_stdout = True
    output.info("routine")
    output.warning("problem")
    assert capsys.readouterr().out == stdout
