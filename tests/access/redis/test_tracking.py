"""Key tracking covers every queue, and cannot fill the server."""

import signal
import subprocess
from itertools import permutations, product

import pytest
from hypothesis import given, seed
from hypothesis import strategies as st

from sturdis.access.redis.tracking import MAX_PREFIXES, find_memory_obstacle, merge_prefixes
from tests.support.export_sites import seed_jobs
from tests.support.faults import url_of
from tests.support.running import STURDIS
from tests.support.servers import leave_free, start_server

PREFIXES = st.text("ab:é", max_size=5).map(str.encode)


@pytest.mark.pure
@seed(0)
@given(st.lists(PREFIXES), PREFIXES, st.integers(0, 2 * MAX_PREFIXES))
def test_merged_prefixes_cover_all_others_without_overlap(prefixes, stem, tenants):
    prefixes += [b"%b%d:" % (stem, tenant) for tenant in range(tenants)]
    merged = merge_prefixes(prefixes)
    assert len(merged) <= MAX_PREFIXES
    assert all(prefix.startswith((*merged,)) for prefix in prefixes)
    assert not any(one.startswith(other) for one, other in permutations(merged, 2))
    assert merge_prefixes(prefixes[::-1]) == merge_prefixes(merged) == merged
    if len({*prefixes}) <= MAX_PREFIXES:  # no other keys are tracked
        assert {*merged} <= {*prefixes}


@pytest.mark.slow
@pytest.mark.tier("embedded")
@pytest.mark.parametrize("policy", ["allkeys-lru", "noeviction"])
@pytest.mark.parametrize(("free_mib", "connections"), [(8, 0), (46, 0), (50, 1)])
@pytest.mark.each_value
def test_frozen_backup_process_does_not_fill_the_server(tmp_path, policy, free_mib, connections):
    with start_server(tmp_path / "live", "--maxmemory-policy", policy) as server:
        seed_jobs(server, "mails", 20)
        leave_free(server, free_mib << 20)
        options = ("--exports", "--no-snapshots", "--json")
        command = [*STURDIS, "archive", "run", url_of(server), tmp_path / "store", *options]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            try:
                assert any("archive-exported" in line for line in process.stdout)
                process.send_signal(signal.SIGSTOP)
                assert server.info("clients")["tracking_clients"] == str(connections)
                for batch in range(80):  # each has 1 MiB of key names
                    keys = [f"bull:mails:{batch}-{n}".ljust(4096, "x") for n in range(256)]
                    writes = [write for key in keys for write in (("SET", key, 1), ("DEL", key))]
                    assert {*server.call_all(writes)} == {b"OK", 1}
            finally:
                process.kill()
        assert server.info("stats")["evicted_keys"] == "0"
        assert server.call("LLEN", "bull:mails:wait") == 20


@pytest.mark.pure
@pytest.mark.parametrize(("is_on", "has_bull"), [*product([False, True], repeat=2)])
def test_tracks_only_if_every_subscriber_can_reach_its_buffer_limit(is_on, has_bull):
    def is_allowed(free_mib):
        info = {"used_memory": str(1 << 20), "maxmemory": str((1 + free_mib) << 20)}
        return not find_memory_obstacle(info, is_on=is_on, has_bull=has_bull)

    buffers_mib = 32 * (1 + has_bull)
    assert buffers_mib < min(filter(is_allowed, range(200))) <= buffers_mib + 16
