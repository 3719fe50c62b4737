"""Sends messages and heartbeats. The URLs are secrets, so no name or error contains one."""

import base64
import hashlib
import http.client
import json
import re
import urllib.request
from collections.abc import Iterator
from typing import TYPE_CHECKING
from urllib.error import URLError
from urllib.parse import unquote, urlsplit

from sturdis import certificates
from sturdis.address import LOOPBACK
from sturdis.errors import UsageError
from sturdis.invocation import sturdis
from sturdis.report import Severity
from sturdis.watch.notices import DOUBTFUL_ENDS, Message, Notice, inert
from sturdis.watch.services import common_service

if TYPE_CHECKING:
    from apprise import Apprise

SECONDS = 10.0
"""Longest wait for each part of an answer."""

MOST_POSTS = 4
"""Posts for one message, at a service that limits their length."""

MARGIN = 30
"""Characters of a post that are left for what Apprise and `inert` add."""

OF_APPRISE = re.compile(
    r"(?:.+\.)?(?:hooks\.slack(?:-gov)?\.com|discord(?:app)?\.com|ntfy\.sh|chat\.googleapis\.com"
    r"|webhook\.office\.com|logic\.azure\.com|api\.powerplatform\.com)"
)
"""Hosts whose webhook URLs Apprise takes as their consoles print them. It would also claim some
paths on any host, such as /notify/TOKEN."""


class Destination:
    """A URL that takes messages.

    Args:
        url: Any that Apprise knows, or a webhook.
        name: What to call it in the log.

    Raises:
        UsageError: `usage`: the URL is invalid.
    """

    def __init__(self, url: str, name: str) -> None:
        self.name = name
        self.key = hashlib.sha256(url.encode(errors="surrogateescape")).hexdigest()[:16]
        """Stands for it in the state."""
        self._service: Apprise | Webhook
        if url.lower().startswith(("http://", "https://")):
            self._service = Webhook(url, name)
            if not OF_APPRISE.fullmatch(self._service.host):
                return
        self._service = _of_apprise(url, name)
        self._pager = url if url.lower().startswith("pagerduty://") else ""

    def send(self, message: Message) -> str:
        """Deliver a message; return why that failed, or nothing."""
        if isinstance(self._service, Webhook):
            return self._service.call(json.dumps(message.values()).encode())
        if self._pager:
            parts = incidents(self._pager, message)
            is_sent = all(_notify(_of_apprise(url, self.name), part, 1) for url, part in parts)
        else:
            is_sent = _notify(self._service, message, MOST_POSTS)
        return "" if is_sent else "the service could not be reached, or refused the message"


def _of_apprise(url: str, name: str) -> "Apprise":
    import apprise

    service = apprise.Apprise(asset=apprise.AppriseAsset(app_id="Sturdis"))
    if not service.add([common_service(url, service.asset) or url]):
        raise _invalid(name, "it is neither a webhook nor a URL that Apprise understands")
    # By default a long text is sent as it is, and Discord would refuse it in every round.
    service[0].overflow_mode = apprise.OverflowMode.SPLIT
    return service


def _notify(service: "Apprise", message: Message, posts: int) -> bool:
    """Send a message in about so many posts at most."""
    title = inert(message.title)
    body = message.body_within(posts * (service[0].body_maxlen - len(title) - MARGIN))
    return bool(service.notify(inert(body), title, _level(message), body_format="text"))


def incidents(url: str, message: Message) -> Iterator[tuple[str, Message]]:
    """Yield the calls to PagerDuty for a message, as URLs of Apprise with their parts of it.

    The queues with one finding share an incident, which is resolved when the last of them is well.
    Each incident has a key, so a call that is repeated after a failure opens no second one.
    """
    parts: dict[tuple[str, float], list[Notice]] = {}
    for one in message.notices:
        is_lasting = one.kind in ("problem", "reminder", "resolved")
        subject = "risks" if one.kind == "risk" else one.finding.id
        parts.setdefault((subject, 0 if is_lasting else one.at), []).append(one)
    for (subject, at), notices in parts.items():
        key = hashlib.sha256(
            f"{message.target} {subject} {at}".encode(errors="replace")
        ).hexdigest()
        address = f"{url}{'&' if '?' in url else '?'}dedup={key[:32]}&action="
        if news := [one for one in notices if one.kind != "resolved"]:
            yield f"{address}trigger", Message(message.target, news)
        if not at and subject not in message.open_ids:
            yield f"{address}resolve", Message(message.target, notices)


def _level(message: Message) -> str:
    """Return Apprise's type of a message, from which services take a colour or an urgency."""
    kinds = {one.kind for one in message.notices}
    urgent = [one for one in message.notices if one.kind in ("event", "problem", "reminder")]
    if urgent:
        is_critical = any(one.finding.severity is Severity.CRITICAL for one in urgent)
        return "failure" if is_critical else "warning"
    is_doubtful = any(one.note in DOUBTFUL_ENDS for one in message.notices)
    return "success" if kinds == {"resolved"} and not is_doubtful else "info"


class Webhook:
    """An http(s) URL; arguments and errors as for `Destination`."""

    def __init__(self, url: str, name: str) -> None:
        try:
            parts = urlsplit(url)
            is_valid = parts.scheme in ("http", "https") and parts.port != 0
        except ValueError:
            is_valid = False
        if not (is_valid and parts.hostname and re.fullmatch(r"[!-~]+", url)):
            raise _invalid(name, "it must be http(s)://HOST[:PORT]/PATH, in ASCII without spaces")
        self.host = parts.hostname
        login, _at, place = parts.netloc.rpartition("@")
        self._url = parts._replace(netloc=place).geturl()
        self._headers = {"User-Agent": "sturdis", "Content-Type": "application/json"}
        if login:
            self._headers["Authorization"] = (
                "Basic " + base64.b64encode(unquote(login).encode()).decode()
            )

    def call(self, body: bytes | None = None) -> str:
        """POST a body, or else GET; return why that failed, or nothing."""
        # Without a handler for redirects, which would turn the POST into a GET without the body.
        opener = urllib.request.OpenerDirector()
        opener.add_handler(urllib.request.ProxyHandler({} if self.host in LOOPBACK else None))
        opener.add_handler(urllib.request.HTTPHandler())
        if self._url.startswith("https"):
            opener.add_handler(urllib.request.HTTPSHandler(context=certificates.client_context()))
        request = urllib.request.Request(self._url, body, self._headers)  # noqa: S310  http(s)
        try:
            with opener.open(request, timeout=SECONDS) as answer:
                return "" if 200 <= answer.status < 300 else f"HTTP status {answer.status}"  # noqa: PLR2004
        except (OSError, ValueError, http.client.HTTPException) as error:
            cause = error.reason if isinstance(error, URLError) else error
            # The text of a TLS error may name the host, so its code stands for it.
            known = getattr(cause, "reason", None) or getattr(cause, "strerror", None)
            return str(known or type(cause).__name__)


def _invalid(name: str, why: str) -> UsageError:
    return UsageError(
        "usage",
        f"{name} is not valid",
        why=why,
        do=f"see docs/watch.md for examples, and try it with {sturdis()} watch --test",
    )
