"""Loads only the documented Apprise plugins, to save memory, and mends the one for Slack.

See docs/decisions/monitoring.md#memory.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from apprise import AppriseAsset, NotifyBase

PLUGINS = {
    "slack": "NotifySlack",
    "discord": "NotifyDiscord",
    "workflows": "NotifyWorkflows",
    "google_chat": "NotifyGoogleChat",
    "ntfy": "NotifyNtfy",
    "pagerduty": "NotifyPagerDuty",
    "custom_json": "NotifyJSON",
    "email": "NotifyEmail",
}
"""Modules of `apprise.plugins`, and their classes."""


def common_service(url: str, asset: "AppriseAsset") -> "NotifyBase | None":
    """Return the Apprise plugin for a URL; None if it is invalid or is not one of `PLUGINS`."""
    from apprise.exception import AppriseException

    if url.count("://") > 1:  # Apprise may take it for several URLs
        return None
    scheme = url.partition("://")[0].lower()
    url = url.replace("/#", "/%23")  # as Apprise does, for the name of a channel
    try:
        for module, name in PLUGINS.items():
            plugin = getattr(import_module(f"apprise.plugins.{module}"), name)
            is_own = scheme in plugin.schemas(plugin)
            if fields := plugin.parse_url(url) if is_own else plugin.parse_native_url(url):
                service: NotifyBase = plugin(**fields | {"asset": asset, "tag": set()})
                return service if service.enabled else None
    except (AppriseException, AttributeError, ImportError, LookupError, TypeError, ValueError):
        pass  # fall back to Apprise's own lookup, also if a release has moved a plugin
    return None


def add_previews(slack: Any) -> None:
    """Give each post the `fallback` that Slack shows in a notification, and Apprise leaves out."""
    send = slack._send  # noqa: SLF001  it has no other hook

    def send_with_preview(
        url: str, payload: dict[str, Any], *arguments: Any, **options: Any
    ) -> Any:
        for attachment in payload.get("attachments", ()):
            attachment.setdefault("fallback", attachment.get("title", "Sturdis"))
        return send(url, payload, *arguments, **options)

    slack._send = send_with_preview  # noqa: SLF001
