"""Render reports as JUnit XML for CI systems."""

import re
from collections import Counter
from xml.etree import ElementTree as ET

from sturdis.errors import SturdisError
from sturdis.model.report import Finding, Report, Verdict
from sturdis.text import units

SUITE_NAME = "sturdis verify"
TEST_CLASS_NAME = "sturdis.verify"

SKIPPED_VERDICTS = (Verdict.UNKNOWN, Verdict.NOT_APPLICABLE)

_INVALID_XML_PATTERN = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""Matches characters that XML 1.0 forbids even when escaped (section 2.2, Char)."""


def render_report(report: Report) -> str:
    """Return a report as XML."""
    counts = Counter(finding.verdict for finding in report.findings if not finding.accepted)
    skipped = sum(
        finding.accepted or finding.verdict in SKIPPED_VERDICTS for finding in report.findings
    )
    suite = _build_suite(len(report.findings), counts[Verdict.FAIL], 0, skipped)
    properties = _add_child(suite, "properties")
    _add_child(properties, "property", name="target", value=report.target)
    _add_child(properties, "property", name="verdict", value=report.verdict.value)
    for finding in report.findings:
        _add_test_case(suite, finding)
    return _serialize_suite(suite)


def render_error(error: SturdisError) -> str:
    """Return an error as XML, to replace the report of an earlier run."""
    suite = _build_suite(1, 0, 1, 0)
    case = _add_child(suite, "testcase", classname=TEST_CLASS_NAME, name="target")
    element = _add_child(case, "error", type=error.code, message=error.what)
    element.text = _sanitize_xml_text(f"Reason: {error.why}\nFix: {error.do}")
    return _serialize_suite(suite)


def _build_suite(tests: int, failures: int, errors: int, skipped: int) -> ET.Element:
    counts = {"tests": tests, "failures": failures, "errors": errors, "skipped": skipped}
    return ET.Element(
        "testsuite", {"name": SUITE_NAME} | {name: str(n) for name, n in counts.items()}
    )


def _add_test_case(suite: ET.Element, finding: Finding) -> None:
    case = _add_child(suite, "testcase", classname=TEST_CLASS_NAME, name=finding.check)
    text = f"{finding.promise}\nObserved: {finding.seen}"
    if finding.verdict is not Verdict.PASS:
        text += f"\n{finding.why}\nFix: {finding.do}"
    if finding.accepted:
        _add_child(case, "skipped", message=f"ignored: {finding.seen}")
    elif finding.verdict is Verdict.FAIL:
        failure = _add_child(case, "failure", type="fail", message=finding.seen)
        failure.text = _sanitize_xml_text(text)
    elif finding.verdict in SKIPPED_VERDICTS:
        _add_child(case, "skipped", message=finding.seen)
    _add_child(case, "system-out").text = _sanitize_xml_text(f"{finding.verdict.value}: {text}")


def _add_child(parent: ET.Element, tag: str, **attributes: str) -> ET.Element:
    valid = {name: _sanitize_xml_text(value) for name, value in attributes.items()}
    return ET.SubElement(parent, tag, valid)


def _sanitize_xml_text(text: str) -> str:
    return units.escape_controls(_INVALID_XML_PATTERN.sub("\ufffd", text))


def _serialize_suite(suite: ET.Element) -> str:
    root = ET.Element("testsuites")
    root.append(suite)
    ET.indent(root)
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{ET.tostring(root, encoding="unicode")}\n'
