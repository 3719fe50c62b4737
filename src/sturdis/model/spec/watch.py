"""The section `monitoring.watch` of a spec."""

from typing import Annotated

from msgspec import Meta

from sturdis.model.spec.forms import DISPLAY_NAME, DURATION, WEB_ADDRESS, Section, Subdomain


class Watch(Section, frozen=True):
    """`sturdis watch`, beside the deployment."""

    secret: Annotated[
        Subdomain | None,
        Meta(
            description="Name of a Secret whose key STURDIS_NOTIFY has the URLs for messages, and "
            "STURDIS_HEARTBEAT the one for the heartbeat. With it, a pod or a Compose service "
            "watches the server (docs/watch.md). It needs `tools.image`. Default none."
        ),
    ] = None
    every: Annotated[
        Annotated[str, Meta(pattern=DURATION)],
        Meta(description="Time between rounds, also for `up --watch`. Default 1m."),
    ] = "1m"
    name: Annotated[
        Annotated[str, Meta(pattern=DISPLAY_NAME, max_length=60)] | None,
        Meta(description="What messages call the deployment. Default none: its address."),
    ] = None
    url: Annotated[
        Annotated[str, Meta(pattern=WEB_ADDRESS, max_length=2048)] | None,
        Meta(
            description="Address at which your team opens the page, for a link in messages. "
            "Default none."
        ),
    ] = None
