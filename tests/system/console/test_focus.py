"""A focused link or button keeps its meaning while the rows around it change."""

from collections.abc import Iterator

import httpx2
import pytest
from playwright.sync_api import Page, expect

from tests.support.browser import chromium
from tests.support.nodes import server_in_thread


@pytest.fixture(scope="module")
def api() -> Iterator[httpx2.Client]:
    with (
        server_in_thread() as node,
        httpx2.Client(base_url=f"http://{node.server.http_address}/api/v1/") as client,
    ):
        yield client


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with chromium() as page:
        yield page


def show(page: Page, api: httpx2.Client, view: str) -> None:
    page.goto(str(api.base_url.join(f"/#/{view}")))


def register(api: httpx2.Client, service: str, name: str, health: str = "passing") -> None:
    body = {"host": "127.0.0.2", "port": 1, "ttl": 0, "health": health}
    api.put(f"services/{service}/instances/{name}", json=body).raise_for_status()


def test_link_follows_its_row(api: httpx2.Client, page: Page) -> None:
    for name in "abc":
        register(api, "web", name)
    show(page, api, "service?service=web")
    links = page.locator(".instances a.id")
    links.nth(1).focus()

    for name, health, order in (
        ("c", "critical", "cab"),
        ("b", "critical", "bca"),
        ("b", "passing", "cab"),
    ):
        register(api, "web", name, health)
        expect(links).to_have_text(list(order))
    page.keyboard.press("Enter")

    expect(page.locator("h1")).to_have_text("web / b")


def test_link_of_a_removed_row_passes_its_focus_to_no_other(api: httpx2.Client, page: Page) -> None:
    for name in "ab":
        register(api, "shop", name)
    show(page, api, "service?service=shop")
    links = page.locator(".instances a.id")
    links.first.focus()

    api.delete("services/shop/instances/a").raise_for_status()

    expect(links).to_have_text(["b"])
    expect(page.locator("a:focus")).to_have_count(0)


def test_focus_stays_in_the_list_when_its_row_moves_to_the_next_page(
    api: httpx2.Client, page: Page
) -> None:
    for number in range(20):
        register(api, "paged", f"i-{number}")
    show(page, api, "service?service=paged")
    links = page.locator(".instances a.id")
    page.locator(".instances").get_by_role("link", name="i-19").focus()

    for name in "ab":  # The focus must also outlast the next refresh.
        register(api, "paged", name, "critical")
        expect(links.get_by_text(name, exact=True)).to_be_visible()
        expect(page.locator(".instances tbody")).to_be_focused()
    page.keyboard.press("Tab")

    expect(links.first).to_be_focused()


@pytest.mark.parametrize("is_aborted_elsewhere", [False, True])
def test_focus_stays_in_the_card_of_an_aborted_rollout(
    api: httpx2.Client, page: Page, is_aborted_elsewhere: bool
) -> None:
    service = f"aborted-{is_aborted_elsewhere:d}"
    register(api, service, "a")
    api.put(f"rollouts/{service}", json={"version": "2"}).raise_for_status()
    show(page, api, f"service?service={service}")
    expect(page.locator("h1")).to_have_text(service)
    card = page.locator(".rollout")
    card.get_by_role("button", name="Abort").press("Enter")

    if is_aborted_elsewhere:
        api.post(f"rollouts/{service}", json={"action": "abort"}).raise_for_status()
        expect(card.locator("button")).to_have_count(0)
    page.keyboard.press("Escape" if is_aborted_elsewhere else "Enter")

    expect(card.locator("button")).to_have_count(0)
    expect(card.locator(":focus")).to_have_count(1)


def test_button_keeps_its_key_across_a_dialog(api: httpx2.Client, page: Page) -> None:
    def create(key: str) -> None:
        api.post("keys", json={"key": key, "value": "", "revision": 0}).raise_for_status()

    create("second")
    show(page, api, "keys")
    page.get_by_role("button", name="Delete").click()
    create("first")
    page.evaluate("dispatchEvent(new Event('refresh'))")  # The page's own takes five seconds.
    expect(page.locator("tbody tr")).to_have_count(2)

    page.keyboard.press("Escape")
    page.keyboard.press("Enter")

    expect(page.get_by_role("dialog")).to_contain_text("Delete: second")
