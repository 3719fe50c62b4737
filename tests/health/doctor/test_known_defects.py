import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.model import server_bugs, servers
from sturdis.model.bullmq import bullmq_versions
from sturdis.model.spec import DEFAULT_IMAGES

pytestmark = pytest.mark.pure

VERSIONS = st.tuples(st.integers(6, 11), st.integers(0, 4), st.integers(0, 20))


@pytest.mark.parametrize(
    ("product", "version", "references"),
    [
        ("redis", (7, 0, 15), {"valkey#4342"}),
        ("redis", (8, 0, 2), {"valkey#4342"}),
        ("valkey", (8, 1, 8), {"valkey#4342", "redis#13793"}),
        ("valkey", (9, 1, 1), {"valkey#4342", "redis#13793", "valkey#4739"}),
        ("valkey", (9, 1, 2), {"redis#13793", "valkey#4739"}),
        ("redis", (6, 2, 6), {"valkey#4342"}),
        ("redis", (8, 8, 0), {"valkey#4342"}),
    ],
)
def test_bug_table_matches_measured_versions(product, version, references):
    assert {
        defect.reference for defect in server_bugs.find_known_bugs(product, version)
    } == references


@pytest.mark.parametrize(
    ("product", "version", "names"),
    [
        ("redis", (8, 0, 2), {"CVE-2025-49844", "CVE-2026-23479", "redis#15522"}),
        ("redis", (8, 0, 6), {"CVE-2026-23479", "redis#15522"}),
        ("redis", (7, 4, 9), {"redis#15522"}),
        ("redis", (7, 4, 10), set()),
        ("redis", (6, 2, 6), {"CVE-2025-49844", "CVE-2026-25243", "redis#15522"}),
        ("redis", (6, 2, 22), {"redis#15522"}),
        ("redis", (6, 2, 23), set()),
        ("redis", (8, 8, 0), {"redis#15522"}),
        ("redis", (8, 8, 1), set()),
        ("redis", (8, 10, 0), set()),
        ("valkey", (7, 2, 13), {"CVE-2026-63639"}),
        ("valkey", (8, 0, 9), {"CVE-2026-63639"}),
        ("valkey", (8, 1, 8), {"CVE-2026-63639"}),
        ("valkey", (9, 1, 2), set()),
    ],
)
def test_version_has_its_unpatched_vulnerabilities(product, version, names):
    release = servers.ServerVersion(product, version)
    assert {item.name for item in server_bugs.find_vulnerabilities(release)} == names


@pytest.mark.parametrize("image", DEFAULT_IMAGES.values())
def test_no_default_image_has_a_known_vulnerability(image):
    server = servers.parse_server_image(image)
    assert server is not None
    assert not server_bugs.find_vulnerabilities(server)
    judged = {line for item in server_bugs.VULNERABILITIES for line in item.fixed}
    assert server.version[:2] in judged, "its line is in the table"


@given(product=st.sampled_from(["redis", "valkey"]), version=VERSIONS)
def test_bug_applies_from_first_version_until_fixed(product, version):
    defects = server_bugs.find_known_bugs(product, version)
    for defect in server_bugs.KNOWN_BUGS:
        before = version < defect.first or defect.product != product
        after = defect.fixed is not None and version >= defect.fixed
        assert (defect in defects) == (not before and not after)


@pytest.mark.parametrize(
    ("release", "reference"),
    [
        ("6.3.2", "bullmq#4585"),
        ("6.0.6", "bullmq#4479"),
        ("5.81.4", "bullmq#4479"),
        ("5.66.3", "bullmq#4378"),
        ("6.3.3", None),
        ("5.81.5", None),
        ("4.18.3", None),
        ("", None),
        ("6.3.2-beta", None),
        ("9" * 9000, None),
    ],
)
def test_recognizes_bullmq_versions_that_stall_workers(release, reference):
    defects = bullmq_versions.find_worker_hang_bugs(release)
    assert [defect.reference for defect in defects] == ([reference] if reference else [])
    assert not any(bullmq_versions.find_worker_hang_bugs(defect.better) for defect in defects)
    if reference == "bullmq#4378":
        assert bullmq_versions.find_worker_hang_bugs(release, by_sentinels=False) == ()


def test_every_known_bug_has_advice_and_source():
    for defect in server_bugs.KNOWN_BUGS:
        assert defect.what
        assert defect.do
        assert "#" in defect.reference
