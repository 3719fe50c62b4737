"""The file of hooks on disk."""

import pytest

from sturdis.drill.cluster import hooks
from sturdis.errors import DrillError


def test_program_path_is_relative_to_the_hook_file(tmp_path):
    file = tmp_path / "hooks.yaml"
    file.write_text("kill: [./hand, kill]\nnode-crash: [ssh, a/b]\nnode-return: [/bin/true]\n")
    parsed = hooks.load_hooks(file)
    assert parsed.kill == (str(tmp_path / "hand"), "kill")
    assert parsed.node_crash == ("ssh", "a/b")
    assert parsed.node_return == ("/bin/true",)


def test_no_file_means_no_hooks():
    assert hooks.load_hooks(None) == hooks.NO_HOOKS


@pytest.mark.parametrize("content", [None, b"\xc3\x28"], ids=["missing", "not text"])
def test_reports_unreadable_file(content, tmp_path):
    file = tmp_path / "hooks.yaml"
    if content is not None:
        file.write_bytes(content)
    with pytest.raises(DrillError) as refusal:
        hooks.load_hooks(file)
    assert refusal.value.code == "drill.unreadable"
