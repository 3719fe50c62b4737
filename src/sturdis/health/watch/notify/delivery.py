"""Sends messages and heartbeats. URLs are secret, so they never appear in logs or errors."""

import base64
import hashlib
import http.client
import json
import re
import time
import urllib.request
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any
from urllib.error import URLError
from urllib.parse import parse_qs, unquote, urlsplit

from sturdis.access import certificates
from sturdis.errors import UsageError
from sturdis.health.watch.notify.calls import MAX_CONNECTION_SECONDS, CallFailure, CallLimiter
from sturdis.health.watch.notify.markup import (
    escape_discord_title,
    escape_mentions,
    quote_mentions_in_commands,
    render_adaptive_card,
    render_markdown,
    split_posts,
    utf16_length,
)
from sturdis.health.watch.notify.message import AlertMessage, Priority
from sturdis.health.watch.notify.services import (
    DISCORD_WEBHOOKS_URL,
    add_previews,
    limit_throttling,
    load_known_plugin,
    normalize_discord_url,
    remove_author_link,
    restrict_pings,
    set_body_limit,
)
from sturdis.health.watch.outcomes import OUTCOME_RESOLVED
from sturdis.model.address import LOOPBACK_HOSTS
from sturdis.model.commands import DEFAULT_COMMANDS

if TYPE_CHECKING:
    from apprise import Apprise, AppriseResult

TIMEOUT_SECONDS = MAX_CONNECTION_SECONDS
"""The socket timeout. It outlasts the deadline, so that a slow receiver gets no duplicates."""

MAX_WEBHOOK_BYTES = 64_000
"""Maximum size of a webhook's JSON body. Express accepts 100 KB by default."""

APP_NAME = "Sturdis"

MAX_POSTS = 4
"""Maximum number of posts per message on services with a length limit."""

RESERVED_CHARACTERS = 30
"""Number of characters reserved in each post for escaping and text added by Apprise."""

MAX_POST_BYTES = {"NotifyNtfy": 4_096, "NotifyWorkflows": 12_000}
"""Overrides for Apprise's size limits, which are too high for ntfy and too low for Teams."""

SERVICE_PRIORITIES = {
    "NotifyNtfy": ("low", "default", "high", "max"),
    "NotifyGotify": (3, 5, 8, 10),
    "NotifyPushover": (-1, 0, 0, 1),
}
"""The service-specific value of each `Priority`, for services that support priorities."""

MARKDOWN_SERVICES = frozenset(
    {"NotifyDiscord", "NotifyGoogleChat", "NotifyMattermost", "NotifySlack", "NotifyWorkflows"}
)

IGNORED_PING_PATTERN = re.compile(rb"OK \([a-z ]{1,30}\)")
"""Matches the HTTP 200 reply from Healthchecks to an ignored ping, such as `OK (not found)`."""

RATE_LIMITED_REPLY = b"OK (rate limited)"

MIN_PING_INTERVAL_SECONDS = 15.0
"""The minimum time between pings to Healthchecks, which records at most five a minute."""

APPRISE_HOST_PATTERN = re.compile(
    r"(?:.+\.)?(?:hooks\.slack(?:-gov)?\.com|discord(?:app)?\.com|ntfy\.sh|chat\.googleapis\.com"
    r"|webhook\.office\.com|logic\.azure\.(?:com|us)|api\.powerplatform\.com"
    r"|powerplatform\.microsoft\.us)"
)
"""Hosts whose plain https:// webhook URLs are passed to Apprise.

Other hosts are excluded because Apprise matches some paths, such as /notify/TOKEN, on any host."""


