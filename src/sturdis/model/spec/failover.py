"""The section `failover` of a spec."""

from typing import Annotated

from msgspec import Meta

from sturdis.model.spec.forms import Section


class Failover(Section, frozen=True):
    """When sentinels replace a master."""

    longest_script_seconds: Annotated[
        int,
        Meta(
            ge=0,
            le=600,
            description="Seconds for which one script or command may block the master without a "
            "failover, with topology: sentinel. Default 10. A longer one may never take effect; a "
            "frozen pod or a lost node is replaced this much later (docs/decisions/sentinel.md).",
        ),
    ] = 10
