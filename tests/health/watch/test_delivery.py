"""`watch --test`, and what happens to the URLs. Everything is sent to loopback."""

import html
import json
import os
import re
import shlex
import ssl
from random import Random

import pytest
from msgspec.structs import replace

from sturdis.health.doctor.diagnosis import Diagnosis
from sturdis.health.watch.notices import Notice
from sturdis.health.watch.notify.delivery import (
    MAX_POSTS,
    AlertDestination,
    Webhook,
    choose_incident_source,
)
from sturdis.health.watch.notify.message import AlertMessage
from sturdis.model import formats
from sturdis.model.report import Severity
from sturdis.model.steps import make_step
from tests.support.faulty_bucket import FaultyService
from tests.support.running import error_code, sturdis
from tests.support.tls_servers import Authority
from tests.support.watching import hook


@pytest.mark.slow
def test_each_destination_gets_one_message_from_options_files_and_variables(tmp_path):
    with hook() as plain, hook() as of_apprise:
        file = tmp_path / "urls"
        file.write_text(
            f"# the team\nhttp://me:p%40ss@{plain.endpoint}/x\n\njson://{of_apprise.endpoint}/x\n"
        )
        assert sturdis("watch", "--test", "--notify", f"@{file}").returncode == 0
        sturdis("watch", "--test", env=os.environ | {"STURDIS_NOTIFY": plain.url})
    assert [notice["kind"] for notice in plain.notices] == ["test", "test"]
    assert plain.logins == ["Basic bWU6cEBzcw==", None]
    assert ["] Test: " in json.loads(body)["title"] for body in of_apprise.bodies] == [True]


@pytest.mark.parametrize(("scheme", "status"), [("http", 500), ("http", 302), ("json", 500)])
def test_error_or_redirect_does_not_count_as_delivered(scheme, status):
    with hook() as receiver:
        receiver.status = status
        result = sturdis("watch", "--test", "--notify", f"{scheme}://{receiver.endpoint}/s3cret")
    assert result.returncode == 1
    assert receiver.beats == 0
    assert f"failed: HTTP status {status}" in result.stdout
    assert "s3cret" not in result.stdout + result.stderr


@pytest.mark.parametrize(
    "url", ["s3cret", "http://127.0.0.1:x/s3cret", "http:///s3cret", "@s3cret", ""]
)
def test_rejects_invalid_url_without_printing_it(url):
    result = sturdis("watch", "--test", "--notify", url)
    assert error_code(result) == "usage"
    assert "s3cret" not in result.stdout + result.stderr


STUCK = Diagnosis.create(
    id="workers.none",
    severity=Severity.CRITICAL,
    title="stuck",
    summary="seen " * 60,
    steps="do this",
)

LOADS_APPRISE = pytest.mark.filterwarnings("ignore:.imghdr. is deprecated:DeprecationWarning")


@pytest.mark.slow
@LOADS_APPRISE
def test_chat_message_is_split_and_formats_commands_as_code():
    risks = [replace(STUCK, id="metrics", what=f"risk {n}") for n in range(20)]
    stuck = STUCK.revise(steps=make_step("resume it", "sturdis queues resume a_b"))
    notices = [*(Notice("risk", 1, risk) for risk in risks), Notice("problem", 2, stuck)]
    with hook() as mattermost:
        destination = AlertDestination(f"mmost://{mattermost.endpoint}/token", "URL")
        assert not destination.send(AlertMessage("server", notices))
    posts = [json.loads(body)["text"] for body in mattermost.bodies]
    assert len(posts) <= MAX_POSTS
    assert "Fix: resume it:\n```\nsturdis queues resume a_b\n```\n" in posts[0]
    assert "\n- Risk 19." in "".join(posts)


