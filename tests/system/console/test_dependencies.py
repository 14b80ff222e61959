"""The dependency page draws consumers that only report their calls."""

import httpx2
from playwright.sync_api import expect

import waypost
from tests.support.browser import chromium, faults_of
from tests.support.nodes import server_in_thread

GATEWAYS = ("Public-Gateway-of-the-shop-in-eu-1", "Public-Gateway-of-the-shop-in-eu-10")


def test_reporting_gateway_is_drawn_and_can_be_selected() -> None:
    with (
        server_in_thread() as thread,
        waypost.connect(str(thread.server.native_address), cache_dir=None) as registry,
        chromium() as page,
    ):
        url = f"http://{thread.server.http_address}/"
        registry.register("orders", id="o-1", host="127.0.0.1", port=1)
        attempt = {"service": "orders", "address": "127.0.0.1:1", "status": 200}
        for name in GATEWAYS:
            report = {"consumer": name, "period_ms": 1000, "attempts": [attempt]}
            httpx2.post(f"{url}api/v1/reports", json=report).raise_for_status()

        page.goto(f"{url}#/dependencies")
        expect(page.locator(".graph .edge")).to_have_count(2)
        expect(page.get_by_title("does not watch the service")).to_have_count(2)
        assert faults_of(page) == []

        # The box shows the end of a long name, and the name's capitals do not hide its edges.
        page.locator(".graph a text").get_by_text("in-eu-1").first.click()
        expect(page.locator(".graph a.focus")).to_contain_text(GATEWAYS[0])
        expect(page.locator(".graph .edge")).to_have_count(1)
