"""A secret that was pasted in place of a Secret's name is not printed."""

import pytest

from tests.support.running import error_code, sturdis


@pytest.mark.parametrize(
    "config",
    ["archive: {keySecret: %s}", "access: {tlsSecret: %s}", "access: {passwordSecret: %s}"],
)
def test_hides_the_value(tmp_path, config):
    (tmp_path / "sturdis.yaml").write_text(config % ("AGE-SECRET-KEY-1" + "QZ" * 29))
    result = sturdis("spec", "show", cwd=tmp_path)
    assert error_code(result) == "spec.invalid"
    assert "qzqz" not in (result.stdout + result.stderr).lower()