@LOADS_APPRISE
@pytest.mark.parametrize(
    ("kind", "severity", "query", "priority"),
    [
        ("problem", Severity.CRITICAL, "", "max"),
        ("problem", Severity.SERIOUS, "", "high"),
        ("resolved", Severity.CRITICAL, "", "low"),
        ("problem", Severity.CRITICAL, "&priority=min", "min"),
    ],
)
def test_ntfy_message_has_priority_and_link(kind, severity, query, priority):
    notice = Notice(kind, 2, replace(STUCK, severity=severity), recovery="workers are back")
    with hook() as ntfy:
        destination = AlertDestination(f"ntfy://{ntfy.endpoint}/topic?mode=private{query}", "URL")
        assert not destination.send(
            AlertMessage("server", [notice], "shop", "https://watch.example/")
        )
    (headers,) = ntfy.headers
    posted = json.loads(ntfy.bodies[0])
    assert headers["X-Priority"] == priority
    assert headers["X-Click"] == "https://watch.example/"
    assert posted["title"].startswith("[shop] ")
    assert "stuck" not in posted["message"]


@LOADS_APPRISE
def test_ntfy_message_fits_size_limit():
    notices = [
        Notice("problem", 2, replace(STUCK, id=f"id.{n}").revise(summary="é" * 150))
        for n in range(99)
    ]
    with hook() as ntfy:
        destination = AlertDestination(f"ntfy://{ntfy.endpoint}/topic?mode=private", "URL")
        assert not destination.send(AlertMessage("server", notices))
    (text,) = (json.loads(body)["message"] for body in ntfy.bodies)
    assert len(text.encode()) <= 4096
    assert all(f"[id.{n}]" in text for n in range(99))


@LOADS_APPRISE
def test_slack_message_has_fallback_text():
    with hook() as slack:
        destination = AlertDestination(
            "slack://T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7FQ", "URL"
        )
        destination._service[0].webhook_url = slack.url  # noqa: SLF001  no URL can name its host
        slack.answer = b"ok"
        assert not destination.send(AlertMessage("server", [Notice("problem", 2, STUCK)], "shop"))
    (attachment,) = json.loads(slack.bodies[0])["attachments"]
    assert attachment["fallback"] == "[shop] stuck"


@LOADS_APPRISE
@pytest.mark.parametrize(
    ("start", "query"),
    [
        ("https://discord.com/api/webhooks/", ""),
        ("https://discord.com/api/webhooks/", "?thread_id=42"),
        ("https://ptb.discord.com/api/webhooks/", ""),
        ("https://canary.discord.com/api/v10/webhooks/", "?thread_id=42"),
        ("discord://", "?thread_id=42"),
    ],
)
def test_posts_to_discord_api_10_in_the_thread_of_the_url(start, query):
    webhook = f"{'1' * 18}/{'t' * 64}"
    with hook() as discord:
        destination = AlertDestination(start + webhook + query, "URL")
        plugin = destination._service[0]  # noqa: SLF001  no URL can name its host
        plugin.notify_url = plugin.notify_url.replace(
            "https://discord.com", f"http://{discord.endpoint}"
        )
        assert not destination.send(AlertMessage("server", [Notice("problem", 2, STUCK)]))
    assert discord.paths == [f"/api/v10/webhooks/{webhook}{query}"]


@pytest.mark.slow
@LOADS_APPRISE
@pytest.mark.parametrize("fixed_limit", [2_000, 7_800])
def test_ntfy_gets_its_message_if_apprise_makes_the_limit_read_only(fixed_limit):
    notices = [Notice("problem", 2, replace(STUCK, id=f"id.{n}")) for n in range(99)]
    with hook() as ntfy:
        destination = AlertDestination(f"ntfy://{ntfy.endpoint}/topic?mode=private", "URL")
        plugin = destination._service[0]  # noqa: SLF001  to stand in for a later Apprise
        read_only = {"body_maxlen": property(lambda _plugin: fixed_limit)}
        plugin.__class__ = type("NotifyNtfy", (type(plugin),), read_only)
        assert not destination.send(AlertMessage("server", notices))
    posts = [json.loads(body)["message"] for body in ntfy.bodies]
    assert max(len(post.encode()) for post in posts) <= min(fixed_limit, 4096)
    assert all(f"[id.{n}]" in "".join(posts) for n in range(99))


