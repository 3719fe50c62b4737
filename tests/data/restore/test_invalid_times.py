"""Times that `datetime` misreads or cannot represent are rejected."""

import click
import pytest

from sturdis.cli.shared.durations import parse_timestamp
from sturdis.data.restore import times
from sturdis.data.restore.plan import parse_moment
from sturdis.errors import UsageError

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    "text",
    [
        "2027-01-02-14-02",
        "2027-01-02 14-02",
        "20270102T14-02",
        "2027-01-02_14.02",
        "2027-01-02-14.02",
    ],
)
def test_refuses_hours_and_minutes_that_are_not_separated_by_a_colon(text):
    with pytest.raises(UsageError, match="as a time"):
        parse_moment(text)
    with pytest.raises(click.BadParameter, match="not a date and time"):
        parse_timestamp(text)


def test_refuses_a_time_before_the_first_year():
    with pytest.raises(ValueError, match="out of range"):
        times.parse("0001-01-01T00:00:00+01:00", 0)
