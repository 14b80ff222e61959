"""The console and the commands say when a drained instance has had its last call."""

import asyncio
import re
from functools import partial

from playwright.sync_api import expect

from tests.support.browser import chromium, faults_of
from tests.support.nodes import running_server
from tests.support.traffic import described
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.reports.traffic import TrafficSource


def look(url: str) -> None:
    with chromium() as page:
        for instance_id, rate, note in (
            ("hooked", "0", r"last call was reported at .*\d\d:\d\d:\d\d.*has had no new one"),
            ("plain", "\N{EN DASH}", r"last call was reported at .*Nobody reports whether"),
        ):
            page.goto(f"{url}#/instance?service=orders&id={instance_id}")
            page.get_by_role("button", name="Drain", exact=True).click()
            page.locator("dialog").get_by_role("button", name="Drain").click()
            expect(page.locator("main").get_by_text("Undo drain")).to_be_attached()
            page.reload()
            expect(page.locator(".last-call")).to_have_text(re.compile(note))
            expect(page.locator(".tile").first).to_contain_text(f"second{rate}")
        assert faults_of(page) == []


def test_drained_instance_shows_zero_only_if_somebody_would_report_a_call() -> None:
    async def run() -> None:
        async with running_server() as server:
            traffic = server.features.traffic
            sources: dict[str, TrafficSource] = {"hooked": "provider", "plain": "python"}
            for instance_id, source in sources.items():
                await server.register("orders", instance_id, host="127.1.0.1")
                tally = Tally()
                tally.add("orders", instance_id, "", "", 10**6, 100)
                traffic.report("", *tally.take_reports(source, "shop", 1))
            clock = traffic._clock
            clock._monotonic_ns = partial(int, clock._monotonic_ns() + 600 * 10**9)
            await asyncio.to_thread(look, f"http://{server.http_address}/")
            text = await described(server.native_address, "orders")
        assert "hooked: 0 calls, last call reported at" in text
        assert "plain: unknown, nobody reports now, last call reported at" in text

    asyncio.run(run())
