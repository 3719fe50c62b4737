"""Compare sturdis.model.aof with redis-check-aof on files written by real servers."""

import random
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from sturdis.model.aof.scan import AofScanResult, TailKind, scan
from tests.support.data_folders import INCREMENT
from tests.support.running import SERVERS, run_local_server, sturdis

CHECKER = shutil.which("redis-check-aof")
SEED = 20480

pytestmark = [
    pytest.mark.tier("redis-server"),
    pytest.mark.skipif(CHECKER is None, reason="no redis-check-aof beside the redis-server"),
]


def get_valid_length(path: Path) -> int:
    """Give the offset that redis-check-aof calls good."""
    result = subprocess.run([str(CHECKER), path], capture_output=True, text=True, check=False)
    match = re.search(r"ok_up_to=(\d+)", result.stdout)
    assert match, result
    return int(match[1])


@pytest.mark.slow
@pytest.mark.parametrize("server", SERVERS)
def test_truncation_point_matches_redis_check_aof(server, tmp_path):
    data = tmp_path / "data"
    with run_local_server("--data", str(data), "--server", server) as up:
        for number in range(3):
            up.cli("eval", "for i=1,9 do redis.call('set', i, ARGV[1]) end", "0", f"v{number}")
            result = sturdis("verify", up.url)
            assert result.returncode == 0, result.stdout
    content = (data / INCREMENT).read_bytes()
    assert scan([content]) == AofScanResult(len(content), len(content), TailKind.NONE, len(content))
    assert content.count(b"\r\nMULTI\r\n") > 10
    for cut in random.Random(SEED).sample(range(1, len(content)), 50):  # noqa: S311  not secret
        path = tmp_path / "cut.aof"
        path.write_bytes(content[:cut])
        seen = scan([content[:cut]])
        if (last := content[:cut].rpartition(b"\n")[2]).startswith(b"#"):
            # to the checker and to servers an annotation without its end is whole; the next
            # write then becomes a part of it
            assert get_valid_length(path) in (cut, seen.safe_end), last
        else:
            assert seen.safe_end == get_valid_length(path), cut
