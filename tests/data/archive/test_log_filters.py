"""`archive log --queue` selects the commands that change that queue."""

import pytest

from sturdis.data.archive.stream.parsing import StreamCommand

pytestmark = pytest.mark.pure


@pytest.mark.parametrize(
    ("command", "is_selected"),
    [
        ("flushall", True),
        ("LPUSH bull:mails:wait 1", True),
        ("ZADD shop:eu:mails:failed 1 1", True),
        ("SET bull:mails:mails:lock token", True),
        ("SET bull:other:mails:lock token", False),
        ("DEL bull:other:mails bull:other:mails:logs bull:other:mails:failed", False),
        ("LPUSH bull:other:wait mails", False),
    ],
)
def test_selects_flushes_but_not_a_job_that_is_named_like_the_queue(command, is_selected):
    assert (
        StreamCommand(0, 0, tuple(command.encode().split())).affects_queue(b"mails") == is_selected
    )