@LOADS_APPRISE
@pytest.mark.filterwarnings("ignore::urllib3.exceptions.InsecureRequestWarning")
def test_teams_message_uses_blank_lines_and_plain_commands(tmp_path):
    undo = make_step("undo it", f"sturdis restore /{'long' * 300} --name 'a*'")
    notice = Notice("event", 2, STUCK.revise(steps=undo), lost_jobs=1)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*Authority(tmp_path / "ca").certificate("teams", "127.0.0.1"))
    with hook(tls) as teams:
        destination = AlertDestination(
            f"workflows://{teams.endpoint}/flow/signature?verify=no", "URL"
        )
        assert not destination.send(AlertMessage("server", [notice]))
    (card,) = (json.loads(body)["attachments"][0]["content"] for body in teams.bodies)
    lines = card["body"][-1]["text"].split("\n\n")
    assert not [line for line in lines if "\n" in line or "`" in line]
    assert any(line.endswith(f"{'long' * 300} --name 'a\\*'") for line in lines)


@pytest.mark.parametrize(("answer", "status"), [(b"OK", 0), (b"OK (not found)", 1)])
def test_test_message_also_tries_the_heartbeat(answer, status):
    with hook() as check:
        check.answer = answer
        result = sturdis("watch", "--test", "--heartbeat", check.url)
    assert result.returncode == status
    assert check.beats == 1
    assert ("did not record the ping" in result.stdout) is bool(status)


def test_misspelled_option_is_named_and_its_value_is_not():
    result = sturdis("watch", "redis://127.0.0.1:1", "--notfy", "http://127.0.0.1:1/s3cret")
    assert "--notfy" in result.stderr.splitlines()[0]
    assert "did you mean --notify?" in result.stderr
    assert "s3cret" not in result.stderr


