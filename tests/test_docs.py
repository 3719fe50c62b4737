"""The documents are complete, and their examples do what they say."""

import importlib.util
import pkgutil
import re
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml

from sturdis import errors
from sturdis.health.verify import checks
from tests import documents, tiers
from tests.documents import ROOT

QUICK_PAGES = (ROOT / "README.md", documents.TUTORIAL, ROOT / "docs/migrate.md")
"""The pages that `make test` runs. The other tests of a whole migration need optional servers."""


def make_page_param(path: Path):
    """Let each document run in a process of its own; those on the usual ports follow each other."""
    name = str(path.relative_to(ROOT))
    marks = [pytest.mark.xdist_group(name)]
    if documents.needs_usual_ports(path):
        marks = [pytest.mark.xdist_group("usual ports"), pytest.mark.tier("usual-ports")]
    if path not in QUICK_PAGES:
        marks.append(pytest.mark.slow)
    return pytest.param(path, id=name, marks=marks)


@pytest.mark.parametrize("path", [*map(make_page_param, documents.DOCUMENTS)])
def test_examples_print_what_the_document_says(path, tmp_path, request):
    with documents.shell_for(path, tmp_path) as shell:
        before = set(tmp_path.iterdir())
        for example in documents.examples(path):
            if not any(tiers.get_skip_reason(name, request.node) for name in example.tiers):
                shell.check(example)
    if path == documents.TUTORIAL:
        assert set(tmp_path.iterdir()) == before, "the tutorial leaves untracked files in a clone"


HARNESS = {
    r"sturdis up .*-- (sh|bash) ": (),
    r"--ephemeral": ("docs/ci.md", "docs/local.md", "examples/bullmq/README.md"),
    r"sturdis up .*port 0\b": ("docs/jobs-are-gone.md",),
    r"\bsleep\b|\bcli wait\b": (),
    r"\$\?": ("docs/exit-codes.md", "examples/bullmq/README.md"),
    r"> ?/dev/null": (),
    r"\btests[/.]": (),
}
"""Patterns of test setup, each with the pages where users really type it."""


def test_visible_examples_contain_no_test_setup():
    offenders = [
        f"{path.name}: {example.command}"
        for path in documents.DOCUMENTS
        for example in documents.examples(path)
        for pattern, pages in HARNESS.items()
        if not example.hidden and str(path.relative_to(ROOT)) not in pages
        if re.search(pattern, example.command)
    ]
    assert not offenders, "\n".join(["move the setup into a hidden example:", *offenders])


def run_page(markdown: str, folder: Path) -> None:
    page = folder / "page.md"
    page.write_text(markdown)
    with documents.shell_for(page, folder) as shell:
        for example in documents.examples(page):
            shell.check(example)


def test_hidden_commands_set_up_later_examples(tmp_path):
    hidden = "<!-- test\n$ mkdir -v sub\n$ cd sub\n$ export NAME=$(echo ann)\n-->\n"
    run_page(hidden + "```console\n$ echo $NAME > name\n```\n", tmp_path)
    assert (tmp_path / "sub/name").read_text() == "ann\n"


