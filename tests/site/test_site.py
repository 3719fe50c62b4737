"""The site that `make site` has built. `make test-site` runs these tests."""

import html
import re
import threading
from collections import Counter
from functools import cache, partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest
from markdown_it import MarkdownIt

from tests import documents
from tests.documents import ROOT
from tests.support import browser

SITE = ROOT / "dist/site"
PAGES = {
    **{path: path.relative_to(ROOT / "docs") for path in sorted((ROOT / "docs").rglob("*.md"))},
    **{ROOT / name: Path("repository", name) for name in ("CONTRIBUTING.md", "CHANGELOG.md")},
}

read = cache(Path.read_text)
needs_browser = pytest.mark.tier("browser")


@pytest.fixture(scope="module", autouse=True)
def built():
    assert (SITE / "index.html").exists(), "run `make test-site`"


@pytest.fixture(scope="module")
def chromium():
    with browser.launch() as launched:
        yield launched


@pytest.fixture(scope="module")
def hosted():
    """Serve the site below a path, as GitHub Pages does."""
    handler = partial(SimpleHTTPRequestHandler, directory=SITE.parent)
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/site"
        server.shutdown()


def read_article(source: Path) -> str:
    name = str(PAGES[source].with_suffix(".html")).replace("README", "index")
    return re.search(r"(?s)<article.*</article>", read(SITE / name))[0]


@pytest.mark.parametrize("source", PAGES, ids=lambda source: str(PAGES[source]))
def test_page_has_the_same_structure_as_on_github(source):
    def structure(page: str) -> Counter[str]:
        return Counter(re.findall(r"<(h\d|ol|ul|li|tr|td|pre|code|strong|em)[ >]", page))

    on_github = MarkdownIt("commonmark").enable("table").render(source.read_text())
    assert structure(read_article(source)) == structure(on_github)
    assert "<!--" not in read_article(source)


def test_copy_buttons_have_exactly_the_visible_commands():
    for source in (ROOT / "docs").glob("*.md"):
        copied = "\n".join(re.findall(r'data-copy="([^"]*)"', read_article(source)))
        visible = [example.command for example in documents.examples(source) if not example.hidden]
        assert html.unescape(copied).splitlines() == visible, source


def test_links_resolve_and_no_page_embeds_anything_from_another_host():
    for page in set(SITE.rglob("*.html")) - {SITE / "404.html"}:
        for tag, link in set(re.findall(r'<(\w+)[^<>]* (?:href|src)="([^"]*)"', read(page))):
            url = urlsplit(link)
            if url.netloc:
                assert tag == "a", f"{page}: {link}"
                continue
            target = (page.parent / unquote(url.path)).resolve() if url.path else page
            assert target.is_relative_to(SITE), f"{page}: {link}"
            assert target.is_file(), f"{page}: {link}"
            assert not url.fragment or f'id="{url.fragment}"' in read(target), f"{page}: {link}"


@needs_browser
@pytest.mark.parametrize("opened_from", ["server", "disk"])
@pytest.mark.parametrize(
    ("query", "expected"),
    [
        ("TLS", r"connecting\.html"),
        ("prefix", r"connecting\.html"),
        ("lost jobs", r"jobs-are-gone\.html"),
        ("completion", r"commands\.html#(shell-)?completion"),
    ],
)
def test_first_search_result_is_the_right_page(chromium, hosted, opened_from, query, expected):
    base = hosted if opened_from == "server" else SITE.as_uri()
    with browser.visit(chromium, f"{base}/index.html") as tab:
        tab.page.locator(".md-search__button").click()
        tab.page.get_by_role("combobox").fill(query)
        with tab.page.expect_navigation():
            tab.page.locator("ol > li > a:has(mark)").first.click()
        assert re.match(expected, tab.page.url.removeprefix(f"{base}/")), tab.page.url
        assert [url for url in tab.requests if not url.startswith((base, "blob:"))] == []
        assert tab.errors == []


@needs_browser
def test_copy_button_omits_the_prompt_and_the_output(chromium, hosted):
    permissions = ["clipboard-read", "clipboard-write"]
    with browser.visit(chromium, f"{hosted}/tutorial.html", permissions=permissions) as tab:
        tab.page.locator("pre", has_text="3 jobs added").get_by_role("button").click()
        copied = tab.page.evaluate("navigator.clipboard.readText()")
    assert copied == "node examples/bullmq/mails.mjs add\nsturdis queues"


@needs_browser
def test_dark_mode_follows_the_system_and_can_be_switched_off(chromium, hosted):
    with browser.visit(chromium, f"{hosted}/index.html", color_scheme="dark") as tab:
        tab.page.locator("body[data-md-color-scheme=slate]").wait_for()
        tab.page.get_by_title("Switch to light mode").click()
        tab.page.locator("body[data-md-color-scheme=default]").wait_for()


@needs_browser
@pytest.mark.parametrize("name", ["index", "tutorial", "commands"])
def test_page_fits_on_a_phone(chromium, hosted, name):
    with browser.visit(chromium, f"{hosted}/{name}.html", browser.PHONE) as tab:
        assert tab.page.evaluate("document.documentElement.scrollWidth") <= browser.PHONE["width"]