@pytest.mark.slow
@LOADS_APPRISE
@pytest.mark.parametrize("seed", range(8))
def test_no_post_to_discord_exceeds_its_limit_or_cuts_a_command(seed):
    random = Random(seed)  # noqa: S311  no secret
    tokens = ["[id]", "a_b", "*", "_x_", "@everyone", "`", "(a)", "~~", "😀", "mails", "\\", "|"]

    def text(most_words):
        return " ".join(random.choices(tokens, k=random.randint(1, most_words)))

    command = f"sturdis queues retry mails --name {'n' * random.randint(1, 300)} --signature 1"
    findings = [
        replace(STUCK, id=f"id.{n}", what=text(9)).revise(
            summary=text(90 << n % 4), steps=make_step("run", command)
        )
        for n in range(random.randint(4, 20))
    ]
    notices = [Notice(("problem", "digest")[seed % 2], 2, finding) for finding in findings]
    with hook() as discord:
        destination = AlertDestination(f"discord://{'1' * 18}/{'t' * 64}", "URL")
        plugin = destination._service[0]  # noqa: SLF001  no URL can name its host
        plugin.notify_url = f"http://{discord.endpoint}"
        assert not destination.send(
            AlertMessage("server", notices, "shop", "https://watch.example/")
        )
    embeds = [embed for body in discord.bodies for embed in json.loads(body)["embeds"]]
    assert max(len(embed["title"]) for embed in embeds) <= 256
    posts = [embed["title"] + embed["description"] for embed in embeds]
    assert max(len(post.encode("utf-16-le")) // 2 for post in posts) <= 2000
    assert all(f"[{finding.id}]" in "".join(posts) for finding in findings)
    assert all(post.count("sturdis queues") == post.count(command) for post in posts)


CHAT_URLS = {
    "slack": "slack://T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7FQ",
    "discord": f"https://discord.com/api/webhooks/{'1' * 18}/{'t' * 64}",
}


def post_to_chat(service, notice, query=""):
    """Send a notice to a stand-in for the service on loopback, and return the payload."""
    with hook() as receiver:
        receiver.answer = b"ok"
        destination = AlertDestination(CHAT_URLS[service] + query, "URL")
        plugin = destination._service[0]  # noqa: SLF001  no URL can name its host
        plugin.webhook_url = plugin.notify_url = receiver.url
        assert not destination.send(AlertMessage("server", [notice]))
    (body,) = receiver.bodies
    return json.loads(body)


def read_card(payload):
    """Return the color and the text of a Slack attachment or a Discord embed."""
    if "embeds" in payload:
        (embed,) = payload["embeds"]
        return f"#{embed['color']:06X}", embed["description"]
    (color,) = {attachment["color"] for attachment in payload["attachments"]}
    return color, html.unescape("\n".join(part["text"] for part in payload["attachments"]))


@LOADS_APPRISE
@pytest.mark.parametrize("service", CHAT_URLS)
@pytest.mark.parametrize(
    ("kind", "severity", "color"),
    [
        ("problem", Severity.CRITICAL, "#A32037"),
        ("problem", Severity.SERIOUS, "#CACF29"),
        ("resolved", Severity.CRITICAL, "#3AA337"),
        ("risk", Severity.SERIOUS, "#3AA3E3"),
    ],
)
def test_chat_shows_the_severity_as_a_color(service, kind, severity, color):
    notice = Notice(kind, 2, replace(STUCK, severity=severity))
    assert read_card(post_to_chat(service, notice))[0] == color


@LOADS_APPRISE
@pytest.mark.parametrize("service", CHAT_URLS)
@pytest.mark.parametrize("seed", range(10))
def test_code_block_parses_to_the_arguments_of_its_command(service, seed):
    random = Random(seed)  # noqa: S311  no secret
    tokens = ["`", "``", "```", "'", " ", "*a*", "_", "\\", "&", ">", "# ", ":smile:", "u@h"]
    arguments = ["sturdis", *("".join(random.choices(tokens, k=6)) for _argument in range(3))]
    notice = Notice("problem", 2, STUCK.revise(steps=make_step("run", shlex.join(arguments))))
    _before, block, _after = read_card(post_to_chat(service, notice))[1].split("```")
    assert shlex.split(block) == arguments


@LOADS_APPRISE
@pytest.mark.parametrize("service", CHAT_URLS)
@pytest.mark.parametrize(
    "name", ["@everyone", "<!channel>", "<@123>", "[a](https://b.example)", "*a*", "~~a~~", "```"]
)
def test_chat_message_escapes_markup_and_mentions_in_names(service, name):
    finding = STUCK.revise(summary=f"job {name} of ann@example.com and @42 failed")
    payload = post_to_chat(service, Notice("problem", 2, finding))
    outside_code = re.sub("`[^`]+`", "", read_card(payload)[1])
    assert name not in outside_code
    assert "of ann@example.com and @42 failed" in outside_code
    assert not {"content", "allow_mentions"} & payload.keys()


@LOADS_APPRISE
def test_options_in_a_discord_url_still_apply():
    notice = Notice("problem", 2, STUCK)
    assert "embeds" not in post_to_chat("discord", notice, "?format=text")
    assert post_to_chat("discord", notice, "?ping=@here")["content"].endswith("@here")


@LOADS_APPRISE
def test_slack_attachments_use_markdown_and_are_too_short_to_fold():
    commands = [f"sturdis queues resume queue-{n}" for n in range(12)]
    finding = STUCK.revise(summary="seen " * 130, steps=make_step("run", *commands))
    payload = post_to_chat("slack", Notice("problem", 2, finding))
    for attachment in payload["attachments"]:
        assert attachment["mrkdwn_in"] == ["text"]
        assert attachment["text"].count("\n") < 5
        assert len(attachment["text"]) < 700
    assert re.findall("```(.*)```", read_card(payload)[1]) == commands


@LOADS_APPRISE
def test_discord_author_has_no_link():
    (embed,) = post_to_chat("discord", Notice("problem", 2, STUCK))["embeds"]
    assert embed["author"] == {"name": "Sturdis"}


@LOADS_APPRISE
@pytest.mark.parametrize(("path", "source"), [("", "shop"), ("/db1", "db1")])
def test_pagerduty_source_defaults_to_the_deployment(path, source):
    pager = AlertDestination(f"pagerduty://key@token{path}", "URL")
    plugin = pager.create_incident_client("abc", "trigger")[0]
    message = AlertMessage("server", [Notice("problem", 2, STUCK)], "shop")
    assert choose_incident_source(plugin, message) == source


def test_rejected_heartbeat_can_be_saved_in_the_state():
    with hook() as monitor, FaultyService(monitor.server_port) as stand_in:
        stand_in.fault = "refusing"
        failure = Webhook(stand_in.url, "URL").send_heartbeat()
    assert formats.encode(failure) == b'"HTTP status 403"'
