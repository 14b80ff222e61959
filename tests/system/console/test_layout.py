"""Tests for the layout and the dialogs that all pages of the console share."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, Route, expect

from tests.support import applications
from tests.support.browser import VIEWS, launched
from tests.support.nodes import server_in_thread
from tests.system.console.long_names import IDS, LONG_VIEWS, SERVICE, VERSIONS, add_long_names
from waypost._base.protocol.native.commands import Command, RecordRun, Register
from waypost.model import Instance

MACHINE = "ip-10-120-33-207.eu-central-1.compute.internal"
LAYOUT_FAULTS = r"""() => {
    const faults = [...document.querySelectorAll("html, section, .tile, td, td a")]
        .filter((each) => each.clientWidth && each.scrollWidth > each.clientWidth + 1)
        .map((each) => `overflows: ${each.outerHTML.slice(0, 200)}`);
    const texts = document.createTreeWalker(document.querySelector("main"), NodeFilter.SHOW_TEXT);
    for (let node; (node = texts.nextNode()); ) {
        if (!node.parentElement.closest("th, td")) continue;
        // Chinese may break at its punctuation.
        const words = /[^\s\u201c\u201d\u3000-\u303f\uff00-\uffef]+/g;
        for (const { 0: word, index } of node.data.matchAll(words)) {
            const range = new Range();
            range.setStart(node, index);
            range.setEnd(node, index + word.length);
            const lines = new Set([...range.getClientRects()].map((each) => each.top));
            if (word.length <= 20 && lines.size > 1) faults.push(`breaks: ${word}`);
        }
    }
    return faults;
}"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    release = applications.CURRENT
    commands: list[Command] = [
        applications.DECLARATIONS,
        applications.api_replica("m1"),
        applications.api_replica(MACHINE, applications.OLD),
        RecordRun("backup", "1", MACHINE, release, exit_code=3, failure="exited with code 3"),
        Register(Instance("orders", "orders-1", "127.0.0.1", 1)),
    ]
    record = applications.shop(applications.placed("api", "m1", "web-2", MACHINE))
    with server_in_thread() as node:
        node.submit(node.server.registry.write(commands)).result()
        node.submit(applications.store_record(node.server, record)).result()
        url = f"http://{node.server.http_address}/"
        add_long_names(url)
        yield url


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with launched() as browser:
        yield browser.new_page()


@pytest.fixture(scope="module")
def chinese_page(page: Page) -> Page:
    assert page.context.browser
    return page.context.browser.new_page(locale="zh-CN")


def visit(page: Page, url: str, view: str) -> None:
    page.goto("about:blank")  # Otherwise, the previous view would match the selector.
    page.set_viewport_size({"width": 1280, "height": 800})
    page.goto(f"{url}#/{view}")
    expect(page.locator("main :is(h1, section)").first).to_be_visible()


@pytest.mark.parametrize("view", LONG_VIEWS)
def test_page_fits_and_keeps_short_names_whole(page: Page, url: str, view: str) -> None:
    visit(page, url, view)

    for width in 390, 1280:
        page.set_viewport_size({"width": width, "height": 800})
        assert page.evaluate(LAYOUT_FAULTS) == [], width


@pytest.mark.parametrize("view", LONG_VIEWS)
def test_chinese_page_fits_and_keeps_words_whole(chinese_page: Page, url: str, view: str) -> None:
    visit(chinese_page, url, view)

    for width in 390, 1280:
        chinese_page.set_viewport_size({"width": width, "height": 800})
        assert chinese_page.evaluate(LAYOUT_FAULTS) == [], width


def test_link_without_its_parameters_shows_no_placeholder(page: Page, url: str) -> None:
    views = {view.partition("?")[0] for view in VIEWS}
    for view in *sorted(views), "site", "instance?service=orders", "instance?id=orders-1":
        visit(page, url, view)

        text = f"{page.title()} {page.locator('body').inner_text()}"
        assert not re.search(r"\b(undefined|null|NaN)\b", text), view
    expect(page.locator("main")).to_contain_text('This link lacks "service".')


def test_dialog_names_the_invalid_input_and_its_limit(page: Page, url: str) -> None:
    visit(page, url, f"service?service={SERVICE}")
    page.get_by_role("button", name="Start rollout").click()
    page.get_by_label("New version").fill(VERSIONS[1])
    page.get_by_label("Steps (%)").fill("5, 150")

    page.keyboard.press("Enter")

    problem = 'The field "Steps (%)" is too large. Use at most 100.'
    expect(page.locator("dialog [role=alert]")).to_have_text(problem)


@pytest.mark.parametrize("has_proxy", [False, True])
def test_lost_response_leaves_the_outcome_open(page: Page, url: str, has_proxy: bool) -> None:
    def lose_response(route: Route) -> None:
        assert route.fetch().ok
        if has_proxy:
            route.fulfill(status=504, body="Gateway Timeout")
        else:
            route.abort()

    visit(page, url, f"instance?service={SERVICE}&id={IDS[0]}")
    page.route("**/weight", lose_response, times=1)
    page.get_by_role("button", name="Set weight").click()

    page.keyboard.type("3\n")

    expect(page.locator("dialog")).to_contain_text("may or may not have been applied")


def test_dialog_closes_when_the_user_goes_back(page: Page, url: str) -> None:
    visit(page, url, "overview")
    page.goto(f"{url}#/keys")
    page.get_by_role("button", name="New key").click()
    expect(page.locator("dialog")).to_be_visible()

    page.go_back()

    expect(page.locator("dialog")).to_be_hidden()


def test_filter_is_trimmed_or_says_why_it_does_not_apply(page: Page, url: str) -> None:
    visit(page, url, "overview")

    page.get_by_label("Tag", exact=True).fill(" blue ")
    expect(page.locator(".services tbody .name")).to_have_text([SERVICE])

    page.get_by_label("Metadata").fill("image")
    expect(page.locator("main")).to_contain_text("Metadata is not applied.")


def test_earlier_pages_survive_a_reload(page: Page, url: str) -> None:
    for number in range(110):
        body = {"key": f"page/{number:03}", "value": "", "revision": 0}
        assert page.request.post(f"{url}api/v1/keys", data=body).ok
    first_row = page.locator("tbody tr").first
    visit(page, url, "keys?prefix=page/")
    for key in "page/050", "page/100":
        page.get_by_role("button", name="Next").click()
        expect(first_row).to_contain_text(key)

    page.reload()

    for key in "page/050", "page/000":
        page.get_by_role("button", name="Previous").click()
        expect(first_row).to_contain_text(key)
