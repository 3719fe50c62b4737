import copy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model.manifests import REDACTED_VALUE, find_drift

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("wanted", "live", "expected"),
    [
        ({"a": 1}, {"a": 1, "filled": "in"}, []),
        ({"a": {}}, {}, []),
        ({"a": False}, {}, []),
        ({"a": 0}, {"a": 5}, ["a 5, not 0"]),
        ({"a": 5}, {"a": 0}, ["a 0, not 5"]),
        ({"a": {"b": "x"}}, {"a": {"b": "y"}}, ["a.b y, not x"]),
        ({"a": [{"name": "p", "n": 1}]}, {"a": [{"name": "p", "n": 2}]}, ["a[p].n 2, not 1"]),
        (
            {"a": [{"name": "p"}]},
            {"a": [{"name": "p"}, {"name": "q"}]},
            ["a[q] is set, not nothing"],
        ),
        (
            {"a": [{"name": "p", "n": 1}, {"name": "p", "n": 2}]},
            {"a": [{"name": "p", "n": 1}]},
            ["a[1] nothing, not {name: p, n: 2}"],
        ),
        (
            {"spec": {"ports": [{"name": "p"}]}},
            {"spec": {"ports": [{"name": "p"}, {"name": "q"}]}},
            [],
        ),
        (
            {"spec": {"ports": [{"name": "p"}]}},
            {"spec": {"ports": [{"name": "q"}]}},
            ["spec.ports[p] nothing, not {name: p}"],
        ),
        ({"a": [1, 2]}, {"a": [1]}, ["a [1], not [1, 2]"]),
        ({"a": [1]}, {"a": [1, 2]}, ["a [1, 2], not [1]"]),
        ({"a": [{"x": 1}]}, {"a": [{"x": 1, "filled": "in"}]}, []),
        ({"a": [{"name": "data"}]}, {"a": [{"name": "data", "filled": "in"}]}, []),
        ({"a": "# new\nx 1\n"}, {"a": "# old\nx 2\n"}, ["a x 2, not x 1"]),
        ({"a": "x 1\ny 1\n"}, {"a": "x 1\nz 1\ny 1\n"}, ["a z 1, not nothing"]),
        ({"a": [{"name": "p", "x": 1}]}, {"a": [{"x": 1}]}, ["a[0].name nothing, not p"]),
        (
            {"data": {"a.conf": "x 1\n"}},
            {"data": {"a.conf": "requirepass hunter2\n"}},
            [f"data[a.conf] {REDACTED_VALUE}, not x 1"],
        ),
        ({"selector": {"a": "b"}}, {"selector": {"a": "b", "c": 1}}, ["selector.c 1, not nothing"]),
        ({"labels": {"a": "b"}}, {"labels": {"a": "b", "c": "d"}}, []),
        ({"a": "# new\nx 1\n"}, {"a": "# old\nx 1\n"}, ["a # old, not # new"]),
    ],
)
def test_difference_shows_field_and_both_values(wanted, live, expected):
    assert [str(difference) for difference in find_drift(wanted, live)] == expected


JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-3, 3) | st.text("ab\n#", max_size=4),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["name", "x", "y"]), inner, max_size=3)
    ),
    max_leaves=12,
)


@pytest.mark.slow
@given(JSON, st.dictionaries(st.sampled_from(["p", "q"]), JSON))
def test_extra_fields_are_not_drift(wanted, beside):
    live = copy.deepcopy(wanted)
    if isinstance(live, dict):
        live |= beside
    assert list(find_drift(wanted, live)) == []
