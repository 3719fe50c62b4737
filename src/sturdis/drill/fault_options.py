"""The faults that a drill's file may name, with their options; `drill/faults` injects them."""

from enum import Enum
from typing import Annotated, Literal

import msgspec

Count = Annotated[int, msgspec.Meta(ge=1, le=10_000)]

Bytes = Annotated[int, msgspec.Meta(ge=1, le=1 << 24)]

Memory = Annotated[int, msgspec.Meta(ge=16 << 20, le=1 << 32)]
"""Bytes."""

DiskSize = Annotated[int, msgspec.Meta(ge=16, le=1024)]
"""MiB of the machine's memory."""

PER_SECOND = "per second"
IN_SECONDS, IN_MILLISECONDS = {PER_SECOND: 1}, {PER_SECOND: 1000}
"""Mark a field as a time, with its unit, so that a file may also have a duration such as 2m."""

Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=600_000, extra=IN_MILLISECONDS)]

Seconds = Annotated[float, msgspec.Meta(gt=0, le=3600, extra=IN_SECONDS)]

Part = Annotated[float, msgspec.Meta(ge=0, le=1)]


class Options(msgspec.Struct, frozen=True, forbid_unknown_fields=True, tag_field="kind"):
    """One kind of fault; its tag is the word in the file."""


class ClockStep(Options, frozen=True, tag="clock-step"):
    """The server's clock jumps ahead in odd rounds and back in even ones, and later returns."""

    step: Annotated[float, msgspec.Meta(ge=120, le=10 * 365 * 86400, extra=IN_SECONDS)] = 3600.0
    """Seconds."""


class PodDelete(Options, frozen=True, tag="pod-delete"):
    """The server's pod is deleted; its StatefulSet makes another."""


class NodeCrash(Options, frozen=True, tag="node-crash"):
    """The node of the server's pod loses power, is declared off, and returns."""

    silent_within: Seconds = 120.0
    """Longest wait until the API server notices, which takes about 50 s."""


class Moment(Enum):
    """When a process is killed."""

    ANY = "any"
    """After a random time under load."""
    REWRITE = "rewrite"
    """While it rewrites its append-only file."""
    LOADING = "loading"
    """While it loads its data, after another kill."""


class Kill(Options, frozen=True, tag="kill"):
    """SIGKILL."""

    moment: Moment = Moment.ANY


class Stop(Options, frozen=True, tag="stop"):
    """SIGSTOP, for as long as the drill observes."""


class PowerCut(Options, frozen=True, tag="power-cut"):
    """SIGKILL; a random part of what no fsync has covered is gone."""

    moment: Moment = Moment.ANY
    """`any` or `rewrite`: as a rewrite begins, on a slow disk."""


class FailedFsync(Options, frozen=True, tag="failed-fsync"):
    """Fsyncs of an increment fail with EIO, and then work again."""

    errors: Count = 2
    """Failures in a row in odd rounds; in even ones there is one."""


class SlowFsync(Options, frozen=True, tag="slow-fsync"):
    """Fsyncs are slow, and SIGKILL hits one."""

    least: Seconds = 1.5
    most: Seconds = 5.0


class DiskFull(Options, frozen=True, tag="disk-full"):
    """The disk is filled, freed, and filled again; then SIGKILL."""

    size: DiskSize = 24
    """Of the disk."""


class DiskFullRewrite(Options, frozen=True, tag="disk-full-rewrite"):
    """A rewrite has no room for the new base; then SIGKILL."""

    size: DiskSize = 24
    """Of the disk."""
    ballast: Annotated[int, msgspec.Meta(ge=1, le=8)] = 2
    """MiB of incompressible data, so that a base has a size."""


class TornTail(Options, frozen=True, tag="torn-tail"):
    """SIGKILL; the end of the last increment is cut off, inside a command or transaction."""

    most: Bytes = 4000
    """Most bytes that are cut off: a few of BullMQ's transactions."""


class NulTail(Options, frozen=True, tag="nul-tail"):
    """SIGKILL; zero bytes follow the last increment, as some file systems leave them."""

    most: Bytes = 4096
    """Most zero bytes that follow."""
    over: Bytes = 400
    """Most bytes at the end that are overwritten; half of the time none is."""


class BitFlip(Options, frozen=True, tag="bit-flip"):
    """SIGKILL; one bit flips in the frame of the last increment.

    The frame, a tenth of the bytes, delimits commands and arguments.
    """

    among: Bytes = 20_000
    """How many of the last bytes may be hit."""


