"""`sturdis.api` has exactly the documented names, and type checkers understand them."""

import os
import re
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from sturdis import api
from tests.documents import ROOT


def run_python(*arguments, **options):
    command = [sys.executable, "-W", "error", *arguments]
    return subprocess.run(command, capture_output=True, check=False, **options)


def test_api_has_exactly_the_documented_names():
    page = (ROOT / "docs/library.md").read_text()
    names = re.findall(r"`sturdis\.api\.(\w+)`", page)
    for imported in re.findall(r"(?m)^from sturdis\.api import (.+)", page):
        names += imported.split(", ")
    assert sorted(set(names)) == dir(api)
    assert not hasattr(api, "fly")


@pytest.mark.slow
def test_api_is_typed_in_the_wheel(tmp_path):
    build = "import sys, build_backend; build_backend.build_wheel(sys.argv[1])"
    run_python("-B", "-c", build, tmp_path, cwd=ROOT, env=os.environ | {"PYTHONPATH": "scripts"})
    venv.create(tmp_path / "venv", symlinks=True)
    (site_packages,) = tmp_path.glob("venv/lib/*/site-packages")
    with zipfile.ZipFile(*tmp_path.glob("*.whl")) as wheel:
        wheel.extractall(site_packages)
        (record,) = site_packages.glob("*.dist-info/RECORD")
        assert {*re.findall(r"(?m)^[^,]+(?=,)", record.read_text())} == {*wheel.namelist()}
    (site_packages / "msgspec").symlink_to(Path(sysconfig.get_path("purelib"), "msgspec"))

    lines = ["from sturdis import __version__, api", "api.fly"]
    lines += [f"reveal_type(api.{name})" for name in dir(api)]
    (tmp_path / "program.py").write_text("\n".join(lines))
    mypy = ("-W", "ignore", "-m", "mypy", "--strict", "--python-executable", "venv/bin/python")
    printed = run_python(*mypy, "program.py", cwd=tmp_path, text=True).stdout

    assert re.findall(r"error: (.*?)  \[", printed) == ['Module has no attribute "fly"']
    types = re.findall(r'Revealed type is "(.*)"', printed)
    assert len(types) == len(dir(api))
    assert "Any" not in types
