"""Out-of-memory faults at the kernel level. See test_ci_set.py for `maxmemory`."""

import pytest

from sturdis.drill.fault_options import KernelOomOptions
from tests.drill.rigs import faulty, figure

pytestmark = pytest.mark.tier("embedded")


@pytest.mark.slow
@pytest.mark.tier("memory-limit")
@pytest.mark.parametrize("maxmemory", [None, "0"], ids=["ours", "none"])
def test_maxmemory_prevents_the_oom_kill(maxmemory, tmp_path):
    settings = {} if maxmemory is None else {"maxmemory": maxmemory}
    with faulty(tmp_path, KernelOomOptions(), "embedded", settings=settings) as fault:
        fault.inject(1)
        fault.undo(1, 20)
        assert fault.rig.call("PING") == b"PONG"
        assert bool(figure(fault, "kernel_kills")) is (maxmemory == "0")
        assert bool(figure(fault, "failed_rewrites")) is (maxmemory == "0")
        assert figure(fault, "peak_of_limit") <= 1