class AlertDestination:
    """A notification target: a service that Apprise supports, or a webhook.

    `send` and `resolve` return within the deadline of `CallLimiter`.

    Args:
        url: An Apprise URL or an HTTP(S) webhook URL.
        name: The display name used in logs.

    Raises:
        UsageError: The URL is invalid (`usage`).
    """

    def __init__(self, url: str, name: str) -> None:
        self.name = name
        self.key = hashlib.sha256(url.encode(errors="surrogateescape")).hexdigest()[:16]
        """A hash that identifies the destination in saved state without exposing its URL."""
        self.is_pager = url.lower().startswith("pagerduty://")
        """Whether the destination is PagerDuty, which triggers and resolves incidents by key."""
        self._url = url
        self._service: Apprise | Webhook
        if url.lower().startswith(("http://", "https://")):
            self._service = Webhook(url, name)
            if not APPRISE_HOST_PATTERN.fullmatch(self._service.host):
                self.limiter: CallLimiter = self._service.limiter
                return
        self.limiter = CallLimiter()
        self._service = _create_apprise_client(url, name)

    def send(self, message: AlertMessage, incident: str = "") -> str:
        """Send a message. Return the failure reason, or an empty string on success.

        For a pager, `incident` is the deduplication key.
        """
        if isinstance(self._service, Webhook):
            return self._service.post(json.dumps(message.to_dict()).encode())
        service = self.create_incident_client(incident, "trigger") if incident else self._service
        return self.limiter.call(lambda: self._notify(service, message))

    def _notify(self, service: "Apprise", message: AlertMessage) -> str:
        plugin: Any = service[0]  # plugins differ in their attributes
        # Options in the URL take precedence over ours.
        options = _parse_options(self._url)
        kind = type(plugin).__name__
        if kind in SERVICE_PRIORITIES and "priority" not in options:
            plugin.priority = SERVICE_PRIORITIES[kind][message.priority]
        if hasattr(plugin, "click") and "click" not in options:
            plugin.click = message.link or None
        if self.is_pager:
            plugin.source = choose_incident_source(plugin, message)
        title = escape_mentions(message.title)
        if kind == "NotifyDiscord":
            title = escape_discord_title(title)
        posts = 1 if self.is_pager else MAX_POSTS
        post_length = plugin.body_maxlen
        if kind in MAX_POST_BYTES:
            post_length = set_body_limit(plugin, MAX_POST_BYTES[kind])
            if post_length == MAX_POST_BYTES[kind]:  # else Apprise has kept a lower limit
                posts = 1
        max_length = posts * (post_length - len(title) - RESERVED_CHARACTERS) - len(message.link)
        render, body_format = _select_renderer(plugin, options)
        texts = [quote_mentions_in_commands(message.summary(max_length))]
        if kind == "NotifyDiscord":
            # Apprise would escape each part after splitting, which can exceed the limit.
            max_post_length = post_length - utf16_length(title + message.link) - RESERVED_CHARACTERS
            texts = split_posts(texts[0], max_post_length, render)
        bodies = [escape_mentions(render(text)) for text in texts]
        bodies[-1] = f"{bodies[-1]}\n{message.link}".rstrip()
        for body in bodies:
            result = service.notify(body, title, _get_notify_type(message), body_format=body_format)
            if failure := _get_failure_reason(result):
                return failure
        return ""

    def resolve(self, incident: str) -> str:
        """Resolve a pager incident. Return the failure reason, or an empty string on success."""
        service = self.create_incident_client(incident, "resolve")
        return self.limiter.call(lambda: _get_failure_reason(service.notify(OUTCOME_RESOLVED)))

    def create_incident_client(self, key: str, action: str) -> "Apprise":
        """Return an Apprise client that sends `action` (trigger or resolve) for an incident."""
        separator = "&" if "?" in self._url else "?"
        return _create_apprise_client(
            f"{self._url}{separator}dedup={key}&action={action}", self.name
        )


def choose_incident_source(pager: Any, message: AlertMessage) -> str:
    """Return the source in a pager's URL, or else the deployment's name."""
    return message.display_name if pager.source == APP_NAME else str(pager.source)


def _parse_options(url: str) -> dict[str, list[str]]:
    return parse_qs(url.partition("?")[2].lower())


def _select_renderer(
    plugin: Any, options: Mapping[str, list[str]]
) -> tuple[Callable[[str], str], str]:
    """Return the text renderer for a service, and the matching Apprise body format."""
    kind = type(plugin).__name__
    if options.get("format", ["markdown" if kind in MARKDOWN_SERVICES else ""]) != ["markdown"]:
        return str, "text"
    # Mattermost renders Markdown, but Apprise would convert it to plain text.
    body_format = str(plugin.resolve_format("markdown").value)
    return render_adaptive_card if kind == "NotifyWorkflows" else render_markdown, body_format


def _create_apprise_client(url: str, name: str) -> "Apprise":
    import apprise

    url = normalize_discord_url(url)
    # With a timeout or in async mode, Apprise sends from a thread pool, which delays the exit.
    asset = apprise.AppriseAsset(
        app_id=APP_NAME, app_desc=APP_NAME, async_mode=False, service_timeout=0
    )
    service = apprise.Apprise(asset=asset)
    if not service.add([load_known_plugin(url, service.asset) or url]):
        raise _invalid_url_error(
            name, "it is neither a webhook URL nor a URL that Apprise supports"
        )
    plugin: Any = service[0]
    options = _parse_options(url)
    # By default long messages are not split, so Discord would reject them on every retry.
    plugin.overflow_mode = apprise.OverflowMode.SPLIT
    if "rto" not in options:
        plugin.socket_read_timeout = TIMEOUT_SECONDS
    limit_throttling(plugin)
    match type(plugin).__name__:
        case "NotifySlack":
            add_previews(
                plugin, is_markdown=_select_renderer(plugin, options)[0] is render_markdown
            )
        case "NotifyDiscord":
            plugin.notify_url = DISCORD_WEBHOOKS_URL
            restrict_pings(plugin)
            remove_author_link(plugin)
        case "NotifyPagerDuty" if plugin.source == plugin.template_tokens["source"]["default"]:
            plugin.source = APP_NAME
    return service


