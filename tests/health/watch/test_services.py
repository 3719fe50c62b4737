"""Tests that common notification URLs resolve as in Apprise. Nothing is sent."""

import subprocess
import sys
from types import SimpleNamespace

import apprise
import pytest

from sturdis.health.watch.notify.services import (
    PLUGINS,
    add_previews,
    load_known_plugin,
    normalize_discord_url,
)

# Apprise's plugin for mail imports that module.
pytestmark = [pytest.mark.pure, pytest.mark.filterwarnings("ignore:'imghdr' is deprecated")]

ASSET = apprise.AppriseAsset(app_id="Sturdis")

URLS = (
    "https://hooks.slack.com/services/T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7FQ",
    "slack://T1JJ3T3L2/A1BRTD4JD/TIiajkdnlazkcOXrIdevi7FQ/#ops",
    f"https://discord.com/api/webhooks/{'1' * 18}/{'t' * 64}",
    "https://prod-1.westus.logic.azure.com:443/workflows/3ab/triggers/manual/paths/invoke?sig=abc",
    "https://prod-1.usgov.logic.azure.us:443/workflows/3ab/triggers/manual/paths/invoke?sig=abc",
    "https://chat.googleapis.com/v1/spaces/AAA/messages?key=k&token=t",
    "https://ntfy.sh/topic",
    "NTFYS://ntfy.example/topic?priority=high",
    "pagerduty://integration@key?dedup=abc&action=resolve",
    "json://127.0.0.1:1/hook",
    "mailtos://me:p%40ss@example.com?smtp=mail.example.com&to=ops@example.com",
)


@pytest.mark.slow
def test_services_match_those_of_apprise():
    ours = [load_known_plugin(url, ASSET) for url in URLS]
    theirs = [apprise.Apprise.instantiate(url, ASSET) for url in URLS]
    assert [(type(service), service.url()) for service in ours] == [
        (type(service), service.url()) for service in theirs
    ]
    assert {type(service).__name__ for service in ours} == {*PLUGINS.values()}


@pytest.mark.parametrize(
    "url", ["tgram://123456789:abcdefg_hijklmnop/100", "slack://", "json://a,json://b", "s3cret"]
)
def test_any_other_url_is_left_to_apprise(url):
    assert load_known_plugin(url, ASSET) is None


@pytest.mark.slow
def test_other_services_are_not_loaded():
    script = (
        "import sys; from sturdis.health.watch.notify.delivery import AlertDestination\n"
        "for url in sys.argv[1:]: AlertDestination(url, '')\n"
        "sys.exit('apprise.plugins.telegram' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", script, *URLS], check=True)


@pytest.mark.parametrize(
    "url", ["json://127.0.0.1/?thread_id=1", "https://discord.com.example/api/webhooks/1/t"]
)
def test_only_urls_of_discord_are_normalized(url):
    assert normalize_discord_url(url) == url


def test_slack_plugin_without_the_private_method_is_left_unchanged():
    stand_in = SimpleNamespace()
    add_previews(stand_in)
    assert vars(stand_in) == {}


@pytest.mark.parametrize(
    ("payload", "sent"),
    [
        ({"attachments": [{"title": "a"}]}, {"attachments": [{"title": "a", "fallback": "a"}]}),
        ({"attachments": None}, {"attachments": None}),
        ('{"attachments": []}', '{"attachments": []}'),
    ],
)
def test_slack_posts_are_sent_if_the_private_method_takes_other_arguments(payload, sent):
    stand_in = SimpleNamespace(_send=lambda *, body: body)
    add_previews(stand_in)
    assert stand_in._send(body=payload) == sent  # noqa: SLF001
