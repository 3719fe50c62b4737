"""An option that has no effect causes a warning."""

import pytest

from tests.support.running import sturdis
from tests.support.watching import hook

pytestmark = pytest.mark.slow


@pytest.mark.tier("embedded")
def test_drill_warns_that_a_config_file_needs_a_cluster(tmp_path):
    (tmp_path / "sturdis.yaml").write_text("name: jobs\n")
    result = sturdis("drill", "list", "--spec", str(tmp_path / "sturdis.yaml"))
    assert result.returncode == 0
    assert "ignored without --context" in result.stderr


def test_watch_warns_about_an_empty_backup_location():
    with hook() as receiver:
        result = sturdis("watch", "--test", "--notify", receiver.url, "--archive", "")
    assert result.returncode == 0
    assert "no backup is monitored" in result.stderr
