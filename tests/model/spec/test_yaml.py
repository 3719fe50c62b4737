"""Tests for the error messages and line numbers of common YAML pitfalls."""

import contextlib
import time

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sturdis.errors import SpecError
from sturdis.model.spec import file as specfile
from tests.support.spec_problems import get_validation_errors
from tests.support.spec_text import parse

pytestmark = pytest.mark.pure

NOT_DECIMAL = "as a decimal number; put it in quotes, or write it as a plain decimal"
NO_BOOL = "is tagged as bool, but has another type; remove the tag"
NO_VALUE = "which is not allowed here; put it in quotes"


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "persistence:\n  fsync: no\n",
            (
                'line 2: persistence.fsync: false is not one of "always" or "everysec"; YAML '
                "reads an unquoted yes, no, on or off as a boolean, so put it in quotes"
            ),
        ),
        (
            "memory:\n  limit: 1e3\n",
            (
                "line 2: memory.limit: 1000B is too low: even an empty server needs up to 15Mi "
                "for an AOF rewrite; use at least 32Mi"
            ),
        ),
        (
            "memory:\n  limit: 1.5e+9\n",
            "line 2: memory.limit: 1500000000.0 must be written as an integer",
        ),
        ("memory:\n  limit: 010\n", f"line 2: YAML does not read 010 {NOT_DECIMAL}"),
        (
            "memory:\n  limit: 0o10\n",
            "line 2: memory.limit: '0o10' is not a valid size. Use a value such as 512Mi or 1.5Gi",
        ),
        ("memory:\n  limit: 0x10\n", f"line 2: YAML does not read 0x10 {NOT_DECIMAL}"),
        ("memory:\n  limit: 1_000\n", f"line 2: YAML does not read 1_000 {NOT_DECIMAL}"),
        ("memory:\n  limit: 1:30\n", f"line 2: YAML does not read 1:30 {NOT_DECIMAL}"),
        ("memory:\n  limit: 1:30.5\n", f"line 2: YAML does not read 1:30.5 {NOT_DECIMAL}"),
        ("name: a\nmemory: {}\nname: b\n", 'line 3: duplicate key "name", first defined on line 1'),
        ("a: &x 1\nb: *x\n", "line 2: YAML aliases are not supported; repeat the value instead"),
        ("a: &a {x: *a}\n", "line 1: YAML aliases are not supported; repeat the value instead"),
        (
            "memory:\n\tlimit: 1Gi\n",
            "line 2: invalid YAML: use spaces instead of a tab",
        ),
        (
            "memory:\nname: redis\n",
            "line 1: memory: the value is empty; add keys, or {}, or remove the key",
        ),
        (
            "memory:\n  limit:\n\nname: redis\n",
            "line 2: memory.limit: the value is empty; add a value, or remove the key",
        ),
        (
            "name: a\n---\nname: b\n",
            "line 2: found a second YAML document, but a config file can only contain one",
        ),
        (
            "- name: redis\n",
            (
                'line 1: [{"name": "redis"}] is not of type "object"; the config file must '
                "contain keys and values, such as name: redis"
            ),
        ),
        (
            "redis\n",
            (
                'line 1: "redis" is not of type "object"; the config file must contain keys and '
                "values, such as name: redis"
            ),
        ),
        ("name: a\nmemory: \x00\n", "line 2: invalid YAML: the character U+0000 is not allowed"),
        ("name: a\n\x1b[2J\n", "line 2: invalid YAML: the character U+001B is not allowed"),
        ('name: "a\\tb"\n', "line 1: found an invisible character (U+0009)"),
        ('name: "a\\u200bb"\n', "line 1: found an invisible character (U+200B)"),
        ('"a\\nb": 1\n', "line 1: line breaks are not allowed here"),
        ('"\\ud800": 1\n', "line 1: found an unpaired Unicode surrogate"),
        (
            "memory:\n  <<: {}\n",
            "line 2: merge keys (<<) are not supported; repeat the values instead",
        ),
        (
            "name: !!python/object/apply:os.system [id]\n",
            "line 1: a python/object/apply:os.system is not allowed here",
        ),
        ("name: !!binary aGk=\n", f"line 1: YAML reads 'aGk=' as a binary, {NO_VALUE}"),
        ("name: !mine x\n", f"line 1: YAML reads 'x' as a !mine, {NO_VALUE}"),
        ("name: 2026-11-23\n", f"line 1: YAML reads '2026-11-23' as a timestamp, {NO_VALUE}"),
        ("name: 2026-99-99\n", f"line 1: YAML reads '2026-99-99' as a timestamp, {NO_VALUE}"),
        (
            f"memory: {{limit: {'9' * 5000}}}\n",
            f"line 1: {'9' * 60}… does not fit in 64 bits",
        ),
        ("on: 1\n", "line 1: keys must be plain strings"),
        (
            "name: !!float x\n",
            "line 1: 'x' is tagged as float, but has another type; remove the tag",
        ),
        ("name: !!bool maybe\n", f"line 1: 'maybe' {NO_BOOL}"),
        ("name: !!null x\n", "line 1: 'x' is tagged as null, but has another type; remove the tag"),
        (
            "name: [\n",
            "line 2: invalid YAML: expected the node content, but found '<stream end>'",
        ),
    ],
)
def test_reports_yaml_pitfalls_with_line_number(text, expected):
    assert get_validation_errors(text) == expected


