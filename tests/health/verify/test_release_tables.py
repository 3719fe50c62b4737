"""Tests for how `verify` applies the version tables and recommends upgrades."""

import re

import pytest
from msgspec.structs import replace

from sturdis.model import server_bugs, servers
from sturdis.model.report import Verdict
from sturdis.model.servers import ServerVersion
from sturdis.model.spec import DEFAULT_IMAGES
from tests import matrix
from tests.support.healthy_facts import HEALTHY, INFO, get_check_finding

pytestmark = pytest.mark.pure

RELEASES = [
    ServerVersion(product, (major, minor, patch))
    for product, first in (("redis", 5), ("valkey", 7))
    for major in range(first, 11)
    for minor in range(13)
    for patch in range(26)
    if patch == 0 or ServerVersion(product, (major, minor, 0)).is_known
]


def check_version(release):
    """Return the findings on the release of a server that Sturdis starts."""
    info = {name: value for name, value in INFO.items() if name != "valkey_version"}
    info[f"{release.product}_version"] = servers.format_version(release.version)
    facts = replace(HEALTHY, info=info)
    return get_check_finding(facts, "server.version"), get_check_finding(facts, "server.defects")


def get_advised_upgrades(release):
    """Return every release that the findings tell the user to run."""
    advice = " ".join(
        result.do for result in check_version(release) if result.verdict is not Verdict.PASS
    )
    return {
        servers.parse_product_version(*named)
        for named in re.findall(r"[Ss]witch to (\w+) ([\d.]+)", advice)
    }


def test_tested_releases_are_exactly_those_of_the_matrix():
    tested = {
        (product, line) for product, lines in servers.TESTED_VERSIONS.items() for line in lines
    }
    assert tested == {(row.product, row.release) for row in matrix.ALL_ROWS}


def test_version_tables_contain_only_known_series():
    named = [(item.product, line) for item in server_bugs.VULNERABILITIES for line in item.fixed]
    named += [
        (product, version[:2])
        for product, all_ in server_bugs.RECOMMENDED_VERSIONS.items()
        for version in all_
    ]
    named += [
        (product, line) for product, lines in servers.TESTED_VERSIONS.items() for line in lines
    ]
    assert all(ServerVersion(product, (*line, 0)).is_known for product, line in named)


@pytest.mark.parametrize("release", ["redis 5.0.14", "redis 6.0.20", "redis 7.1.0", "valkey 8.2.0"])
def test_unlisted_older_version_series_is_unknown(release):
    version, defects = check_version(servers.parse_product_version(*release.split()))
    assert version.verdict == Verdict.WARN
    assert defects.verdict == Verdict.UNKNOWN


@pytest.mark.parametrize("release", ["redis 8.12.0", "redis 99.0.1", "valkey 9.2.0"])
def test_version_newer_than_the_tables_passes_and_says_so(release):
    version, defects = check_version(servers.parse_server_version(release))
    assert version.verdict == Verdict.PASS
    assert defects.verdict == Verdict.PASS
    assert version.do == defects.do == ""
    assert defects.seen.startswith(f"{release} is newer than the list of known bugs")


def test_newer_version_lists_the_data_loss_bug_that_no_known_version_fixes():
    _version, of_redis = check_version(servers.parse_server_version("redis 99.0.0"))
    _version, of_valkey = check_version(servers.parse_server_version("valkey 99.0.0"))
    assert "interrupts a transaction" in of_redis.seen
    assert "interrupts a transaction" not in of_valkey.seen


@pytest.mark.slow
def test_advises_a_single_compatible_upgrade():
    for release in RELEASES:
        upgrades = get_advised_upgrades(release)
        assert len(upgrades) <= 1, release
        assert upgrades or not server_bugs.find_vulnerabilities(release), release
        for upgrade in upgrades:
            assert servers.can_read(upgrade, release), release
            assert not get_advised_upgrades(upgrade), release


def test_every_recommended_release_that_sturdis_can_start_passes():
    for product, versions in server_bugs.RECOMMENDED_VERSIONS.items():
        for release in (ServerVersion(product, version) for version in versions):
            verdicts = {result.verdict for result in check_version(release)}
            assert verdicts == {Verdict.PASS} or release.is_too_old, release


@pytest.mark.parametrize("image", DEFAULT_IMAGES.values())
def test_default_image_passes_and_is_labelled_tested_correctly(image):
    release = servers.parse_server_image(image).release
    version, defects = check_version(release)
    assert version.verdict == Verdict.PASS
    assert defects.verdict == Verdict.PASS
    assert ("is not tested with it" in version.seen) == (not release.is_tested)


@pytest.mark.parametrize(
    ("fields", "guarded", "harm"),
    [
        ({"redis_version": "7.0.15"}, True, "known vulnerabilities"),
        ({"redis_version": "7.0.15"}, False, "known vulnerabilities and a known data-loss bug"),
        ({"valkey_version": "8.1.10"}, False, "a known data-loss bug"),
        ({"dragonfly_version": "df-v1.30.0"}, False, "a known bug that breaks QueueEvents"),
    ],
)
def test_bug_headline_matches_its_evidence(fields, guarded, harm):
    info = {name: value for name, value in INFO.items() if name != "valkey_version"}
    defects = get_check_finding(
        replace(HEALTHY, info=info | fields, guarded=guarded), "server.defects"
    )
    assert defects.verdict is Verdict.WARN
    assert defects.problem == f"this server version has {harm}"


@pytest.mark.parametrize(
    ("version", "cure", "guarded_release"),
    [
        ("6.2.24", "switch to valkey 9.1.5 ", "redis 7.2.16"),
        ("7.0.15", "switch to valkey 9.1.5 ", "redis 7.2.16"),
        ("7.4.0", "upgrade to redis 7.4.11. ", "redis 7.4.11"),
        ("8.2.11", "use the Compose file ", "redis 8.2.11"),
    ],
)
def test_upgrade_advice_prefers_compatible_version_with_torn_write_fix(
    version, cure, guarded_release
):
    info = {name: value for name, value in INFO.items() if name != "valkey_version"}
    facts = replace(HEALTHY, info=info | {"redis_version": version}, guarded=False)
    goal, first = get_check_finding(facts, "server.defects").steps
    assert "upgrade" in goal.text
    assert first.text.startswith(cure)
    assert f"`sturdis render` with {guarded_release}" in first.text
    export, restore = first.precautions
    assert export.when == "before"
    assert restore.when == "after"
    assert export.commands[0].startswith("sturdis queues export")
    assert restore.commands[0].startswith("sturdis queues restore")
