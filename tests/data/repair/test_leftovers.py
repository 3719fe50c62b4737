"""Increments that are older than the base, in a folder without a manifest."""

from typing import Any

import pytest

from sturdis.data.repair import filesets
from sturdis.data.repair.filesets import StoredFile

pytestmark = pytest.mark.pure

BASE = "appendonly.aof.2.base.rdb"
NAMES = [f"appendonly.aof.{n}.incr.aof" for n in (2, 3, 4)]
BEGAN = 1_795_631_983


def select_increments(
    *written: dict[str, Any], base: str = BASE
) -> tuple[list[str], tuple[str, ...]]:
    """Return which increments are loaded, and what is not decided."""
    files = [StoredFile(base.encode(), first=BEGAN, last=BEGAN)]
    for name, known in zip(NAMES, written, strict=False):
        files.append(StoredFile(name.encode(), **known))
    best = filesets.find_file_sets(None, files)[0]
    return [file.name.decode() for file in best.increments], best.undecided


OLD: dict[str, Any] = {"first": BEGAN - 99, "last": BEGAN}
NEW: dict[str, Any] = {"first": BEGAN, "last": BEGAN + 99}
UNKNOWN: dict[str, Any] = {}


def test_omits_increments_older_than_the_base():
    assert select_increments(OLD, OLD, NEW) == (NAMES[2:], ())
    assert select_increments(OLD, NEW, NEW) == (NAMES[1:], ())
    assert select_increments({"modified": BEGAN - 9}, NEW) == (NAMES[1:2], ())


def test_omits_increments_older_than_an_omitted_one():
    assert select_increments(UNKNOWN, OLD, UNKNOWN) == (NAMES[2:], ())


@pytest.mark.parametrize("one", [UNKNOWN, {"first": BEGAN, "last": BEGAN + 1}])
def test_uncertain_increment_is_kept_and_reported(one):
    kept, undecided = select_increments(one, NEW, UNKNOWN)
    assert kept == NAMES
    assert undecided == (
        f"{NAMES[0]} is kept, although the base file may already contain its writes",
    )


def test_keeps_increments_after_one_newer_than_the_base():
    assert select_increments(NEW, UNKNOWN, UNKNOWN) == (NAMES, ())


def test_always_keeps_newest_increment_and_increments_of_first_base():
    assert select_increments(OLD) == (NAMES[:1], ())
    assert select_increments(UNKNOWN, UNKNOWN, base="appendonly.aof.1.base.rdb") == (NAMES[:2], ())
