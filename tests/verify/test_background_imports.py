"""Modules are imported while a block runs, and the interpreter is left as it was."""

import sys

import pytest

from sturdis.verify.background_imports import importing

pytestmark = pytest.mark.pure


@pytest.fixture
def module(tmp_path):
    """Return the name of a module that records which thread imported it."""
    name = "imported_in_the_background"
    (tmp_path / f"{name}.py").write_text("import threading\nTHREAD = threading.current_thread()")
    sys.path.append(str(tmp_path))
    yield name
    sys.path.remove(str(tmp_path))
    sys.modules.pop(name, None)


def test_missing_module_does_not_stop_the_others(module):
    with importing(["no_such_module", module]):
        pass

    assert sys.modules[module].THREAD.name == "imports"


def test_error_in_the_block_restores_the_switch_interval(module):
    before = sys.getswitchinterval()

    with pytest.raises(KeyError), importing([module]):
        raise KeyError

    assert sys.getswitchinterval() == pytest.approx(before, abs=2e-6)
    assert not sys.modules[module].THREAD.is_alive()
