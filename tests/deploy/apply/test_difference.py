"""The human-readable diff that is shown before confirmation."""

import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.manifests import (
    FOREIGN_VALUE_PLACEHOLDER,
    REDACTED_VALUE,
    readable_differences,
)

pytestmark = pytest.mark.pure

TEXT = st.text("abc \n", max_size=8)
VALUE = st.recursive(
    st.booleans() | st.integers(2, 5) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text("ab.", max_size=2), inner),
    max_leaves=8,
)
OBJECT = st.builds(
    lambda spec, labels: {"metadata": {"name": "redis", "labels": labels}, "spec": spec},
    VALUE,
    st.dictionaries(TEXT, TEXT, max_size=2),
)


def format_diff(before: object, after: object, path: str = "spec") -> list[str]:
    manifests = [{"metadata": {}, path: value} for value in (before, after)]
    return [str(change) for change in readable_differences(*manifests)]


@pytest.mark.slow
@given(one=OBJECT)
def test_object_does_not_differ_from_itself(one):
    assert readable_differences(one, copy.deepcopy(one)) == ()


@pytest.mark.slow
@given(one=OBJECT, other=OBJECT)
def test_diff_of_unequal_objects_is_not_empty(one, other):
    assert bool(readable_differences(one, other)) == (one != other)


def test_list_items_are_matched_by_name():
    before = {"containers": [{"name": "a", "image": "x:1"}, {"name": "b", "image": "y:1"}]}
    after = {"containers": [{"name": "b", "image": "y:2"}, {"name": "a", "image": "x:1"}]}
    assert format_diff(before, after) == ["spec.containers[b].image: y:1 → y:2"]


def test_shows_changed_lines_of_a_text():
    before = {"redis.conf": "a 1\nb 2\n"}
    after = {"redis.conf": "a 1\nb 3\n"}
    assert format_diff(before, after, "data") == ["data[redis.conf]:\n  - b 2\n  + b 3"]


def test_long_text_is_truncated_with_a_count():
    after = "".join(f"{number}\n" for number in range(50))
    (diff,) = format_diff({"a": "\n"}, {"a": after}, "data")
    assert diff.endswith("more lines")
    assert len(diff.splitlines()) < 20


@pytest.mark.parametrize("filler", ["--save 60 1 " * 20, "x" * 200])
def test_long_values_are_shown_where_they_differ(filler):
    before, after = ({"command": ["sh", f"{filler} --maxmemory {size}"]} for size in (100, 250))
    (change,) = format_diff(before, after)
    old, new = change.partition(": ")[2].split(" → ")
    assert old[0] == "…"
    assert new[0] == "…"
    assert "--maxmemory 100" in old
    assert "--maxmemory 250" in new


def test_long_value_that_only_grows_shows_its_new_end():
    (change,) = format_diff(
        {"command": "word " * 40 + "end"}, {"command": "word " * 40 + "end --more"}
    )
    old, new = change.split(" → ")
    assert old.endswith("word end") is True
    assert new.endswith("word end --more") is True


def test_long_values_with_a_password_stay_hidden():
    before, after = ({"args": f"--requirepass {'x' * 200}{end}"} for end in ("one", "two"))
    assert format_diff({"template": before}, {"template": after}) == [
        f"spec.template.args: {REDACTED_VALUE} → {REDACTED_VALUE}"
    ]


def test_ignores_server_managed_fields():
    before = {"metadata": {"name": "a", "uid": "1", "generation": 1, "managedFields": []}}
    after = {"metadata": {"name": "a", "resourceVersion": "9"}, "status": {"replicas": 1}}
    assert readable_differences(before, after) == ()


SECRET = "hunter2-of-old"
FOREIGN = {
    "metadata": {
        "annotations": {
            "kubectl.kubernetes.io/last-applied-configuration": f'{{"x":"{SECRET}"}}',
            "note": SECRET,
        }
    },
    "data": {
        "redis.conf": f"port 6379\nrequirepass {SECRET}\n  user default on >{SECRET}\n"
        f"rename-command CONFIG {SECRET}\n",
        "name": SECRET,
    },
    "spec": {
        "template": {
            "spec": {
                "containers": [
                    {
                        "name": "redis",
                        "image": "redis:7.0",
                        "args": ["--requirepass", SECRET],
                        "command": ["sh", "-c", f"redis-server --requirepass {SECRET}"],
                        "env": [
                            {"name": "REDIS_PASSWORD", "value": SECRET},
                            {"name": "REDIS_PW", "value": SECRET},
                            {"name": "REDIS_ADDR", "value": f"redis://:{SECRET}@localhost"},
                        ],
                        "lifecycle": {"postStart": {"exec": {"command": ["set", SECRET]}}},
                    },
                    {
                        "name": "other",
                        "image": "exporter:1",
                        "args": [f"--redis.addr=redis://:{SECRET}@localhost:6379"],
                        "env": [{"name": "X", "value": SECRET}],
                    },
                ]
            }
        }
    },
}
OURS = {
    "metadata": {},
    "data": {"redis.conf": "port 6380\n"},
    "spec": {
        "template": {
            "spec": {
                "containers": [
                    {
                        "name": "redis",
                        "image": "redis:8.0",
                        "command": ["sh", "start"],
                        "env": [{"name": "REDIS_ADDR", "value": "redis://localhost"}],
                    }
                ]
            }
        }
    },
}


def test_hides_foreign_arguments_variables_and_texts():
    diff = "\n".join(map(str, readable_differences(FOREIGN, OURS, foreign=True)))
    assert SECRET not in diff
    assert "6379" not in diff
    assert FOREIGN_VALUE_PLACEHOLDER in diff
    assert "  + port 6380" in diff
    containers = "spec.template.spec.containers"
    assert f"{containers}[redis].image: redis:7.0 → redis:8.0" in diff
    assert (
        f"{containers}[redis].env[REDIS_ADDR].value: "
        f"{FOREIGN_VALUE_PLACEHOLDER} → redis://localhost" in diff
    )
    assert f"{containers}[other]: {{name: other, image: exporter:1, args: […], " in diff


@given(
    secret=st.text("abcdefghijklmnop", min_size=12), other=VALUE, keys=st.lists(TEXT, max_size=3)
)
def test_hides_foreign_config_map_contents(secret, other, keys):
    before = {"metadata": {}, "data": {key: f"{key} {secret}\n" for key in keys}}
    after = {"metadata": {}, "data": other}
    assert secret not in "\n".join(map(str, readable_differences(before, after, foreign=True)))


@pytest.mark.parametrize(
    "line",
    ["requirepass x", "  user default on >x", "rename-command CONFIG x", "a redis://:x@host:1"],
)
def test_shows_our_values_except_possible_passwords(line):
    (diff,) = format_diff({"a": f"port 1\n{line}\n"}, {"a": "port 2\n"}, "data")
    assert "- port 1" in diff
    assert REDACTED_VALUE in diff
    assert line not in diff
