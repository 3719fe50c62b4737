"""The YAML files that users write: their format version, their encoding, and their durations."""

from pathlib import Path

import jsonschema_rs
import pytest

from sturdis.drill import scenario, scenario_files
from sturdis.drill.cluster import hooks
from sturdis.errors import DrillError, FormatError, SpecError
from sturdis.model import spec as specs
from sturdis.model.spec import load, schema
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure

DRILL = "name: mine\nhypothesis: It holds.\nundo: It ends.\nneeds: []\n"

FILES = {
    "spec": (load.load_spec, "name: mine\nenvironments: {prod: {}}\n"),
    "drill": (
        lambda path: scenario_files.load_scenario(str(path)),
        DRILL + "fault: {kind: kill}\n",
    ),
    "hooks": (hooks.load_hooks, "kill: [kill-on, '{node}']\n"),
}


@pytest.fixture(params=FILES)
def kind(request):
    return request.param


@pytest.fixture
def read(kind, tmp_path: Path):
    """Give a function that reads a file of one kind, with a head before its valid text."""
    reader, valid = FILES[kind]

    def read_with(head="", encoding="utf-8"):
        (tmp_path / "x.yaml").write_text(head + valid, encoding)
        return reader(tmp_path / "x.yaml")

    return read_with


def test_format_version_defaults_to_1(read):
    assert read("format: 1\n") == read()


@pytest.mark.parametrize(
    "head",
    [
        "format: 2\nshape: unknown\n",
        "since: 2030-01-01\nformat: '2'\n",
        "format: 12  # has aliases\none: &one 1\ntwo: *one\n",
    ],
)
def test_newer_version_is_rejected_as_newer(head, read):
    with pytest.raises(FormatError, match=r"x\.yaml was written by a newer"):
        read(head)


@pytest.mark.parametrize("version", ["0", "-1", "1.5", "true", "yaml", "", "[1]"])
def test_rejects_invalid_version_with_line_number(version, read):
    with pytest.raises((SpecError, DrillError)) as exc_info:
        read(f"# mine\nformat: {version}\n")
    assert exc_info.value.why.startswith("line 2: format: ")


def test_ignores_byte_order_mark(read):
    assert read("\ufeff") == read()


@pytest.mark.parametrize("head", ["", "\ufeff"])
@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_rejects_utf_16(head, encoding, read):
    with pytest.raises((SpecError, DrillError), match=r"cannot read .*x\.yaml") as exc_info:
        read(head, encoding)
    assert exc_info.value.do == "save the file as UTF-8"


@pytest.mark.parametrize(
    ("head", "why"),
    [
        ("```yaml\n", "line 1: ``` is a Markdown code fence"),
        ("format:\xa01\n", "line 1: found a no-break space (U+00A0)"),
    ],
)
def test_reports_paste_artifacts_with_line_number(head, why, read):
    with pytest.raises((SpecError, DrillError)) as exc_info:
        read(head)
    assert exc_info.value.why.startswith(why)


def test_quoted_number_gets_a_hint():
    with pytest.raises(SpecError) as exc_info:
        parse("monitoring: {exporter: {port: '9121'}}", source="x.yaml")
    assert exc_info.value.why.endswith("remove the quotes")


def test_editors_accept_the_version_and_durations():
    values = {"format": 1, "archive": {"keep": "2 weeks", "maxLoss": "1m30s"}}
    assert jsonschema_rs.validator_for(schema.build_schema()).is_valid(values)


@pytest.mark.parametrize(
    ("keep", "passed_on"), [("30d", "30d"), ("2w", "14d"), ("2 days", "2d"), ("36h", "129600s")]
)
def test_spec_takes_durations(keep, passed_on):
    spec = parse(f"archive: {{keep: {keep}, maxLoss: 1m30s}}", source="x.yaml")
    assert specs.format_backup_retention(spec) == passed_on
    assert specs.max_loss_seconds(spec) == 90


@pytest.mark.parametrize(
    ("written", "why"),
    [
        ("keep: 30m", "archive.keep: 30m is out of range; use a value from 1d to 9999d"),
        ("keep: 30", "add a unit, as in 30d"),
        ("keep: 1 month", "months and years vary in length"),
        ("maxLoss: 4s", "archive.maxLoss: 4s is out of range"),
        ("maxLoss: soon", "expected a duration"),
    ],
)
def test_rejects_invalid_spec_duration_with_its_cause(written, why):
    with pytest.raises(SpecError) as exc_info:
        parse(f"archive: {{{written}}}", source="x.yaml")
    assert why in exc_info.value.why


def test_drill_durations_equal_numbers_in_the_fields_unit():
    fields = (
        "fault: {{kind: slow-link, delay: {}, seconds: {}}}\nunder_load: [{}, {}]\n"
        "load: {{lock_duration: {}}}\nsteady: {{within: {}}}\n"
    )
    typed = fields.format("0.07s", "1500ms", "300ms", 2, "2s", "1m30s")
    numbers = fields.format(70, 1.5, 0.3, 2, 2000, 90)
    assert scenario.parse_scenario(DRILL + typed, source="") == scenario.parse_scenario(
        DRILL + numbers, source=""
    )


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        ("slow-link, delay: 1.5ms", "fault.delay: '1.5ms' is not a whole number of milliseconds"),
        ("slow-link, seconds: 2M", "M could mean minutes or months"),
        ("torn-tail, most: 5s", "fault.most: expected `int`"),
    ],
)
def test_rejects_invalid_drill_duration_with_line_number(fault, why):
    with pytest.raises(DrillError) as exc_info:
        scenario.parse_scenario(f"{DRILL}fault: {{kind: {fault}}}\n", source="x.yaml")
    assert exc_info.value.why.startswith("line 5: ")
    assert why in exc_info.value.why
