"""Fault injectors for a local server started by the drill."""

from collections.abc import Mapping

from sturdis.drill import fault_options as options
from sturdis.drill.fault_options import Options
from sturdis.drill.faults import (
    clock,
    disk,
    failover,
    files,
    memory,
    network,
    operators,
    process,
    version,
)
from sturdis.drill.faults.rig_fault import LocalServerFault

FAULTS: Mapping[type[Options], type[LocalServerFault]] = {
    options.KillOptions: process.KillFault,
    options.FreezeOptions: process.StopFault,
    options.PowerCutOptions: disk.PowerCutFault,
    options.SlowFsync: disk.SlowFsyncFault,
    options.FailedFsync: disk.FailedFsyncFault,
    options.DiskFull: disk.DiskFullFault,
    options.DiskFullRewrite: disk.DiskFullRewriteFault,
    options.ClockStep: clock.ClockStepFault,
    options.TornTail: files.TornTailFault,
    options.NulTail: files.NulTailFault,
    options.BitFlip: files.BitFlipFault,
    options.BitFlips: files.BitFlipsFault,
    options.TornMulti: files.TornMultiFault,
    options.VolumeLost: files.VolumeLostFault,
    options.MemoryFull: memory.MemoryFullFault,
    options.KernelOomOptions: memory.KernelOomFault,
    options.CutConnections: network.CutConnectionsFault,
    options.SlowLink: network.SlowLinkFault,
    options.Partition: network.PartitionFault,
    options.ClientStorm: network.ClientStormFault,
    options.FailoverOptions: failover.FailoverFault,
    options.OperatorBug: operators.OperatorBugFault,
    options.ServerUpgrade: version.ServerUpgradeFault,
    options.ServerDowngrade: version.ServerDowngradeFault,
}
"""Maps each options class to its fault class. See also `drill/cluster/faults.py`."""
