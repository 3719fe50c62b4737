import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.errors import SpecError
from sturdis.model import spec as specs
from sturdis.model.spec import Spec
from tests.support.spec_problems import get_validation_errors
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure


@pytest.mark.parametrize("text", ["", "# nothing\n", "---\n", "memory: {}\n"])
def test_empty_spec_gives_the_defaults(text):
    assert parse(text, source="x.yaml") == Spec()


def test_defaults_match_the_reference_deployment():
    spec = Spec()
    assert spec.name == "redis"
    assert spec.persistence.fsync == "everysec"
    assert spec.monitoring.exporter.port == 9121
    assert specs.memory_limit(spec) == 1 << 30
    assert specs.maxmemory(spec) == (1 << 30) * 60 // 100


def test_every_key_can_be_set():
    text = """
name: queues
memory: {limit: 2Gi, maxmemory: 1Gi}
persistence: {fsync: always}
monitoring: {exporter: {port: 9122}}
"""
    spec = parse(text, source="x.yaml")
    assert spec.name == "queues"
    assert spec.persistence.fsync == "always"
    assert specs.memory_limit(spec) == 2 << 30
    assert specs.maxmemory(spec) == 1 << 30
    assert spec.monitoring.exporter.port == 9122


def test_misspelled_key_gets_line_and_suggestion():
    assert get_validation_errors("persistance: {}\n") == (
        'line 1: unknown key "persistance"; did you mean "persistence"?'
    )


def test_reports_all_errors_in_line_order():
    text = "nmae: redis\nmemory:\n  limit: 5Gx\n  max: 1\npersistence:\n  fsync: sometimes\n"
    lines = get_validation_errors(text).splitlines()
    assert [line.split(":")[0] for line in lines] == ["line 1", "line 3", "line 4", "line 6"]
    assert 'did you mean "name"?' in lines[0]
    assert "5Gx" in lines[1]
    assert '"max"' in lines[2]
    assert '"always" or "everysec"' in lines[3]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("persistence: {fsync: no}", "put it in quotes"),
        ("name: Redis_1", "is not valid; expected up to 52 lowercase letters"),
        ("name: 7", 'not of type "string"'),
        ("memory: 7", 'not of type "object"'),
        ("memory:\n", "memory: the value is empty; add keys, or {}, or remove the key"),
        ("- name: redis", 'not of type "object"'),
        ("redis", 'not of type "object"'),
        ("memory: {limit: 1.5}", "not a valid size"),
        ("memory: {limit: true}", "true"),
        ("memory: {limit: 0}", "means no limit"),
        ("memory: {maxmemory: 0}", "means no limit"),
        ("memory: {limit: 1Gi, maxmemory: 2Gi}", "exceeds the memory limit"),
        ("memory: {limit: 9999Ei}", "2^63"),
        ("monitoring: {exporter: {port: 65536}}", "65535"),
        ("monitoring: {exporter: {port: -1}}", "minimum of 0"),
        ("name: a\nname: b", 'duplicate key "name", first defined on line 1'),
        ("1: 2", "plain strings"),
        ("? [a]\n: b", "plain strings"),
        ("a: &x 1\nb: *x", "aliases"),
        ("name: [", "invalid YAML"),
        ("name: a\n---\nname: b", "a second YAML document"),
        ("name: 2026-11-23", "reads '2026-11-23' as a timestamp"),
        ("name: 2026-99-99", "timestamp"),
        ("name: !!binary aGk=", "binary"),
        ("memory: {limit: 010}", "decimal number"),
        ("memory: {limit: 1_000}", "decimal number"),
        ("monitoring: {exporter: {port: 0x2391}}", "decimal number"),
        (
            "monitoring: {exporter: {port: 9121.0}}",
            "monitoring.exporter.port: 9121.0 must be written as an integer",
        ),
        ('name: "redis\\n"', "line break"),
        ('memory: {limit: "1Gi\\n"}', "line break"),
        ("name: \x00", "U+0000 is not allowed"),
        ("name: !!python/object:os.system x", "not allowed here"),
        ("[" * 5000, "invalid YAML"),
        ("memory: !!set {limit}", "a set is not allowed here"),
        ('name: "\\ud800"', "unpaired Unicode surrogate"),
        (
            "zzz: 1",
            (
                "valid values are access, annotations, archive, engine, environments, expect, "
                "failover"
            ),
        ),
    ],
)
def test_rejects_invalid_values_with_an_explanation(text, expected):
    assert expected in get_validation_errors(text)


@pytest.mark.slow
@given(st.text(alphabet=st.sampled_from("abnmeory:{}[]&*!|>-?,#'\"% \n\t019.~<=é"), max_size=60))
def test_any_input_parses_or_reports_errors_with_line_numbers(text):
    try:
        spec = parse(text, source="x.yaml")
    except SpecError as refusal:
        assert all(line.startswith("line ") for line in refusal.why.splitlines())  # noqa: PT017
    else:
        assert specs.maxmemory(spec) > 0


def test_every_key_is_described():
    def described(kind: msgspec.inspect.StructType) -> None:
        for field in kind.fields:
            assert isinstance(field.type, msgspec.inspect.Metadata), field.encode_name
            assert (field.type.extra_json_schema or {}).get("description"), field.encode_name
            if isinstance(field.type.type, msgspec.inspect.StructType):
                described(field.type.type)

    kind = msgspec.inspect.type_info(Spec)
    assert isinstance(kind, msgspec.inspect.StructType)
    described(kind)
