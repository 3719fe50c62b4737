"""The `proxy` section of the config file."""

from typing import Annotated

from msgspec import Meta

from sturdis.model.spec.value_types import Image, Section


class Proxy(Section, frozen=True):
    """HAProxy, which leads clients to the master, and ends their connections to a lost node."""

    image: Annotated[
        Image | None,
        Meta(
            description="Container image for HAProxy 2.6 or newer, with a fixed tag or a digest. "
            "Default: a long-term support version. If set to null, there is no proxy, and "
            "clients must use Sentinel (docs/decisions/proxy.md)."
        ),
    ] = "haproxy:3.2.19-alpine"
    replicas: Annotated[
        int,
        Meta(
            ge=1,
            le=20,
            description="Number of proxy pods. Default 2, so that one remains if a node fails.",
        ),
    ] = 2
    same_node: Annotated[
        bool,
        Meta(
            description="Whether clients prefer the proxy on their own node, so that their "
            "connections do not hang when another node crashes. Default false. Requires Kubernetes "
            "1.34 (docs/decisions/proxy.md)."
        ),
    ] = False
    every_node: Annotated[
        bool,
        Meta(
            description="Whether every node runs a proxy for its own clients, so that they survive "
            "the loss of another node without socketTimeout. Default false. Also works with a "
            "single server. If true, replicas and sameNode have no effect "
            "(docs/decisions/proxy.md)."
        ),
    ] = False
