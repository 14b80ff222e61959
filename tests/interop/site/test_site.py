"""Test the documentation site that ``make docs`` has built."""

import re
import subprocess
import sys
from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from tests.support.browser import chromium
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
SITE = ROOT / "site"
PAGES = sorted(page.relative_to(DOCS) for page in DOCS.rglob("*.md"))


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    assert SITE.exists(), "The site is not built. Run 'make docs'."
    command = [sys.executable, "-um", "http.server", "--bind", "127.0.0.1", "0"]
    with subprocess.Popen(
        command, cwd=SITE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True
    ) as server:
        yield re.findall(r"http://\S+/", server.stdout.readline())[0]
        server.terminate()


def test_navigation_lists_every_page() -> None:
    configuration = (ROOT / "zensical.toml").read_text()

    assert [page for page in PAGES if f'"{page}"' not in configuration] == []


def test_no_page_shows_unrendered_markdown() -> None:
    # The site's parser is stricter than GitHub's about fences, and about the blank line before a
    # list or a table. Strict mode reports neither.
    unrendered = re.compile(
        r"```|(?<!:)///[ <]|\[!WARNING|^ *(?:[-*|]|\d\.) .*|<code>(?:python|sh|console|text)\n",
        re.MULTILINE,
    )
    for page in PAGES:
        html = (SITE / page.with_suffix(".html")).read_text()
        article = html[html.index("<article") : html.index("</article>")]
        prose = re.sub(r"<pre.*?</pre>", "", article, flags=re.DOTALL)
        assert unrendered.findall(prose) == [], page


def test_pages_load_completely_and_only_from_the_site(url: str) -> None:
    requests: list[str] = []
    with chromium() as browser:  # It fails the test if a file is missing.
        browser.on("request", lambda request: requests.append(request.url))
        for page in PAGES:
            browser.goto(f"{url}{page.with_suffix('.html')}")

    assert len(requests) > len(PAGES)
    assert {request for request in requests if not request.startswith(url)} == set()


@pytest.mark.parametrize(
    ("word", "page"),
    [
        ("canary", "rollouts"),
        ("staging", "gitops"),
        ("ingress", "gateways"),
        ("golang", "call-services"),
        ("gitops", "gitops"),
    ],
)
def test_search_finds_a_guide(url: str, word: str, page: str) -> None:
    with chromium() as browser:
        browser.goto(url)
        browser.get_by_role("button", name="Search").first.click()
        browser.get_by_role("combobox").fill(word)

        expect(browser.locator(f"a[href*='{page}.html?h=']").first).to_be_visible()


def test_first_screen_shows_installation_and_entrances(url: str) -> None:
    with chromium() as browser:
        browser.set_viewport_size({"width": 1280, "height": 720})
        browser.goto(url)

        for text in ("pip install", "waypost demo"):
            expect(browser.locator("code", has_text=text).first).to_be_in_viewport()
        for text in ("Use the registry", "Run an application", "Come from another registry"):
            expect(browser.locator("article a", has_text=text)).to_be_in_viewport()


@pytest.mark.parametrize("page", ["tutorials/quickstart", "how-to/cluster", "integrations/http"])
def test_copy_button_copies_only_the_commands(url: str, page: str) -> None:
    expected = []
    blocks = re.findall(r"(?ms)^```(sh|console)\n(.*?)^```", (DOCS / f"{page}.md").read_text())
    for language, text in blocks:
        prompted = re.findall(r"(?m)^\$ ((?:.*\\\n)*.*)", text)
        commands = "\n".join(prompted) if language == "console" else text
        expected.append(re.sub(" # .*", "", commands).split())

    copied = []
    with chromium() as browser:
        browser.context.grant_permissions(["clipboard-read", "clipboard-write"])
        browser.goto(f"{url}{page}.html")
        buttons = browser.locator(":is(.language-sh, .language-console) [data-md-type=copy]")
        expect(buttons).to_have_count(len(blocks))
        for button in buttons.all():
            button.click()
            copied.append(browser.evaluate("navigator.clipboard.readText()").split())

    assert copied == expected
