"""Tests that rendered YAML parses identically as YAML 1.1 and 1.2."""

import io

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from sturdis.model.render import yamltext

pytestmark = pytest.mark.pure

WORDS = st.sampled_from(
    ["", "yes", "No", "on", "y", "~", "null", "NULL", "1e3", "0o7", "010", "1_000", "1:30", "0x1F",
     ".5", "-.inf", ".NaN", "true", "2026-11-25", "=", "<<", "a: b", "a #b", " a", "a ", "- a",
     "{}", "[a", "*a", "&a", "!a", "%a", "@a", "`a", "'", '"', "\\", "\t", "a\nb", "a\n", "\na",
     "a \nb", "a\n\n", "é", "\u2028", "\x7f", "\x85", "\ufeff", "null\n", "-", "?", ":", "a:", "e3",
     "1Gi", "30s", "-c", '--save ""', "--a -", "a:1", ' "a" ']
)  # fmt: skip
STRINGS = WORDS | st.text(st.characters(exclude_categories=["Cs"]), max_size=12)
VALUES = st.recursive(
    STRINGS | st.booleans() | st.integers(-(1 << 53), 1 << 53),
    lambda below: st.lists(below, max_size=3) | st.dictionaries(STRINGS, below, max_size=3),
    max_leaves=8,
)


@pytest.mark.slow
@given(st.dictionaries(STRINGS, VALUES, max_size=4), st.booleans())
def test_round_trips_in_yaml_1_1_and_1_2(value, compact):
    text = yamltext.dump_document(value, "A comment.", compact=compact)
    assert yaml.safe_load(text) == value
    assert YAML(typ="safe", pure=True).load(io.StringIO(text)) == value


@pytest.mark.slow
@given(st.dictionaries(STRINGS, VALUES, max_size=4))
def test_output_is_deterministic(value):
    assert yamltext.dump_document(value) == yamltext.dump_document(
        yaml.safe_load(yamltext.dump_document(value))
    )


def test_plain_words_are_unquoted():
    text = yamltext.dump_document(
        {"image": "redis:8.0.5", "path": "/data", "yes": "yes", "on": "1e3"}
    )
    assert text == 'image: redis:8.0.5\npath: /data\n"yes": "yes"\n"on": "1e3"\n'


def test_multiline_text_keeps_its_lines():
    assert yamltext.dump_document({"script": "a\nb\n"}) == "script: |\n  a\n  b\n"
    assert yamltext.dump_document({"long": "word " * 100}).count("\n") == 1


def test_parses_multi_document_yaml():
    values = [{"a": "1"}, {"b": "2"}]
    assert list(yaml.safe_load_all(yamltext.dump_documents(values))) == values
