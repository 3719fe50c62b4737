"""A secret that was pasted in place of a Secret's name is not printed."""

import pytest

from tests.support.running import error_code, sturdis


@pytest.mark.parametrize(
    "config",
    ["archive: {keySecret: %s}", "access: {tlsSecret: %s}", "access: {passwordSecret: %s}"],
)
def test_hides_pasted_secret_in_error(tmp_path, config):
    (tmp_path / "sturdis.yaml").write_text(config % ("AGE-SECRET-KEY-1" + "QZ" * 29))
    result = sturdis("spec", "show", cwd=tmp_path)
    assert error_code(result) == "spec.invalid"
    assert "qzqz" not in (result.stdout + result.stderr).lower()


@pytest.mark.parametrize(
    ("config", "key"),
    [
        ('archive: {store: "s3://AKIA:qzqz/qzqz@jobs/prod"}', "archive.store"),
        ('engine: {settings: {requirepass: "qzqz#"}}', "engine.settings.requirepass"),
        ("pod: {pullSecrets: [QZQZ]}", "pod.pullSecrets.0"),
        ("pod: {tolerations: [{kee: qzqz}]}", "pod.tolerations.0"),
    ],
)
@pytest.mark.parametrize("layout", ["%s", "environments: {prod: {%s}}"])
def test_reports_the_key_without_its_value(tmp_path, config, key, layout):
    (tmp_path / "sturdis.yaml").write_text(layout % config)
    result = sturdis("spec", "show", cwd=tmp_path)
    assert error_code(result) == "spec.invalid"
    assert f"{key}: " in result.stderr
    assert "qzqz" not in (result.stdout + result.stderr).lower()
