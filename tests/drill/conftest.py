"""Shared fixtures for drill tests."""

import os

import pytest


@pytest.fixture(autouse=True, scope="session")
def compiled_once(common_home: None, tmp_path_factory: pytest.TempPathFactory):
    """Keep the library that drills preload into servers for all tests, not for one's home."""
    os.environ["XDG_CACHE_HOME"] = str(tmp_path_factory.mktemp("cache"))
