"""The catalog of findings agrees with the rules, with `watch` and with the manual."""

import ast
import re
from pathlib import Path

import pytest

from sturdis.errors import CODES
from sturdis.health.doctor.catalog import (
    CATALOG,
    REPORTED_BY_DOCTOR,
    FindingTrait,
    get_ids_with_trait,
)
from sturdis.health.doctor.logs import kinds
from sturdis.health.verify.checks import CHECKS
from sturdis.health.watch.alerting.ids import get_known_ids
from sturdis.model.bullmq.problems import FINDING_IDS

pytestmark = pytest.mark.pure

ROOT = Path(__file__).parents[3]
SOURCE = ROOT / "src/sturdis"
FAMILIES = {name.partition(".")[0] for name in CATALOG}


def parse_modules():
    for folder in ("health/doctor", "health/watch", "cli/doctor", "protect"):
        for path in (SOURCE / folder).rglob("*.py"):
            if path.name != "catalog.py":
                yield ast.parse(path.read_text())


def extract_strings(node):
    constants = (child for child in ast.walk(node) if isinstance(child, ast.Constant))
    return {constant.value for constant in constants if isinstance(constant.value, str)}


def find_used_ids(module):
    """Return the strings that look like an id, name a diagnosis, or are compared with an id."""
    used = set()
    for text in extract_strings(module):
        if re.fullmatch(r"[a-z]+\.[a-z_]+", text) and text.partition(".")[0] in FAMILIES:
            used.add(text)
    for node in ast.walk(module):
        if isinstance(node, ast.Compare) and getattr(node.left, "attr", "") == "id":
            for operand in node.comparators:
                if isinstance(operand, ast.Constant | ast.Tuple | ast.Set):
                    is_log_kind = ast.unparse(node.left).endswith("kind.id")
                    used |= extract_strings(operand) - set(
                        kinds.load_kinds() if is_log_kind else ()
                    )
        if is_diagnosis(node):
            keywords = [keyword.value for keyword in node.keywords if keyword.arg == "id"]
            ids = [*node.args[:1], *keywords]
            used |= {value.value for value in ids if isinstance(value, ast.Constant)}
    return used


def is_diagnosis(node):
    return isinstance(node, ast.Call) and ast.unparse(node.func) in (
        "Diagnosis",
        "Diagnosis.create",
    )


@pytest.mark.slow
def test_no_id_in_the_source_is_misspelled():
    used = set().union(*map(find_used_ids, parse_modules()))
    unknown = used - get_known_ids() - CODES.keys() - {"test"}  # the message of `watch --test`
    assert not {name for name in unknown if not name.startswith("logs.")}


def test_misspelled_id_is_detected():
    source = 'Diagnosis("wokers.none"); finding.id == "job.failing"; TABLE = {"jobs.stalld": 1}'
    assert find_used_ids(ast.parse(source)) == {"wokers.none", "job.failing", "jobs.stalld"}
    assert find_used_ids(ast.parse('Diagnosis(id="wokers.none")')) == {"wokers.none"}


def test_every_check_that_can_fail_is_declared():
    failing = {check.id for check in CHECKS if check.fail is not None}
    assert failing | set(FINDING_IDS.values()) <= REPORTED_BY_DOCTOR.keys()


@pytest.mark.slow
def test_every_declared_finding_is_reported_somewhere():
    in_source = set().union(*map(extract_strings, parse_modules()))
    assert not CATALOG.keys() - in_source - {check.id for check in CHECKS}


def test_manual_lists_each_finding_of_doctor_once():
    tables = (
        (ROOT / "docs/findings.md")
        .read_text()
        .partition("## What it finds")[2]
        .partition("## JSON")[0]
    )
    first_cells = " ".join(re.findall(r"(?m)^\| (`[^|]+)\|", tables))
    assert sorted(re.findall(r"`([a-z][a-z_.]+)`", first_cells)) == sorted(REPORTED_BY_DOCTOR)


def test_every_trait_is_used():
    assert all(get_ids_with_trait(trait) for trait in FindingTrait)
