"""`verify --junit FILE`: the file, the verdict, and what becomes of it when something fails."""

import json
import os
import stat
from pathlib import Path
from xml.etree import ElementTree as ET

import pytest

from sturdis.access.local import files
from tests.support.running import error_code, run_local_server, run_unprivileged, sturdis
from tests.support.servers import start_server

pytestmark = pytest.mark.tier("embedded")

NOWHERE = "redis://127.0.0.1:1"


def read_cases(path) -> dict[str, list[str]]:
    root = ET.parse(path).getroot()  # noqa: S314  our own
    return {case.attrib["name"]: [child.tag for child in case] for case in root.iter("testcase")}


def test_writes_junit_file_in_addition_to_json(tmp_path):
    path = tmp_path / "v.xml"
    with start_server(tmp_path / "server") as server:
        result = sturdis("verify", f"redis://127.0.0.1:{server.port}", "--json", "--junit", path)
    report = json.loads(result.stdout)
    assert result.returncode == 1
    assert result.stderr == ""
    tag = {"fail": ["failure"], "unknown": ["skipped"], "n/a": ["skipped"]}
    assert read_cases(path) == {
        check["id"]: [*tag.get(check["verdict"], []), "system-out"] for check in report["checks"]
    }
    umask = os.umask(0)
    os.umask(umask)
    assert stat.S_IMODE(path.stat().st_mode) == 0o666 & ~umask
    assert sorted(entry.name for entry in tmp_path.iterdir()) == ["server", "v.xml"]


def test_older_file_is_replaced_when_nothing_could_be_checked(tmp_path):
    path = tmp_path / "v.xml"
    path.write_text("<older/>")
    link = tmp_path / "link.xml"
    link.symlink_to(path)
    result = sturdis("verify", NOWHERE, "--junit", link)
    assert result.returncode == 13
    assert error_code(result) == "target.unreachable"
    assert read_cases(path) == {"target": ["error"]}
    assert link.is_symlink()


def test_older_file_is_replaced_when_the_config_is_invalid(tmp_path):
    path = tmp_path / "v.xml"
    path.write_text("<older/>")
    config = tmp_path / "invalid.yaml"
    config.write_text("name: [")
    result = sturdis("verify", NOWHERE, "--junit", path, "--spec", config)
    assert error_code(result) == "spec.invalid"
    assert read_cases(path) == {"target": ["error"]}


def test_does_not_write_through_a_planted_symlink(tmp_path):
    precious = tmp_path / "precious"
    precious.write_text("mine")
    (tmp_path / f".v.xml.{os.getpid()}.new").symlink_to(precious)
    files.write_atomically(str(tmp_path / "v.xml"), "<report/>")
    assert precious.read_text() == "mine"
    assert (tmp_path / "v.xml").read_text() == "<report/>"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["missing/v.xml", "", ".", "x\n" + "y" * 300])
def test_unwritable_junit_file_does_not_change_verdict(tmp_path, name):
    with run_local_server("--ephemeral", "--server", "embedded"):
        result = sturdis("verify", "--junit", name, cwd=tmp_path)
        assert result.returncode == 15
        assert error_code(result) == "output.file"
        assert result.stdout.startswith("No problems found\n")
    unreached = sturdis("verify", NOWHERE, "--junit", name, cwd=tmp_path)
    assert unreached.returncode == 13
    assert error_code(unreached) == "target.unreachable"
    assert unreached.stderr.startswith("warning: cannot write the file")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_reports_unwritable_directory(tmp_path):
    tmp_path.chmod(0o500)
    result = run_unprivileged("verify", NOWHERE, "--junit", str(tmp_path / "v.xml"))
    assert result.returncode == 13
    assert "Permission denied" in result.stderr


def test_special_file_is_written_to_and_not_replaced(tmp_path):
    result = sturdis("verify", NOWHERE, "--junit", "/dev/stdout")
    assert result.stdout.startswith("<?xml")
    sturdis("verify", NOWHERE, "--junit", "/dev/null")
    assert stat.S_ISCHR(Path("/dev/null").stat().st_mode)
