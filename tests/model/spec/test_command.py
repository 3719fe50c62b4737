import json
import os
import sys
from pathlib import Path

import jsonschema_rs
import pytest

from sturdis.model.spec import load
from tests.support.running import error_code, sturdis

SPEC = """memory:
  limit: 512Mi
environments:
  prod:
    memory:
      limit: 256Mi
"""


@pytest.fixture
def spec(tmp_path: Path) -> Path:
    path = tmp_path / "x.yaml"
    path.write_text(SPEC)
    return path


def test_shows_environment_with_the_origin_of_each_value(spec):
    output = sturdis("spec", "show", "--spec", str(spec), "--env", "prod").stdout
    assert '  limit: "256Mi"  # from environments.prod, line 6\n' in output
    copy_path = spec.with_name("again.yaml")
    copy_path.write_text(output)
    as_json = sturdis("spec", "show", "--spec", str(spec), "--env", "prod", "--json").stdout
    assert sturdis("spec", "show", "--spec", str(copy_path), "--json").stdout == as_json
    assert json.loads(as_json)["memory"]["limit"] == "256Mi"


@pytest.mark.slow
def test_json_output_is_valid_config(spec):
    as_json = sturdis("spec", "show", "--spec", str(spec), "--json").stdout
    copy_path = spec.with_name("again.yaml")
    copy_path.write_text(as_json)
    assert sturdis("spec", "show", "--spec", str(copy_path), "--json").stdout == as_json
    schema = json.loads(sturdis("spec", "schema").stdout)
    assert jsonschema_rs.validator_for(schema).is_valid(json.loads(as_json))
    assert json.loads(sturdis("spec", "schema", "--json").stdout) == schema


@pytest.mark.slow
@pytest.mark.parametrize("verb", [("spec", "show"), ("up", "--ephemeral"), ("verify",)])
def test_rejects_unknown_environment_before_running(verb, spec):
    result = sturdis(*verb, "--spec", str(spec), "--env", "prdo")
    assert result.returncode == 2
    assert error_code(result) == "usage"
    assert "if you meant prod, pass --env prod" in result.stderr
    default_result = sturdis(*verb, "--env", "pord", cwd=spec.parent)
    assert "if you meant prod, pass --env prod" in default_result.stderr


@pytest.mark.slow
@pytest.mark.tier("embedded")
def test_up_runs_an_environment(spec):
    chosen = ("--spec", str(spec), "--env", "prod", "--server", "embedded")
    run = (sys.executable, "-m", "sturdis", "cli", "config", "get", "maxmemory")
    result = sturdis("up", "--ephemeral", *chosen, "--", *run)
    assert result.returncode == 0, result.stderr
    assert result.stdout.split() == ["maxmemory", str((256 << 20) * 60 // 100)]


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (b"name: a\nmemory: \xff\n", "line 2: invalid UTF-8: invalid start byte at byte 16"),
        ("name: a".encode("utf-16"), "it contains NUL bytes, as UTF-16 and binary files do."),
        (b"# x\n" * (10 << 18), "it is larger than 64 KiB."),
    ],
)
def test_reports_unreadable_file(content, expected, tmp_path):
    path = tmp_path / "x.yaml"
    path.write_bytes(content)
    result = sturdis("spec", "show", "--spec", str(path))
    assert result.returncode == 2
    assert error_code(result) == "spec.unreadable"
    assert f"  Reason: {expected}\n" in result.stderr


def test_ignores_byte_order_mark(tmp_path):
    path = tmp_path / "x.yaml"
    path.write_bytes(b"\xef\xbb\xbfname: mine\r\nmemory: {limit: 256Mi}\r\n")
    values = json.loads(sturdis("spec", "show", "--spec", str(path), "--json").stdout)
    assert values["name"] == "mine"
    assert values["memory"]["limit"] == "256Mi"


def show_spec(**environ: str):
    return sturdis("spec", "show", "--json", env={**os.environ, **environ})


def test_variable_selects_the_spec(tmp_path):
    (tmp_path / "named.yaml").write_text("name: named\n")
    Path("sturdis.yaml").write_text("name: here\n")
    named = str(tmp_path / "named.yaml")
    assert json.loads(show_spec(STURDIS_SPEC=named).stdout)["name"] == "named"
    assert json.loads(show_spec(STURDIS_SPEC="").stdout)["name"] == "here"
    both = sturdis("spec", "show", "--json", "--spec", "sturdis.yaml",
                   env={**os.environ, "STURDIS_SPEC": named})  # fmt: skip
    assert json.loads(both.stdout)["name"] == "here"


def test_reports_missing_spec_named_by_the_variable():
    result = show_spec(STURDIS_SPEC="/missing/sturdis.yaml")
    assert json.loads(result.stdout)["error"]["code"] == "spec.unreadable"


def test_default_spec_may_end_in_yml():
    Path("sturdis.yml").write_text("storage: {class: fast}\n")
    assert json.loads(show_spec().stdout)["storage"]["class"] == "fast"
    assert load.load_spec().storage.storage_class == "fast"
    assert (
        "sturdis.yml does not define the environment"
        in sturdis("spec", "show", "--env", "x").stderr
    )


def test_conflicting_default_specs_require_a_choice():
    Path("sturdis.yaml").write_text("name: long\n")
    Path("sturdis.yml").write_text("name: short\n")
    result = sturdis("spec", "show")
    assert result.returncode == 2
    assert error_code(result) == "spec.invalid"
    assert "both sturdis.yaml and sturdis.yml" in result.stderr
    assert json.loads(show_spec(STURDIS_SPEC="sturdis.yml").stdout)["name"] == "short"


def test_equal_default_specs_warn_unless_linked():
    for name in ("sturdis.yaml", "sturdis.yml"):
        Path(name).write_text("name: same\n")
    assert load.load_spec().name == "same"
    assert "and an identical sturdis.yml" in sturdis("spec", "show").stderr
    Path("sturdis.yaml").unlink()
    Path("sturdis.yaml").symlink_to("sturdis.yml")
    assert load.load_spec().name == "same"
    assert load.get_duplicate_file_warning() == ""