class BitFlips(Options, frozen=True, tag="bit-flips"):
    """One bit flips anywhere in an increment, in a copy for each."""

    trials: Count = 100


class TornMulti(Options, frozen=True, tag="torn-multi"):
    """The increment is cut at every byte inside its last transaction, in a copy for each.

    After each start more is written, and the server is killed and started again.
    """

    nuls: Bytes = 512
    """Zero bytes that follow some of the cuts."""
    every: Count = 8
    """Every how many cuts that is tried as well."""


class VolumeLost(Options, frozen=True, tag="volume-lost"):
    """SIGKILL; the data folder is emptied."""


class MemoryFull(Options, frozen=True, tag="memory-full"):
    """`maxmemory` is lowered to what is in use, so that writes are refused."""

    room: Annotated[int, msgspec.Meta(ge=0, le=1 << 32)] = 0
    """Bytes that may still be written."""


class MemoryKernel(Options, frozen=True, tag="memory-kernel"):
    """A server filled to `maxmemory` rewrites its file during writes, under a limit of the kernel.

    `maxmemory` is the share of the limit that a deployment has.
    """

    limit: Memory = 64 << 20
    """Bytes; the default is the least that a deployment may have."""
    churn: Part = 0.4
    """The share of the data that is written again during the rewrite, and is then in memory twice.
    From 0.75 on the kernel ends Valkey 8.1 and 9.1; docs/decisions/persistence.md#memory-limit."""


class CutConnections(Options, frozen=True, tag="cut-connections"):
    """Replies are dropped for a moment, and then all connections are cut, several times."""

    swallow: Milliseconds = 60
    """How long replies are dropped before a cut; up to 2 s longer while there was none yet."""
    cuts: Count = 3
    pause: Milliseconds = 400
    """Time between two cuts, in which clients reconnect."""


class SlowLink(Options, frozen=True, tag="slow-link"):
    """Everything arrives late, both ways."""

    delay: Milliseconds = 50
    """Each way."""
    seconds: Seconds = 3.0


class Partition(Options, frozen=True, tag="partition"):
    """All packets between the server and its clients are dropped."""

    seconds: Seconds = 3.0
    """By default longer than the workers' locks, so that running jobs stall."""


class ClientStorm(Options, frozen=True, tag="client-storm"):
    """Clients connect until the server has no file descriptors left."""

    files: Annotated[int, msgspec.Meta(ge=64, le=10_000)] = 256
    """Files that the server may open; its `maxclients` is 32 less."""
    more: Count = 50
    """Clients that must be refused before the storm ends."""
    seconds: Seconds = 1.5
    """How long the others stay connected."""


class ServerUpgrade(Options, frozen=True, tag="server-upgrade"):
    """A newer server starts on the same data, and then the old one again if it can."""

    to: str = ""
    """Its path; empty: the newest on this machine that reads the data."""


class ServerDowngrade(Options, frozen=True, tag="server-downgrade"):
    """An older server that cannot read the data is started, and must be refused."""

    to: str = ""
    """Its path; empty: the newest on this machine that does not read the data."""


class Failover(Options, frozen=True, tag="failover"):
    """SIGKILL for the master of an `up` with several servers; a replica takes over."""

    frozen: bool = False
    """Send SIGSTOP instead."""
    thaws: bool = False
    """Let a frozen master go on as soon as a replica has been promoted."""
    files: Literal["whole", "cut", "wiped"] = "whole"
    """Unless `whole`, all three servers are killed, and this is done to the master's files."""


Issue = Literal["ot-1094", "ot-1164", "ot-1403", "spotahome-205", "spotahome-297"]


class OperatorBug(Options, frozen=True, tag="operator-bug"):
    """The commands by which an operator lost data, on bare servers; then the same case on `up`."""

    issue: Issue
    """The operator, and the number of the issue."""


Fault = (
    BitFlip
    | BitFlips
    | ClientStorm
    | ClockStep
    | CutConnections
    | DiskFull
    | DiskFullRewrite
    | FailedFsync
    | Failover
    | Kill
    | MemoryFull
    | MemoryKernel
    | NodeCrash
    | NulTail
    | OperatorBug
    | Partition
    | PodDelete
    | PowerCut
    | ServerDowngrade
    | ServerUpgrade
    | SlowFsync
    | SlowLink
    | Stop
    | TornMulti
    | TornTail
    | VolumeLost
)
