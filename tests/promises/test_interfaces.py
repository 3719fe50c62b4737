"""Promise 1: what the user docs of the last release show keeps working. Additions are free."""

import json
import re
import tomllib

import click
import pytest

from sturdis import api, errors
from sturdis.access.metrics import archive, samples, server
from sturdis.cli.main import group
from sturdis.cli.protect.environment import list_documented_names
from sturdis.cli.shared.output import Output
from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.doctor.logs.kinds import load_kinds
from sturdis.health.verify.checks import CHECKS
from sturdis.health.watch.alerting.ids import get_known_ids
from sturdis.health.watch.page import metrics as watch_metrics
from sturdis.model.report import Finding
from tests import documents
from tests.documents import ROOT
from tests.promises import documented, releases, tour
from tests.promises.build import EMBEDDED, FREE_PORTS
from tests.promises.today import CurrentBuild

RECORD = documented.read(releases.LATEST_RELEASE)

BREAKS = RECORD.get("break", [])

CONFIG_WITH_ALL_ALERTS = """
access: {passwordSecret: passwords}
archive: {store: "s3://bucket/jobs", secret: bucket}
tools: {image: "sturdis:1"}
monitoring: {queues: [mails]}
"""
"""Some alerts also depend on the topology."""

ARGUMENT_VALUES = {"TARGET": "redis://127.0.0.1:1"}
"""Values for the placeholders that do not parse as they are."""


def iter_options(command):
    context = click.Context(command, help_option_names=["--help"])
    for option in command.get_params(context):
        if isinstance(option, click.Option):
            for name in (*option.opts, *option.secondary_opts):
                yield name if option.is_flag else f"{name}="


def find_command(path):
    command = group
    for name in path.split():
        command = command and command.get_command(click.Context(command), name)
    return command


def get_parse_error(path, arguments):
    """Return why a command rejects these arguments, or an empty string. Nothing is run."""
    command = find_command(path)
    if command is None:
        return "gone"
    required = [one for one in command.params if isinstance(one, click.Option) and one.required]
    words = [word for option in required for word in (option.opts[0], "1")]
    words += [ARGUMENT_VALUES.get(word, word) for word in arguments]
    try:
        with command.make_context("sturdis", words, obj=Output()):
            return ""
    except (errors.TargetError, errors.ArchiveError):
        return ""  # after parsing, a default was looked up in the local server
    except (click.UsageError, errors.UsageError) as error:
        return str(error)


def iter_config_keys(node, definitions, path=""):
    yield path
    if "$ref" in node:
        yield from iter_config_keys(definitions[node["$ref"].rpartition("/")[2]], definitions, path)
    for alternative in (*node.get("anyOf", ()), *node.get("oneOf", ())):
        yield from iter_config_keys(alternative, definitions, path)
    for key, inner in node.get("properties", {}).items():
        yield from iter_config_keys(inner, definitions, f"{path}.{key}".lstrip("."))


def iter_metrics():
    of_watch = (one for one in vars(watch_metrics).values() if isinstance(one, samples.Metric))
    for metric in (*server.METRICS, *samples.QUEUE_METRICS, *archive.METRICS, *of_watch):
        yield metric.name
        yield from (f"{metric.name}{{{label}}}" for label in metric.labels)


def find_source_terms():
    """Return the strings, fields and constants in the source that could appear in JSON."""
    source = "".join(path.read_text() for path in (ROOT / "src/sturdis").rglob("*.py"))
    matches = re.findall(r'(?m)"(\w+)"|^    (\w+): |\b([A-Z]+)\b', source)
    return {"".join(match).lower() for match in matches}


def list_names(build):
    schema = build.json("spec", "schema")
    rendered = ""
    for topology in ("single", "sentinel"):
        (build.folder / "alerts.yaml").write_text(f"topology: {topology}{CONFIG_WITH_ALL_ALERTS}")
        rendered += json.dumps(build.json("render", "--stdout", "--spec", "alerts.yaml"))
    return {
        "variables": list_documented_names(),
        "config-keys": iter_config_keys(schema, schema["$defs"]),
        "exit-codes": (f"{name}={getattr(errors, name)}" for name in documented.EXIT_CODE_NAMES),
        "checks": (check.id for check in CHECKS),
        "findings": (*get_known_ids(), *(f"logs.{kind}" for kind in load_kinds())),
        "alerts": re.findall(r'"alert": "(\w+)"', rendered),
        "drills": (drill["name"] for drill in build.json("drill", "list")["drills"]),
        "metrics": iter_metrics(),
        "json-terms": find_source_terms(),
    }


@pytest.fixture(scope="module")
def present_names(tmp_path_factory):
    """The entries of the current build in the sections `names`, `errors` and `python`."""
    groups = list_names(CurrentBuild(tmp_path_factory.mktemp("names")))
    entries = {f"names {kind} {name}" for kind, names in groups.items() for name in names}
    for code in errors.CODES:
        entries.add(f"errors {errors.FAMILIES[code.partition('.')[0]].exit_status} {code}")
    python = {
        "api": [name for name in dir(api) if getattr(api, name)],
        "error": dir(errors.UsageError("usage", "what", why="why", do="do")),
        "finding": {*dir(Finding)} & {*dir(Diagnosis)},
    }
    return entries | {f"python {kind} {name}" for kind, names in python.items() for name in names}


