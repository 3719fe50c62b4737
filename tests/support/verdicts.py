"""Helpers that summarize the results of `verify`."""

import json
from pathlib import Path
from typing import Any

from sturdis.health.verify import checks
from sturdis.health.verify.redis_target import RedisTarget
from sturdis.model.address import Address
from sturdis.model.spec import Spec
from tests import tiers
from tests.support.running import sturdis
from tests.support.servers import LOOPBACK

HOST_CHECKS = {
    "memory.hugepages",
    "memory.overcommit",
    "memory.room",
    "persistence.disk",
    "persistence.folder",
    "persistence.lasting",
    "persistence.loaded",
}
"""Checks that inspect the server's host through /proc."""


def _unavailable_checks() -> set[str]:
    if tiers.missing("proc"):
        return HOST_CHECKS
    return set() if Path("/sys/kernel").exists() else {"memory.hugepages"}


UNAVAILABLE_CHECKS = _unavailable_checks()
"""Checks that are n/a on this machine, as on macOS or in a chroot without /sys."""


def without_unavailable(expected: dict[str, str]) -> dict[str, str]:
    """Return the expected verdicts of the checks that can run on this machine."""
    return {
        check: verdict for check, verdict in expected.items() if check not in UNAVAILABLE_CHECKS
    }


def get_verdicts(*arguments: str, **options: Any) -> tuple[int, dict[str, str]]:
    result = sturdis("verify", "--json", *arguments, **options)
    assert result.stderr == ""
    report = json.loads(result.stdout)
    return result.returncode, {finding["id"]: finding["verdict"] for finding in report["checks"]}


def get_non_passing(*arguments: str, **options: Any) -> tuple[int, dict[str, str]]:
    status, by_check = get_verdicts(*arguments, **options)
    return status, {
        check: verdict
        for check, verdict in by_check.items()
        if verdict != "pass" and check not in UNAVAILABLE_CHECKS
    }


IGNORED_CHECKS = {"metrics", "settings.lasting"}
"""Not passed by any server without metrics whose settings a test has changed."""


def find_problems(port: int, *, spec: Spec, user: str | None = None) -> dict[str, str]:
    """Verify a standalone server without metrics, and return the checks that did not pass."""
    address = Address(LOOPBACK, port, username=user, password="any" if user else None)
    target = RedisTarget(address)
    report = checks.check(spec, target.observe())
    return {
        finding.check: finding.verdict.value
        for finding in report.findings
        if finding.verdict.value != "pass"
        and finding.check not in IGNORED_CHECKS | UNAVAILABLE_CHECKS
    }
