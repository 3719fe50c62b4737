"""The faults available in drill files, and their options. `drill/faults` injects them.

A drill injects its fault once in each round. An increment is an incremental AOF file.
"""

from enum import Enum
from typing import Annotated, Literal

import msgspec

Count = Annotated[int, msgspec.Meta(ge=1, le=10_000)]

ByteCount = Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]

MemorySize = Annotated[int, msgspec.Meta(ge=16 << 20, le=1 << 32)]
"""A memory size in bytes."""

DiskSize = Annotated[int, msgspec.Meta(ge=16, le=1024)]
"""Size of a RAM disk in MiB."""

UNITS_PER_SECOND_KEY = "per second"
# Metadata that gives a time field its unit, so it also accepts durations such as `2m`.
SECONDS_METADATA = {UNITS_PER_SECOND_KEY: 1}
MILLISECONDS_METADATA = {UNITS_PER_SECOND_KEY: 1000}

Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=600_000, extra=MILLISECONDS_METADATA)]

Seconds = Annotated[float, msgspec.Meta(gt=0, le=3600, extra=SECONDS_METADATA)]

Ratio = Annotated[float, msgspec.Meta(ge=0, le=1)]


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="kind"):
    """Base class for fault options, tagged by the `kind` key in the drill file."""


class ClockStep(Options, frozen=True, tag="clock-step"):
    """Temporarily shift the server's clock forward in odd rounds and backward in even ones."""

    step: Annotated[float, msgspec.Meta(ge=120, le=10 * 365 * 86400, extra=SECONDS_METADATA)] = (
        3600.0
    )
    """Size of the jump in seconds."""


class PodDelete(Options, frozen=True, tag="pod-delete"):
    """The server's pod is deleted and then recreated by its StatefulSet."""


class NodeCrash(Options, frozen=True, tag="node-crash"):
    """The server's node loses power, is marked as out of service, and is powered on again."""

    silent_within: Seconds = 120.0
    """How long to wait for the API server to detect the outage, which takes about 50s."""


class KillTiming(Enum):
    """When to kill the process."""

    ANY = "any"
    """After a random time under load."""
    REWRITE = "rewrite"
    """While the server is rewriting its append-only file."""
    LOADING = "loading"
    """While the server is loading its data after a previous kill."""


class KillOptions(Options, frozen=True, tag="kill"):
    """The server is killed with SIGKILL."""

    moment: KillTiming = KillTiming.ANY


class FreezeOptions(Options, frozen=True, tag="stop"):
    """The server is frozen with SIGSTOP during the observe phase."""


class PowerCutOptions(Options, frozen=True, tag="power-cut"):
    """The server is killed, and a random part of its unsynced data is discarded."""

    moment: KillTiming = KillTiming.ANY
    """Either `any`, or `rewrite` to cut power at the start of an AOF rewrite on a slow disk."""


class FailedFsync(Options, frozen=True, tag="failed-fsync"):
    """Make fsync on the incremental AOF fail temporarily with EIO."""

    errors: Count = 2
    """Number of consecutive failures in odd rounds. Even rounds have a single failure."""


class SlowFsync(Options, frozen=True, tag="slow-fsync"):
    """Delay each fsync by `least` to `most` seconds, and kill the server mid-fsync."""

    least: Seconds = 1.5
    most: Seconds = 5.0


class DiskFull(Options, frozen=True, tag="disk-full"):
    """The disk is filled, freed and filled again, and then the server is killed."""

    size: DiskSize = 24


class DiskFullRewrite(Options, frozen=True, tag="disk-full-rewrite"):
    """An AOF rewrite runs out of disk space, and then the server is killed."""

    size: DiskSize = 24
    ballast: Annotated[int, msgspec.Meta(ge=1, le=8)] = 2
    """MiB of incompressible data, which sets the minimum size of the base file."""


class TornTail(Options, frozen=True, tag="torn-tail"):
    """The server is killed and its AOF is truncated inside a command or transaction."""

    most: ByteCount = 4000
    """Maximum number of bytes to truncate. The default covers a few BullMQ transactions."""


class NulTail(Options, frozen=True, tag="nul-tail"):
    """The server is killed and its AOF is padded with zeros, as some file systems do."""

    most: ByteCount = 4096
    """Maximum number of zero bytes to append."""
    over: ByteCount = 400
    """Maximum number of trailing bytes to overwrite with zeros. Applies to half of the rounds."""


class BitFlip(Options, frozen=True, tag="bit-flip"):
    """The server is killed and one bit is flipped in the RESP framing of its AOF.

    Framing delimits commands and arguments, and makes up about 10% of the file.
    """

    among: ByteCount = 20_000
    """Maximum distance of the flipped bit from the end of the file, in bytes."""


