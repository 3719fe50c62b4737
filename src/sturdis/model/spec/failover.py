"""The `failover` section of the config file."""

from typing import Annotated

from msgspec import Meta

from sturdis.model.spec.value_types import Section


class Failover(Section, frozen=True):
    """When sentinels replace a master."""

    longest_script_seconds: Annotated[
        int,
        Meta(
            ge=0,
            le=600,
            description="How many seconds one script or command can block the master without "
            "triggering a failover, with topology: sentinel. Default 10. A script that runs longer "
            "may never take effect. Replacing a frozen pod or a lost node is delayed by the same "
            "time (docs/decisions/sentinel.md).",
        ),
    ] = 10
