"""`watch --test`, and what happens to the URLs. Everything is sent to loopback."""

import json
import os

import apprise
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from sturdis.bullmq.queues import Queue
from sturdis.doctor.diagnosis import Diagnosis
from sturdis.report import Severity
from sturdis.watch.delivery import Destination, incidents
from sturdis.watch.notices import SHORTENED, Message, Notice
from tests.support.running import error_code, sturdis
from tests.support.watching import hook


def test_each_destination_gets_one_message_from_options_files_and_variables(tmp_path):
    with hook() as plain, hook() as of_apprise:
        file = tmp_path / "urls"
        file.write_text(
            f"# the team\nhttp://me:p%40ss@{plain.place}/x\n\njson://{of_apprise.place}/x\n"
        )
        assert sturdis("watch", "--test", "--notify", f"@{file}").returncode == 0
        sturdis("watch", "--test", env=os.environ | {"STURDIS_NOTIFY": plain.url})
    assert [one["kind"] for one in plain.notices] == ["test", "test"]
    assert plain.logins == ["Basic bWU6cEBzcw==", None]
    assert [json.loads(body)["title"][:5] for body in of_apprise.bodies] == ["Test:"]


@pytest.mark.parametrize(("scheme", "status"), [("http", 500), ("http", 302), ("json", 500)])
def test_a_refusal_or_a_redirect_is_no_delivery(scheme, status):
    with hook() as receiver:
        receiver.status = status
        done = sturdis("watch", "--test", "--notify", f"{scheme}://{receiver.place}/s3cret")
    assert (done.returncode, receiver.beats) == (1, 0)
    assert "failed" in done.stdout
    assert "s3cret" not in done.stdout + done.stderr


@pytest.mark.parametrize(
    "url", ["s3cret", "http://127.0.0.1:x/s3cret", "http:///s3cret", "@s3cret", ""]
)
def test_an_invalid_url_is_refused_and_not_repeated(url):
    done = sturdis("watch", "--test", "--notify", url)
    assert error_code(done) == "usage"
    assert "s3cret" not in done.stdout + done.stderr


STUCK = Diagnosis("workers.none", Severity.CRITICAL, "stuck", "seen " * 60, "why", "do this")

LOADS_APPRISE = pytest.mark.filterwarnings("ignore:.imghdr. is deprecated:DeprecationWarning")


@LOADS_APPRISE
def test_a_service_that_limits_the_length_gets_no_longer_post():
    risks = [replace(STUCK, id=f"risk.{n}", severity=Severity.MINOR) for n in range(200)]
    message = Message(
        "server", [*(Notice("risk", 1, one) for one in risks), Notice("problem", 2, STUCK)]
    )
    with hook() as mattermost:
        assert not Destination(f"mmost://{mattermost.place}/token", "URL").send(message)
    posts = [json.loads(body)["text"] for body in mattermost.bodies]
    assert 1 < len(posts) <= 5
    assert max(map(len, posts)) <= 4000
    assert "Do: do this" in "".join(posts).partition("[workers.none]")[2]
    assert all(f"[{one.id}]" in "".join(posts) for one in risks)


@given(st.integers(1, 30), st.integers(200, 3000))
def test_a_shortened_body_fits_and_has_only_whole_lines(count, length):
    notices = [Notice("problem", n, replace(STUCK, id=f"id.{n}")) for n in range(count)]
    message = Message("server", notices)
    body = message.body_within(length)
    assert len(body) <= length
    assert {*body.splitlines()} <= {*message.body.splitlines(), SHORTENED}
    assert (SHORTENED in body) == (len(message.body) > length)


@LOADS_APPRISE
def test_pagerduty_gets_one_incident_for_a_finding_and_its_end():
    """Apprise reads the URLs; nothing is sent."""

    def calls(*notices, open_ids=()):
        message = Message("server", notices, frozenset(open_ids))
        found = incidents("pagerduty://key@token?region=eu", message)
        plugins = [apprise.Apprise.instantiate(url) for url, _part in found]
        assert all(one.region_name == "eu" for one in plugins)
        return [(one.action, one.dedup) for one in plugins]

    mails, hooks = (STUCK.about(Queue("bull", name)) for name in ("mails", "hooks"))
    ((action, key),) = calls(
        Notice("problem", 1, mails), Notice("problem", 1, hooks), open_ids=[STUCK.id]
    )
    assert action == "trigger"
    assert calls(Notice("resolved", 2, mails), open_ids=[STUCK.id]) == []
    assert calls(Notice("resolved", 3, hooks)) == [("resolve", key)]
    late = calls(Notice("problem", 4, mails), Notice("resolved", 5, mails))
    assert late == [("trigger", key), ("resolve", key)]
    first, second = calls(Notice("event", 6, mails), Notice("event", 7, mails))
    assert first[0] == second[0] == "trigger"
    assert len({key, first[1], second[1]}) == 3


def test_a_misspelled_option_is_named_and_its_value_is_not():
    answer = sturdis("watch", "redis://127.0.0.1:1", "--notfy", "http://127.0.0.1:1/s3cret")
    assert "--notify" in answer.stderr.splitlines()[0]
    assert "s3cret" not in answer.stderr
