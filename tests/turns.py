"""Runs each version-independent test case on only one of its servers.

docs/decisions/tests.md#turns.
"""

import re
import zlib
from collections import defaultdict
from collections.abc import Mapping

from tests import matrix

SERVER = re.compile(f"({'|'.join(map(str, matrix.ROWS))})(?:-busybox|-dash)?")
"""A server or its image, in the name of a test."""


def find_redundant_tests(can_run: Mapping[str, bool]) -> set[str]:
    """Return the tests whose case runs on another server, given which tests this machine can run.

    The server differs from case to case. The extra releases of the matrix take no turns: they run
    only where the release matters.
    """
    cases = defaultdict(list)
    for name in filter(SERVER.search, can_run):
        cases[SERVER.sub("", name)].append(name)
    others = set()
    for case, names in cases.items():
        candidates = [name for name in names if can_run[name]] or names
        others |= set(names) - {candidates[zlib.crc32(case.encode()) % len(candidates)]}
    return others