def _get_failure_reason(result: "AppriseResult") -> str:
    """Return the reason a delivery failed, or an empty string on success.

    Apprise's own log is not quoted, because it may contain a part of the secret URL.
    """
    with result:
        if result:
            return ""
        log = "\n".join(entry.message for entry in result.logs())
    if re.search("connection error", log, re.IGNORECASE):
        return "the connection to the service failed"
    return "the service could not be reached, or refused the message"


def _get_notify_type(message: AlertMessage) -> str:
    """Return the Apprise notification type, which services map to a color or urgency."""
    if (
        message.groups[0][0].effective_outcome == OUTCOME_RESOLVED
        and message.priority is Priority.LOW
    ):
        return "success"
    return {Priority.URGENT: "failure", Priority.HIGH: "warning"}.get(message.priority, "info")


class Webhook:
    """An HTTP(S) webhook, with the same arguments and errors as `AlertDestination`."""

    def __init__(self, url: str, name: str) -> None:
        try:
            parts = urlsplit(url)
            is_valid = parts.scheme in ("http", "https") and parts.port != 0
        except ValueError:
            is_valid = False
        if not (is_valid and parts.hostname and re.fullmatch(r"[!-~]+", url)):
            raise _invalid_url_error(
                name,
                "it must have the form http(s)://HOST[:PORT]/PATH, in ASCII and without spaces",
            )
        self.host = parts.hostname
        self.limiter = CallLimiter()
        self.next_beat = 0.0
        """The earliest time for the next ping, on the monotonic clock."""
        self.is_rate_limited = False
        """Whether the monitor dropped the last ping because of its rate limit."""
        login, _at, host_and_port = parts.netloc.rpartition("@")
        self._url = parts._replace(netloc=host_and_port).geturl()
        self._headers = {"User-Agent": "sturdis", "Content-Type": "application/json"}
        if login:
            self._headers["Authorization"] = (
                "Basic " + base64.b64encode(unquote(login).encode()).decode()
            )

    def post(self, body: bytes) -> str:
        """POST a JSON body. Return the failure reason, or an empty string on success."""
        if len(body) > MAX_WEBHOOK_BYTES:
            return CallFailure("the message is too large", http.HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        return self.limiter.call(lambda: self._send_request(body))

    def send_heartbeat(self) -> str:
        """Send a heartbeat GET. Return the failure reason, or an empty string on success.

        A monitor that is known to be slow is not waited for, so the result is the previous ping's.
        """
        self.limiter.call(self._ping)
        return str(self.limiter.last_failure)  # a subclass of str cannot be saved as JSON

    def _ping(self) -> str:
        self.is_rate_limited = False
        return self._send_request(None)

    def _handle_ping_reply(self, reply: bytes) -> str:
        ignored = IGNORED_PING_PATTERN.match(reply)
        # Healthchecks can be self-hosted, so only its reply identifies it. Other monitors may
        # expect a ping after every check.
        if ignored or reply.strip() == b"OK":
            self.next_beat = time.monotonic() + MIN_PING_INTERVAL_SECONDS
        self.is_rate_limited = reply.startswith(RATE_LIMITED_REPLY)
        return f'the monitor did not record the ping: "{ignored[0].decode()}"' if ignored else ""

    def _send_request(self, body: bytes | None) -> str:
        # Omit the redirect handler, which would turn the POST into a GET without the body.
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.ProxyHandler({} if self.host in LOOPBACK_HOSTS else None))
        opener.add_handler(urllib.request.HTTPHandler())
        if self._url.startswith("https"):
            opener.add_handler(
                urllib.request.HTTPSHandler(context=certificates.create_client_context())
            )
        request = urllib.request.Request(self._url, body, self._headers)  # noqa: S310  http(s)
        try:
            with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
                if response.status == http.HTTPStatus.TOO_MANY_REQUESTS:
                    self.next_beat = time.monotonic() + MIN_PING_INTERVAL_SECONDS
                if not 200 <= response.status < 300:  # noqa: PLR2004
                    return f"HTTP status {response.status}"
                return self._handle_ping_reply(response.read(40)) if body is None else ""
        except (OSError, ValueError, http.client.HTTPException) as error:
            cause = error.reason if isinstance(error, URLError) else error
            # A TLS error's message may name the host, so only its code is returned.
            code = getattr(cause, "reason", None) or getattr(cause, "strerror", None)
            return str(code or type(cause).__name__)


def _invalid_url_error(name: str, why: str) -> UsageError:
    return UsageError(
        "usage",
        f"{name} is not valid",
        why=why,
        do="see docs/watch.md for examples. To test a URL, use "
        f"`{DEFAULT_COMMANDS.sturdis('watch', '--test')}`",
    )
