"""A time in the style of a file name must not be read as a different time."""

import pytest

from sturdis.data.restore.plan import parse_moment
from sturdis.errors import UsageError

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    "text", ["2027-01-02-14-02", "2027-01-02 14-02", "2027-01-02_14.02", "2027-01-02-14.02"]
)
def test_refuses_hours_and_minutes_that_are_not_separated_by_a_colon(text):
    with pytest.raises(UsageError, match="as a time"):
        parse_moment(text)