def test_first_key_excludes_the_byte_order_mark():
    assert parse("\ufeffname: a\n", source="x.yaml").name == "a"


@pytest.mark.slow
@pytest.mark.parametrize("opening", ["[", "{a: ", "- ", "? "])
def test_rejects_deep_nesting_at_the_limit(opening):
    assert get_validation_errors(opening * 10_000) == "line 1: invalid YAML: nested too deeply"


def test_alias_bomb_is_rejected_before_it_is_expanded():
    levels = [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 30)]
    assert get_validation_errors("\n".join(["a0: &a0 [lol]", *levels])) == (
        "line 2: YAML aliases are not supported; repeat the value instead"
    )


def test_oversized_text_is_not_parsed():
    assert (
        get_validation_errors("a" * (10 << 20))
        == "line 1: the file is larger than 64 KiB, the maximum for a config file"
    )


def test_errors_shorten_long_values():
    message = get_validation_errors(f"name: {'A' * 60_000}\n")
    assert message.startswith('line 1: name: "AAAA')
    assert len(message) < 300


@pytest.mark.slow
def test_reports_only_the_first_of_many_errors():
    messages = get_validation_errors("".join(f"key{n}: 1\n" for n in range(6000))).splitlines()
    assert len(messages) == 20


YAML_TEXT = st.text(
    alphabet=st.one_of(
        st.sampled_from("abnmeory:{}[]&*!|>-?,#'\"% \n\t019.~<=é\x00\x85\u2028\ufeff"),
        st.characters(),
    ),
    max_size=80,
)
LINES = st.lists(
    st.sampled_from([
        "memory:", "  limit: ", "limit: 1Gi", "  - a", "environments:", "  prod:", "    storage:",
        "      size: 1Mi", "name: x", "name: 'x", "{", "}", "storage: {size: 1E}", "? x", ": y",
        "monitoring: {queues: [a, a]}", "---", "...", "%YAML 1.2", "!!set {a}", "\t", "=: 1",
        "gitops: {repoURL: 'https://u:p@h/'}", "engine: {image: x}", "<<: {}", "memory: !!str",
    ]),
    max_size=12,
).map("\n".join)  # fmt: skip


TAGGED = st.builds(
    "{} !!{} {}".format,
    st.sampled_from(["name:", "memory:", "a: &x", "? ", "- ", "access: {networkPolicy:"]),
    st.sampled_from(
        ["binary", "bool", "float", "int", "map", "null", "omap", "pairs", "seq", "set", "str",
         "timestamp", "value", "merge"]
    ),
    st.sampled_from(
        ["", "x", "''", "1", "1:2:x", ".inf", "+", "_", "0b", "0x", "-", "1e", "[]", "{}", "[a]",
         "{a: 1}", "[{a: 1}]", "2026-11-23", "2026-02-30", "2026-1-1T99:99:99", "=", "<<", "no"]
    ),
)  # fmt: skip


@pytest.mark.slow
@given(st.one_of(YAML_TEXT, LINES, TAGGED))
@settings(deadline=None)
def test_any_input_parses_or_reports_errors_with_line_numbers(text):
    try:
        file = specfile.read(text, source="x.yaml")
    except SpecError as refusal:
        assert refusal.code == "spec.invalid"  # noqa: PT017  either end is right
        last = text.count("\n") + sum(text.count(char) for char in "\r\x85\u2028\u2029") + 1
        for line in refusal.why.splitlines():
            number = int(line.removeprefix("line ").partition(":")[0])
            assert 1 <= number <= last, line
    else:
        assert file.base.spec.name


@pytest.mark.slow
def test_rejection_takes_linear_time():
    def seconds(text: str) -> float:
        before = time.process_time()
        with contextlib.suppress(SpecError):
            specfile.read(text, source="x.yaml")
        return time.process_time() - before

    for head, shape in (
        ("", "a{n}: 1\n"),
        ("", "{n}, "),
        ("", "x{n}"),
        ("monitoring: {queues: [", "q{n}, "),
        ("gitops: {environment: e1}\nenvironments:\n", "  e{n}: {{rules: }}\n"),
        ("gitops: {environment: e1}\nenvironments:\n", "  e{n}: {{}}\n"),
    ):
        small, large = (
            head + "".join(shape.format(n=n) for n in range(count)) for count in (500, 4000)
        )
        tries = (seconds(large) < 8 * 5 * max(seconds(small), 0.001) for _try in range(5))
        assert any(tries), shape
