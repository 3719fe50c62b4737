"""Estimates write downtime during pod replacement. See docs/move-or-scale.md#downtime."""

import math

from sturdis.model import liveness
from sturdis.model import spec as specs
from sturdis.model.render import metadata
from sturdis.model.spec import Spec
from sturdis.text import units

RESTART_SECONDS = 10
"""Time from pod termination until its replacement is ready, excluding data loading and image pulls.
"""

FAILOVER_SECONDS = 10
"""Time from the master's exit until clients write to the new master."""

SWITCHOVER_SECONDS = 2
"""Time from the start of a planned failover until clients write to the new master."""

PROXY_NOTICE = "writes pause for about 1s while the proxy pods are replaced and clients reconnect"


def restart_notice(spec: Spec, *, hands_over: bool = False) -> str:
    """Describe how long writes pause during a rolling restart.

    Args:
        spec: The deployment configuration.
        hands_over: Whether the running pods are known to fail over before stopping.
    """
    if metadata.is_replicated(spec) and hands_over:
        return (
            f"writes pause for about {SWITCHOVER_SECONDS}s while another pod takes over as master"
        )
    if metadata.is_replicated(spec):
        return (
            f"writes pause for about {FAILOVER_SECONDS}s each time the master's pod is replaced, "
            f"up to {metadata.SENTINEL_POD_COUNT} times"
        )
    return (
        f"writes pause while {metadata.pod_name(spec)} restarts, for {_format_restart_time(spec)}"
    )


def scale_out_notice(spec: Spec) -> str:
    """Describe how long writes pause when scaling from one server to three."""
    return (
        f"writes pause once for about {FAILOVER_SECONDS}s. {metadata.pod_name(spec)} stays master "
        "until both new servers have copied its data, and one of them takes over when it restarts"
    )


def switchover_notice(spec: Spec) -> str:
    """Describe how long writes pause while the first pod is promoted to master."""
    return (
        f"writes pause for about {SWITCHOVER_SECONDS}s while "
        f"{metadata.pod_name(spec)} becomes master"
    )


def _format_restart_time(spec: Spec) -> str:
    rate = liveness.LOAD_BYTES_PER_SECOND
    max_seconds = RESTART_SECONDS + math.ceil(specs.maxmemory(spec) / rate)
    per_second = units.human_bytes(rate)
    return (
        f"about {RESTART_SECONDS}s plus 1s per {per_second} of data ({max_seconds}s if it is full)"
    )
