from contextlib import ExitStack

import pytest

from tests.data.history.sites import ENVS


@pytest.fixture
def mode():
    return "stream"


@pytest.fixture
def env(mode, tmp_path):
    with ExitStack() as stack:
        yield ENVS[mode](tmp_path, stack)
