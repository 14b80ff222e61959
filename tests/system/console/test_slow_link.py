"""The console over a slow link, with a node that hangs, and with a download that fails."""

import re
from collections.abc import Iterator
from contextlib import AsyncExitStack

import httpx2
import pytest
from playwright.sync_api import Browser, Page, Route, expect

import waypost
from tests.support.browser import launched
from tests.support.nodes import server_in_thread
from tests.support.tcp import relay_to
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._server.app import ServerThread

RECORD_ALARMS = """
    window.alarms = [];
    new MutationObserver(() => {
        const text = document.querySelector("#alarm")?.textContent;
        if (text) alarms.push(text);
    }).observe(document, { childList: true, subtree: true, characterData: true });
"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launched() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        errors: list[object] = []
        context.on("weberror", lambda error: errors.append(error.error))
        yield context.new_page()
        assert not errors


@pytest.fixture
def node() -> Iterator[ServerThread]:
    """Return a node on which "web" calls "orders"."""
    with (
        server_in_thread() as node,
        waypost.connect(str(node.server.native_address), cache_dir=None) as registry,
    ):
        registry.register("orders", id="o-1", host="127.0.0.1", port=1)
        attempt = {"service": "orders", "address": "127.0.0.1:1", "status": 200}
        report = {"consumer": "web", "period_ms": 1000, "attempts": [attempt]}
        url = f"http://{node.server.http_address}/api/v1/reports"
        httpx2.post(url, json=report, timeout=TIMEOUT_S).raise_for_status()
        yield node


@pytest.mark.outside_gate("Its round trips alone take ten seconds.")
def test_round_trip_of_800_ms_and_slow_cpu_raise_no_alarm(node: ServerThread, page: Page) -> None:
    stack = AsyncExitStack()
    relay = node.submit(stack.enter_async_context(relay_to(node.server.http_address))).result()
    try:
        relay.delay_s = 0.4
        page.context.new_cdp_session(page).send("Emulation.setCPUThrottlingRate", {"rate": 4})
        page.add_init_script(RECORD_ALARMS)
        page.goto(f"http://{relay.address}/")
        expect(page.locator(".services")).to_contain_text("orders")

        # The requests of these keystrokes queue up in front of the request for the status.
        page.get_by_label("Name", exact=True).press_sequentially("orderz")
        expect(page.locator("main")).to_contain_text("No matching")
        assert page.evaluate("alarms") == []
    finally:
        page.close()
        node.submit(stack.aclose()).result()


def test_page_has_text_and_requests_modules_before_a_script_runs(
    node: ServerThread, page: Page
) -> None:
    held: list[Route] = []
    page.route("**/main.js", lambda route: held.append(route))  # noqa: PLW0108

    with page.expect_response("**/chart.js"):  # The module with the longest chain of imports.
        page.goto(f"http://{node.server.http_address}/", wait_until="commit")

    expect(page.get_by_text("Loading…")).to_be_visible()
    poll_until(lambda: page.title() and held, "the entry point is held")
    held.pop().continue_()
    expect(page.locator(".services")).to_contain_text("orders")
    expect(page.get_by_text("Loading…")).to_have_count(0)


def test_late_node_is_awaited_and_hanging_node_is_reported(node: ServerThread, page: Page) -> None:
    page.clock.install(time=0)
    page.clock.pause_at(1)
    held: list[Route] = []
    status = re.compile(r"/overview\?limit=0")
    header, alarm = page.locator("header"), page.locator("#alarm")

    # The page's own requests do not wait for the first status.
    page.route(status, lambda route: held.append(route))  # noqa: PLW0108
    with page.expect_request(re.compile(r"/overview\?limit=50")):
        page.goto(f"http://{node.server.http_address}/")
    poll_until(lambda: page.title() and held, "the request for the status is held")

    page.clock.run_for(10_000)
    expect(header).to_contain_text("Waiting for the node")
    expect(alarm).to_be_empty()
    held.pop().continue_()
    expect(header).to_contain_text("Connected")
    expect(page.locator(".services")).to_contain_text("orders")

    page.clock.run_for(1000)
    poll_until(lambda: page.title() and held, "the next request for the status is held")
    page.clock.run_for(31_000)
    expect(alarm).to_contain_text("This node is not responding")
    expect(header).not_to_contain_text("Connected")


@pytest.mark.parametrize("file", ["elk-api", "elk-worker"])
def test_graph_is_retried_after_a_failed_download(
    node: ServerThread, page: Page, file: str
) -> None:
    held: list[Route] = []
    page.context.route(re.compile(file), lambda route: held.append(route), times=1)  # noqa: PLW0108
    page.goto(f"http://{node.server.http_address}/#/dependencies")
    main = page.locator("main")
    expect(main).to_contain_text("Drawing the graph")
    expect(main.locator("tbody")).to_contain_text("web")

    poll_until(lambda: page.title() and held, "the download is held")
    held[0].abort()
    expect(main.get_by_role("alert")).to_contain_text("The graph could not be loaded")
    expect(main.locator("tbody")).to_contain_text("web")

    page.get_by_role("button", name="Retry").press("Enter")
    expect(page.locator(".graph .edge")).to_have_count(1)
    expect(main.get_by_role("alert")).to_have_count(0)
