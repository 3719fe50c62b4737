"""Tests for the library examples and screenshots in the manual."""

import html
import re
import runpy
import shlex

import pytest

from tests import documents
from tests.documents import ROOT, Example

PICTURE = runpy.run_path(str(ROOT / "scripts/picture.py"))


def test_library_examples_print_what_their_comments_say(tmp_path):
    page = (ROOT / "docs/library.md").read_text()
    program = "".join(re.findall(r"(?ms)^```python\n(.*?)^```", page))
    expected = re.findall(r"(?m)^ *print\(.*\)  # (.*)$", program)
    assert len(expected) == program.count("print(") > 0
    (tmp_path / "program.py").write_text(program)
    (up,) = re.findall(r"under `(sturdis up .*?) -- python program.py`", page)
    # WAIT returns once the archiver has its first snapshot.
    script = shlex.quote("sturdis cli wait 1 0 >&2 && python program.py > printed")
    with documents.work_folder(tmp_path) as environ:
        example = Example(f"{up} -- sh -c {script}", "", frozenset())
        messages = documents.run(example, tmp_path, environ)
    printed = (tmp_path / "printed").read_text()
    assert documents.matches(printed, "\n".join(expected)), printed + messages


def extract_text(svg: str) -> str:
    return html.unescape("".join(re.findall(r"(?s)<text [^>]*clip-path[^>]*>(.*?)</text>", svg)))


def extract_findings(svg: str) -> list[str]:
    """Return the words of the picture's failed checks, without what depends on the machine."""
    text = extract_text(svg)
    failed = " ".join(re.findall(r"(?ms)^fail\[.*?(?=^\s*$|\Z)", text))
    return re.sub(
        r"\b\d+[kmg]b\b|[\d.]+\s+[KM]iB(?=\s+in\s+use)|127\.0\.0\.1:\d+", "…", failed
    ).split()


@pytest.mark.tier("proc")
def test_picture_shows_what_verify_prints():
    documented = extract_findings((ROOT / "docs/picture.svg").read_text())
    assert "Fix:" in documented
    assert documented == extract_findings(PICTURE["draw"]()), "run `make picture`"


@pytest.mark.slow
def test_picture_in_the_readme_shows_what_doctor_prints():
    def extract_words(svg: str) -> list[str]:
        text = " ".join(extract_text(svg).split())
        assert "…" not in text
        # Warnings and notes depend on the machine, such as its disk and kernel settings.
        problem, conclusion = re.match(
            r"(.* on demand\)\.) .*(To narrow down .* 1 problem)", text
        ).groups()
        return re.sub(r"<?[\d.]+(m?s\b|(?=\s+other))", "…", f"{problem} {conclusion}").split()

    documented = extract_words((ROOT / "docs/doctor.svg").read_text())
    assert "Fix:" in documented
    assert documented == extract_words(PICTURE["draw_doctor"]()), "run `make picture`"
