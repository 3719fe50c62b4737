from xml.etree import ElementTree as ET

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sturdis.cli.shared import junit
from sturdis.errors import TargetError
from sturdis.model.explanation import Explanation
from sturdis.model.report import Finding, Report, Verdict

pytestmark = pytest.mark.pure

TEXT = st.text()
FINDINGS = st.lists(
    st.builds(
        Finding,
        check=TEXT,
        promise=TEXT,
        verdict=st.sampled_from(Verdict),
        explanation=st.builds(Explanation.from_text, TEXT, TEXT, TEXT),
    ),
    min_size=1,
)

SUITE = {"name", "tests", "failures", "errors", "skipped"}
CASE_CHILDREN = ("skipped", "error", "failure", "system-out")
"""In the order of the schema."""


def parse_suite(text: str) -> ET.Element:
    """Read a file as CI does, held against what the schema allows of it."""
    root = ET.fromstring(text.encode())  # noqa: S314  our own
    assert root.tag == "testsuites"
    assert len(root) == 1
    suite = root[0]
    assert suite.tag == "testsuite"
    assert set(suite.attrib) == SUITE
    tags = [child.tag for child in suite]
    assert tags == sorted(tags), "properties before testcases"
    cases = suite.findall("testcase")
    for case in cases:
        assert set(case.attrib) == {"classname", "name"}
        places = [CASE_CHILDREN.index(child.tag) for child in case]
        assert places == sorted(set(places))
    counted = {
        "tests": len(cases),
        "failures": len(suite.findall("testcase/failure")),
        "errors": len(suite.findall("testcase/error")),
        "skipped": len(suite.findall("testcase/skipped")),
    }
    assert {name: int(suite.attrib[name]) for name in counted} == counted
    return suite


@pytest.mark.slow
@given(FINDINGS)
def test_junit_report_is_valid_and_has_one_case_per_check(findings):
    suite = parse_suite(junit.render_report(Report("redis://h:1", findings)))
    expected_tags = {
        Verdict.FAIL: ["failure"],
        Verdict.UNKNOWN: ["skipped"],
        Verdict.NOT_APPLICABLE: ["skipped"],
    }
    for finding, case in zip(findings, suite.findall("testcase"), strict=True):
        tags = [child.tag for child in case]
        assert tags == [*expected_tags.get(finding.verdict, []), "system-out"]


def finding(verdict: Verdict) -> Finding:
    result = Finding(check="memory.policy", promise="nothing is evicted", verdict=verdict)
    return result.revise(summary="seen & <that>", impact="jobs", steps="set it")


def test_junit_case_contains_check_verdict():
    suite = parse_suite(
        junit.render_report(Report("unix:///r?db=1", [finding(verdict) for verdict in Verdict]))
    )
    cases = {case.findtext("system-out", "").partition(":")[0]: case for case in suite[1:]}
    assert set(cases) == {"pass", "warn", "unknown", "fail", "n/a"}
    (skipped,) = cases["unknown"].iter("skipped")
    (failure,) = cases["fail"].iter("failure")
    assert skipped.attrib == {"message": "seen & <that>"}
    assert failure.attrib == {"type": "fail", "message": "seen & <that>"}
    assert "Fix: set it" in (cases["fail"].findtext("failure") or "")
    assert "Fix: set it" in cases["warn"].findtext("system-out", "")
    properties = {prop.attrib["name"]: prop.attrib["value"] for prop in suite.iter("property")}
    assert properties == {"target": "unix:///r?db=1", "verdict": "fail"}


def test_replaces_characters_invalid_in_xml():
    seen = Finding(check="ping", promise="p", verdict=Verdict.FAIL).revise(
        summary="a\x00b\x1b[31m\ud800\uffff\tc\nd", impact="w", steps="d"
    )
    suite = parse_suite(junit.render_report(Report("redis://h", [seen])))
    failure = suite.find("testcase/failure")
    assert failure is not None
    assert failure.attrib["message"] == "a\ufffdb\ufffd[31m\ufffd\ufffd\tc\nd"


@pytest.mark.slow
@given(TEXT, TEXT, TEXT)
def test_error_becomes_separate_test_case(what, why, do):
    suite = parse_suite(junit.render_error(TargetError("target.silent", what, why=why, do=do)))
    error = suite.find("testcase/error")
    assert error is not None
    assert error.attrib["type"] == "target.silent"