@pytest.fixture(scope="module")
def present_fields(tmp_path_factory):
    return set(tour.entries(CurrentBuild(tmp_path_factory.mktemp("tour"))))


@pytest.fixture
def is_present(request):
    """A function that checks one entry. The tour runs only if the entry is a JSON field."""

    def check(entry):
        section, _space, rest = entry.partition(" ")
        if section == "options":
            path, _space, option = rest.rpartition(" ")
            command = find_command(path)
            return command is not None and option in iter_options(command)
        if section == "json":
            fields = request.getfixturevalue("present_fields")
            return not [*tour.find_broken_entries([rest.replace(":", " ")], fields)]
        return entry in request.getfixturevalue("present_names")

    return check


def make_anchor(heading):
    return re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-")


def assert_nothing_lost(lost):
    if lost:
        message = releases.format_failure(releases.INTERFACES, releases.LATEST_RELEASE, lost)
        pytest.fail(message, pytrace=False)


@pytest.mark.parametrize("section", ["options", "errors", "json", "names", "python"])
def test_documented_entries_still_exist(section, is_present):
    intended = {entry for one in BREAKS for entry in one["entries"]}
    entries = documented.list_entries(RECORD, section)
    assert entries
    assert_nothing_lost([one for one in entries if one not in intended and not is_present(one)])


def test_documented_arguments_still_parse():
    lost = []
    for path, usage in RECORD["arguments"].items():
        words = usage.split()
        shortest = [word for word in words if not word.startswith("[")]
        longest = [word for word in words for _ in range(1 + ("…" in word))]
        for arguments in (shortest, longest):
            values = [word.strip("[]…") for word in arguments]
            if error := get_parse_error(path, values):
                lost.append(f"arguments {path} {' '.join(values)}: {error}")
    assert_nothing_lost(lost)


@pytest.mark.tier("embedded")
def test_library_examples_print_the_documented_output(tmp_path):
    examples = RECORD["library"]["examples"]
    (tmp_path / "program.py").write_text(examples)
    options = ("--data", "live", "--archive", "archive", *FREE_PORTS, *EMBEDDED)
    script = "sturdis cli wait 1 0 >&2 && python program.py"  # waits for the first snapshot
    result = CurrentBuild(tmp_path).run("up", *options, "--", "sh", "-c", script)
    expected = "\n".join(re.findall(r"print\(.*\)  # (.*)", examples))
    assert documents.matches(result.stdout, expected), result.stdout


@pytest.mark.parametrize("intended", BREAKS, ids=lambda intended: intended["mentions"])
def test_intended_break_is_real_and_has_an_upgrade_step(intended, is_present):
    assert not [entry for entry in intended["entries"] if is_present(entry)]
    page, _hash, anchor = intended["step"].partition("#")
    sections = re.findall(r"(?m)^#+ (.*)\n((?:(?!#).*\n)*)", (ROOT / page).read_text())
    steps = [text for heading, text in sections if make_anchor(heading) == anchor]
    assert len(steps) == 1, f"{intended['step']} must be exactly one section"
    assert f"`{intended['mentions']}`" in steps[0]


@pytest.mark.parametrize(
    "entry",
    [
        "options fly --json",
        "options up --wings=",
        "options up --ephemeral=",
        "errors 13 usage.address",
        "json doctor .wings:array",
        "json doctor .findings:string",
        "names config-keys memory.wings",
        "names metrics redis_up{wing}",
        "python api fly",
    ],
)
def test_missing_entry_is_detected(entry, is_present):
    assert not is_present(entry)


@pytest.mark.parametrize(("path", "arguments"), [("status", ["TARGET"]), ("repair", [])])
def test_changed_arguments_are_detected(path, arguments):
    assert get_parse_error(path, arguments)


def test_lost_json_field_is_detected():
    before = tour.fields("verb", {"a": 1, "b": [{"c": 1}], "d": None, "e": [1], "f": 1})
    now = tour.fields("verb", {"a": "1", "b": [{}], "d": 1, "e": [], "f": None, "g": 1})
    assert list(tour.find_broken_entries(before, now)) == [
        "verb .a number: now string",
        "verb .b[].c number: gone",
    ]


def test_local_server_serves_metrics(present_fields):
    assert "up GET /metrics metrics" in present_fields


def test_json_has_standard_keys_for_server_and_queue(present_fields):
    paths = {field.rpartition(" ")[0] for field in present_fields}
    servers = (re.fullmatch(r"(.* (?:\.\[\])?)\.(?:url|address|ended)", path) for path in paths)
    queues = (re.fullmatch(r"(.*)\.queue", path) for path in paths)
    expected = {f"{match[1]}.target" for match in servers if match}
    expected |= {f"{match[1]}.prefix" for match in queues if match}
    assert len(expected) > 10
    assert not sorted(expected - paths)


@pytest.mark.slow
def test_current_docs_can_be_recorded(tmp_path):
    record = tomllib.loads(documented.format_record(ROOT / "docs", CurrentBuild(tmp_path)))
    for section in documented.NOTES:
        assert all(record[section].values()), section
