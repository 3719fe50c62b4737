"""Builds the documentation site into dist/site: `make site`.

The pages in docs/ are written for GitHub. This script converts a copy of them to the Markdown
dialect of Zensical, and builds that copy in strict mode. A linked file outside docs/ becomes a page
under repository/, so that the site does not depend on where the repository is hosted.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
DOCS = ROOT / "docs"
SITE = ROOT / "dist/site"

FENCE = re.compile(r"(?ms)(^ *```[^\n]*\n.*?^ *```$)")
FENCE_OR_COMMENT = re.compile(rf"{FENCE.pattern}|^<!--.*?-->$")
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")
LIST_ITEM = re.compile(r" *(?:[-*]|\d+\.) ")

WORKER_POLYFILL = """\
if (location.protocol === "file:") {
  const url = URL.createObjectURL(new Blob([%s], { type: "text/javascript" }));
  window.Worker = class extends Worker { constructor() { super(url); } };
}
"""
"""Browsers refuse to start a worker from a file: URL, so the search worker starts from a blob."""


def site_path(source: Path) -> Path:
    """Map a repository path to its location in the site's source tree."""
    if source.is_relative_to(DOCS):
        return source.relative_to(DOCS)
    path = "repository" / source.relative_to(ROOT)
    return path if source.suffix == ".md" else path.with_name(f"{path.name}.md")


def indent_lists(markdown: str) -> Iterator[str]:
    """Yield the lines with four spaces per list level, which Python-Markdown requires."""
    columns: list[int] = []  # Where the text of each open list item starts.
    in_fence = after_block = False
    for line in markdown.splitlines():
        if not line.strip():
            after_block = True
            yield ""
            continue
        while columns and not line.startswith(" " * columns[-1]):
            columns.pop()
        item = None if in_fence else LIST_ITEM.match(line)
        if item and after_block:
            yield ""  # Unlike on GitHub, a list item cannot interrupt a paragraph.
        yield "    " * len(columns) + line[columns[-1] :] if columns else line
        if item:
            columns.append(item.end())
            after_block = False
        in_fence ^= line.lstrip().startswith("```")


def convert_fence(block: str) -> str:
    """Drop the test options of a code block, and let its copy button copy only the commands."""
    opening, _, body = block.partition("\n")
    indent, _, info_string = opening.partition("```")
    language = info_string.partition(" ")[0]
    commands = re.findall(rf"(?m)^{indent}\$ (.*)", body)
    if language != "console" or not commands:
        return f"{indent}```{language}\n{body}"
    # Character references keep quotes, braces and newlines away from the attribute parser.
    copied = re.sub(r"[^\w ]", lambda char: f"&#{ord(char[0])};", "\n".join(commands))
    return f'{indent}```{{ .console data-copy="{copied}" }}\n{body}'


def convert_table_row(row: re.Match[str]) -> str:
    """Unescape the pipes in a row's code spans, where only GitHub needs the backslash."""
    return re.sub(r"`[^`]*`", lambda code: code[0].replace(r"\|", "|"), row[0])


def convert(markdown: str, source: Path) -> tuple[str, set[Path]]:
    """Return a page in Zensical's dialect, and the files that the page links to."""
    linked = set()

    def relink(link: re.Match[str]) -> str:
        target = (source.parent / link[0]).resolve()
        if not target.exists() or not target.is_relative_to(ROOT):
            return link[0]  # The strict build reports the broken link.
        linked.add(target)
        return os.path.relpath(site_path(target), site_path(source).parent)

    visible = FENCE_OR_COMMENT.sub(lambda block: block[1] or "", markdown)
    parts = FENCE.split("\n".join(indent_lists(visible)))
    prose = (LINK.sub(relink, part) for part in parts[::2])
    parts[::2] = [re.sub(r"(?m)^ *\|.*", convert_table_row, part) for part in prose]
    parts[1::2] = map(convert_fence, parts[1::2])
    return "".join(parts) + "\n", linked


def render_page(source: Path) -> tuple[str, set[Path]]:
    """Return the page that shows a file or directory, and the files that the page links to."""
    title = f"# {source.relative_to(ROOT)}\n\n"
    if source.is_dir():
        names = sorted(path.name for path in source.iterdir() if path.is_file())
        return convert(title + "".join(f"- [{n}]({source.name}/{n})\n" for n in names), source)
    text = source.read_text(encoding="utf-8")
    if source.suffix == ".md":
        return convert(re.sub(r"(?s)\A---\n.*?\n---\n", "", text), source)
    return f"{title}````{source.suffix[1:]}\n{text}\n````\n", set()


def write_sources(directory: Path) -> None:
    """Write the converted pages, and everything that they link to, into a new directory."""
    shutil.copytree(DOCS, directory)
    pending = sorted(DOCS.rglob("*.md"))
    seen = set(DOCS.rglob("*"))
    while pending:
        source = pending.pop()
        page, linked = render_page(source)
        pending += linked - seen
        seen |= linked
        if source.parent != DOCS:  # See docs/decisions/tests.md#documentation-site.
            page = f"---\nsearch: {{exclude: true}}\n---\n{page}"
        target = directory / site_path(source)
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_text(page, encoding="utf-8")


def build() -> None:
    """Build the site, or exit if Zensical reports a warning."""
    with tempfile.TemporaryDirectory(prefix="sturdis-site-") as name:
        project = Path(name)
        write_sources(project / "docs")
        shutil.copy(ROOT / "mkdocs.yml", project)
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        if exit_code := subprocess.run(command, cwd=project, check=False).returncode:
            sys.exit(exit_code)
        shutil.rmtree(SITE, ignore_errors=True)
        shutil.copytree(project / "site", SITE)
    (worker,) = SITE.glob("assets/javascripts/workers/search.*.js")
    polyfill = WORKER_POLYFILL % json.dumps(worker.read_text(encoding="utf-8"))
    (SITE / "assets/no-iframe-worker.js").write_text(polyfill, encoding="utf-8")


if __name__ == "__main__":
    build()
    sys.stderr.write(f"Open {(SITE / 'index.html').as_uri()}\n")
