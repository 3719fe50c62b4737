"""The `monitoring.watch` section of the config file."""

from typing import Annotated

from msgspec import Meta

from sturdis.model.spec.value_types import (
    DISPLAY_NAME_PATTERN,
    DURATION_PATTERN,
    HTTP_URL_PATTERN,
    Section,
    Subdomain,
)


class Watch(Section, frozen=True):
    """`sturdis watch`, beside the deployment."""

    secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret with the notification URLs in the key STURDIS_NOTIFY, "
            "and the heartbeat URL in STURDIS_HEARTBEAT. Default none. If set, a pod or Compose "
            "service monitors the server (docs/watch.md). Requires `tools.image`."
        ),
    ] = None
    every: Annotated[
        Annotated[str, Meta(pattern=DURATION_PATTERN)],
        Meta(description="Interval between checks, also for `up --watch`. Default 1m."),
    ] = "1m"
    name: Annotated[
        Annotated[str, Meta(pattern=DISPLAY_NAME_PATTERN, max_length=60)] | None,
        Meta(
            description="Name for the deployment in alerts. Default none, so its address is used "
            "as the name."
        ),
    ] = None
    url: Annotated[
        Annotated[str, Meta(pattern=HTTP_URL_PATTERN, max_length=2048)] | None,
        Meta(
            description="URL at which your team opens the dashboard, for the link in alerts. "
            "Default none."
        ),
    ] = None
