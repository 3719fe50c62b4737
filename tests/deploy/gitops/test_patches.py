"""An overlay contains only the differences between its environment and the base."""

import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model import manifests

pytestmark = pytest.mark.pure

KEYS = st.sampled_from(["a", "b", "/", "~", "~1", "c.d", ""])
LEAVES = st.none() | st.booleans() | st.integers(0, 2) | st.sampled_from(["x", "1", ""])
TREES = st.recursive(
    LEAVES,
    lambda below: st.lists(below, max_size=3) | st.dictionaries(KEYS, below, max_size=3),
    max_leaves=12,
)


def apply_patch(document, operations):
    """Do what RFC 6902 says of add, remove and replace."""
    document = copy.deepcopy(document)
    for operation in operations:
        keys = [key.replace("~1", "/").replace("~0", "~") for key in operation["path"].split("/")]
        if operation["path"] == "":
            document = operation["value"]
            continue
        node = document
        for key in keys[1:-1]:
            node = node[int(key) if isinstance(node, list) else key]
        last = int(keys[-1]) if isinstance(node, list) else keys[-1]
        assert operation["op"] == "add" or (isinstance(last, int) or last in node)
        if operation["op"] == "remove":
            del node[last]
        else:
            node[last] = operation["value"]
    return document


@pytest.mark.slow
@given(TREES, TREES)
def test_patch_turns_source_into_target(old, new):
    assert apply_patch(old, manifests.build_json_patch(old, new)) == new


@given(TREES)
def test_equal_objects_need_no_patch(tree):
    assert manifests.build_json_patch(tree, copy.deepcopy(tree)) == []


def test_patch_distinguishes_true_from_1():
    operation = {"op": "replace", "path": "/a", "value": True}
    assert manifests.build_json_patch({"a": 1}, {"a": True}) == [operation]


def test_patch_has_only_the_changed_value():
    old = {"spec": {"size": "10Gi", "labels": {"a/b": "1"}}}
    new = {"spec": {"size": "20Gi", "labels": {"a/b": "2"}}}
    assert manifests.build_json_patch(old, new) == [
        {"op": "replace", "path": "/spec/size", "value": "20Gi"},
        {"op": "replace", "path": "/spec/labels/a~1b", "value": "2"},
    ]