@pytest.mark.parametrize("lines", ["$ false", "$ echo a\nb", "$ cd missing"])
def test_hidden_command_can_fail(lines, tmp_path):
    with pytest.raises(AssertionError):
        run_page(f"<!-- test\n{lines}\n-->\n", tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", "--archive backup "])
def test_hidden_server_appears_to_use_the_default_port(options, tmp_path):
    example = "$ sturdis cli --target redis://localhost:6379 config get port | tee port\n…\n…6379…"
    run_page(f"<!-- test server {options}-->\n```console\n{example}\n```\n", tmp_path)
    assert not re.search(r"\b6379\b", (tmp_path / "port").read_text())
    assert not documents.needs_usual_ports(tmp_path / "page.md")


DECISIONS = sorted((ROOT / "docs/decisions").glob("*.md"))


def read_text(name: str) -> str:
    return (ROOT / name).read_text()


def test_tutorial_has_examples_to_run():
    assert len(documents.examples(documents.TUTORIAL)) >= 6


@pytest.mark.parametrize(
    ("printed", "expected", "same"),
    [
        ("a\nb\n", "a\nb", True),
        ("a\nb\n", "a", False),
        ("", "", True),
        ("a\n", "", False),
        ("a 1 b\n", "a … b", True),
        ("a 1 c\n", "a … b", False),
        ("a\nx\ny\nb\n", "a\n…\nb", True),
        ("a\nb\n", "a\n…\nb", True),
        ("a\nx\n", "a\n…\nb", False),
    ],
)
def test_example_is_compared_with_its_output(printed, expected, same):
    assert documents.matches(printed, expected) is same


def test_every_error_code_is_raised_somewhere():
    source = "".join(path.read_text() for path in (ROOT / "src").rglob("*.py"))
    for code in errors.CODES:
        assert source.count(f'"{code}"') >= 2, code


def test_every_exit_status_is_documented():
    statuses = {family.exit_status for family in errors.FAMILIES.values()} | {
        errors.OK,
        errors.CHECK_FAILED,
        errors.UNDETERMINED,
        errors.BUG,
        errors.INTERRUPTED,
    }
    documented = re.findall(r"(?m)^(?:\||###) (\d+)(?::| \|)", read_text("docs/exit-codes.md"))
    assert {int(status) for status in documented} == statuses


def test_every_check_is_documented():
    table = read_text("docs/checks.md").partition("\n## ")[0]
    rows = re.findall(r"(?m)^\| `([a-z._]+)` \| (.*) \|$", table)
    assert rows == [(check.id, check.promise) for check in checks.CHECKS]


every_text = pytest.mark.parametrize(
    "path",
    [
        *documents.DOCUMENTS,
        documents.DEPLOYMENT_README,
        *DECISIONS,
        ROOT / "CONTRIBUTING.md",
        ROOT / "CHANGELOG.md",
    ],
    ids=lambda path: str(path.relative_to(ROOT)),
)

CITED = re.compile(
    r"`((?:access|data|deploy|health|model|text|aof|apply|archive|backup|bullmq|cli|copy|doctor|drill|gitops|grow|jobs|kubernetes|local|metrics|migrate|reach|recover|redis|render|repair|restore|spec|up|verify|watch)/[a-z_]+(?:[./][A-Za-z_]\w*)*)"
)
RUN = re.compile(
    r"\b(?:pytest (?P<tests>tests[\w/.]*)(?: -k (?P<words>\w+))?|python -m (?P<module>[\w.]+))"
)


@every_text
def test_cited_symbols_exist(path):
    for cited in CITED.findall(path.read_text()):
        pkgutil.resolve_name("sturdis." + cited.replace("/", ".").removesuffix(".py"))


@every_text
def test_cited_tests_and_modules_exist(path):
    for command in RUN.finditer(path.read_text()):
        if command["tests"]:
            test_path = ROOT / command["tests"]
            files = [test_path] if test_path.is_file() else [*test_path.rglob("test_*.py")]
            source = "".join(f"{file.stem}\n{file.read_text()}" for file in files)
            assert source, command[0]
            assert (command["words"] or "") in source, command[0]
        elif command["module"] != "pytest":
            assert importlib.util.find_spec(command["module"]), command[0]


def list_anchors(path: Path, level: str = "#+") -> list[str]:
    """Return the anchors of a document's headings, as GitHub makes them."""
    headings = re.findall(rf"(?m)^{level} (.*)$", path.read_text())
    return [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]


@every_text
def test_links_lead_to_a_file_and_a_heading(path):
    for link, anchor in re.findall(r"\]\(([^)#\s]*)#?([^)\s]*)\)", path.read_text()):
        if "://" not in link:
            target = path.parent / link if link else path
            assert target.exists(), link
            assert not anchor or anchor in list_anchors(target), f"{link}#{anchor}"


def test_documents_cited_in_code_exist():
    folders = [ROOT / name for name in ("src", "tests", "bench", "scripts")]
    files = [path for folder in folders for path in folder.rglob("*") if path.is_file()]
    for path in files:
        is_ours = path.suffix != ".pyc" and not {"node_modules", "released"} & set(path.parts)
        source = path.read_text(errors="ignore") if is_ours else ""
        for cited, anchor in re.findall(r"\b(docs/[\w./-]*\w)(?:#([\w-]+))?", source):
            assert (ROOT / cited).exists(), f"{path}: {cited}"
            assert not anchor or anchor in list_anchors(ROOT / cited), f"{path}: {cited}#{anchor}"


def test_index_of_the_manual_has_every_page():
    linked = set(re.findall(r"\]\(([\w-]+\.md)", read_text("docs/README.md")))
    assert linked == {path.name for path in (ROOT / "docs").glob("*.md")} - {"README.md"}


def list_nav_pages(entry=None) -> list[str]:
    """Return the pages in the site's navigation, or in one entry of it."""
    entry = entry or yaml.safe_load(read_text("mkdocs.yml"))["nav"]
    if isinstance(entry, str):
        return [entry]
    children = entry.values() if isinstance(entry, dict) else entry
    return [page for child in children for page in list_nav_pages(child)]


def test_navigation_has_every_page_once():
    pages = [str(path.relative_to(ROOT / "docs")) for path in (ROOT / "docs").rglob("*.md")]
    listed = [page for page in list_nav_pages() if not page.startswith("repository/")]
    assert sorted(listed) == sorted(pages)


def test_pages_that_messages_and_help_refer_to_are_in_the_navigation():
    files = [path for top in ("src", "apps", "npm") for path in (ROOT / top).rglob("*")]
    cited = {
        reference
        for path in files
        if path.is_file() and path.suffix != ".pyc"
        for reference in re.findall(
            r"\bdocs/([\w/-]+\.md)(?:#([\w-]+))?", path.read_text(errors="ignore")
        )
    }
    guides = re.findall(
        r'(?m)^guide = "(?:docs/)?([^"#]+)#?(.*)"', read_text("src/sturdis/cli/shared/usage.toml")
    )
    assert cited
    assert guides
    pages = list_nav_pages()
    for page, anchor in cited | set(guides):
        assert page in pages
        assert not anchor or anchor in list_anchors(ROOT / "docs" / page), f"{page}#{anchor}"


def test_index_lists_every_decision():
    index = read_text("docs/decisions/README.md")
    for path in DECISIONS:
        for anchor in list_anchors(path, level="##"):
            assert f"({path.name}#{anchor})" in index


def test_architecture_page_draws_the_layers_of_the_import_contract():
    contracts = tomllib.loads(read_text("pyproject.toml"))["tool"]["importlinter"]["contracts"]
    layers = [contract["layers"] for contract in contracts if contract["type"] == "layers"]
    drawing = read_text("docs/architecture.md").split("```")[1].strip().split("\n   ↓\n")
    assert [line.split("  ")[0] for line in drawing] == layers[0]


def test_make_help_lists_every_target():
    makefile = read_text("Makefile")
    targets = re.findall(r"^\.PHONY: (.*)$", makefile, re.MULTILINE)[0].split()
    result = subprocess.run(
        ["make", "-s", "help"], cwd=ROOT, capture_output=True, text=True, check=True
    )
    for target in set(targets) - {"help"}:
        assert f"make {target} " in result.stdout, target


def test_documents_name_nothing_outside_the_repository():
    for path in [
        *documents.DOCUMENTS,
        *DECISIONS,
        ROOT / "CONTRIBUTING.md",
    ]:
        assert "../shared" not in path.read_text(), path
