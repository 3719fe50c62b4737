"""A case that is named is shown by itself, with the folder in each of its forms."""

import os
import subprocess
import sys

import pytest

from tests import matrix, tiers

ROW = matrix.ROWS[0]


@pytest.mark.slow
@pytest.mark.tier(ROW.tier)
def test_damage_case_reports_jobs_kept_by_each_tool(tmp_path):
    command = [sys.executable, "-m", "tests.data.repair.case", "20:garbage:1", "--server", str(ROW)]
    result = subprocess.run(
        command,
        cwd=tiers.ROOT,
        env={**os.environ, "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    fields = dict(line.split(maxsplit=1) for line in result.stdout.splitlines())
    assert int(fields["repair"].split()[1]) > int(fields["--fix"].split()[1])
    (folder,) = tmp_path.glob("repair-case-*")
    names = {path.name for path in folder.iterdir()}
    assert {"whole", "damaged", "fixed", "repaired"} <= names