class BitFlips(Options, frozen=True, tag="bit-flips"):
    """Flip a random bit in an incremental AOF, using a fresh copy for each trial."""

    trials: Count = 100


class TornMulti(Options, frozen=True, tag="torn-multi"):
    """Truncate copies of the incremental AOF at every offset in its last transaction.

    Each trial starts the server, writes more data, and then kills and restarts it.
    """

    nuls: ByteCount = 512
    """Number of zero bytes to append in the padded trials."""
    every: Count = 8
    """Repeat every Nth truncation with zero padding."""


class VolumeLost(Options, frozen=True, tag="volume-lost"):
    """The server is killed and its data directory is emptied."""


class MemoryFull(Options, frozen=True, tag="memory-full"):
    """Lower `maxmemory` to the current usage so that writes are rejected."""

    room: Annotated[int, msgspec.Meta(ge=0, le=1 << 32)] = 0
    """Bytes of headroom above current usage."""


class KernelOomOptions(Options, frozen=True, tag="memory-kernel"):
    """Rewrite the AOF under write load and a cgroup limit, with memory at `maxmemory`.

    `maxmemory` is set to the same fraction of the limit as in a real deployment.
    """

    limit: MemorySize = 64 << 20
    """The cgroup's memory limit in bytes. The default is a deployment's minimum."""
    churn: Ratio = 0.4
    """Fraction of the data to overwrite during the rewrite, triggering copy-on-write.

    Valkey 8.1 and 9.1 are OOM-killed at 0.75 and above. See
    docs/decisions/persistence.md#memory-limit."""


class CutConnections(Options, frozen=True, tag="cut-connections"):
    """Repeatedly drop replies for a short time and then reset all connections."""

    swallow: Milliseconds = 60
    """How long to drop replies before each reset, plus up to 2s waiting for the first reply."""
    cuts: Count = 3
    pause: Milliseconds = 400
    """Delay between resets, allowing clients to reconnect."""


class SlowLink(Options, frozen=True, tag="slow-link"):
    """Traffic between clients and server is delayed in both directions."""

    delay: Milliseconds = 50
    """Added latency in each direction."""
    seconds: Seconds = 3.0


class Partition(Options, frozen=True, tag="partition"):
    """All packets between the server and its clients are dropped."""

    seconds: Seconds = 3.0
    """Partition duration. The default exceeds the workers' lock duration, so active jobs stall."""


class ClientStorm(Options, frozen=True, tag="client-storm"):
    """Clients connect until the server has no file descriptors left."""

    files: Annotated[int, msgspec.Meta(ge=64, le=10_000)] = 256
    """The server's open file limit. Its `maxclients` is 32 lower."""
    more: Count = 50
    """Number of rejected connections after which the storm ends."""
    seconds: Seconds = 1.5
    """How long the accepted clients stay connected."""


class ServerUpgrade(Options, frozen=True, tag="server-upgrade"):
    """Start a newer server on the same data, then roll back if possible."""

    to: str = ""
    """Path to the newer server. Defaults to the newest installed one that can read the data."""


class ServerDowngrade(Options, frozen=True, tag="server-downgrade"):
    """Try to start an older server that cannot read the data, which must be rejected."""

    to: str = ""
    """Path to the older server. Defaults to the newest installed one that cannot read the data."""


class FailoverOptions(Options, frozen=True, tag="failover"):
    """The master of a local Sentinel deployment is killed, and a replica takes over."""

    frozen: bool = False
    """Freeze the master with SIGSTOP instead of killing it."""
    thaws: bool = False
    """Resume a frozen master as soon as a replica has been promoted."""
    files: Literal["whole", "cut", "wiped"] = "whole"
    """How to damage the master's AOF. Any value except `whole` kills all three servers."""


OperatorIssue = Literal["ot-1094", "ot-1164", "ot-1403", "spotahome-205", "spotahome-297"]


class OperatorBug(Options, frozen=True, tag="operator-bug"):
    """Reproduces an operator's data-loss bug on plain servers, then tests it against Sturdis."""

    issue: OperatorIssue
    """The bug to reproduce, identified by Kubernetes operator name and issue number."""


Fault = (
    BitFlip
    | BitFlips
    | ClientStorm
    | ClockStep
    | CutConnections
    | DiskFull
    | DiskFullRewrite
    | FailedFsync
    | FailoverOptions
    | KillOptions
    | MemoryFull
    | KernelOomOptions
    | NodeCrash
    | NulTail
    | OperatorBug
    | Partition
    | PodDelete
    | PowerCutOptions
    | ServerDowngrade
    | ServerUpgrade
    | SlowFsync
    | SlowLink
    | FreezeOptions
    | TornMulti
    | TornTail
    | VolumeLost
)
