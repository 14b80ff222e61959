"""The console and the commands agree on failing routes, unused instances and restarts."""

import asyncio

import pytest
from playwright.sync_api import expect

from tests.support.browser import chromium, faults_of
from tests.support.nodes import running_server
from tests.support.routing import rejecting_rule, write_rule
from tests.support.traffic import described, fail_on
from waypost._base.protocol.native.commands import Deregister
from waypost._cli import status
from waypost._server.runtime.chunking import in_slices


def look(url: str) -> None:
    with chromium() as page:
        page.set_viewport_size({"width": 1400, "height": 900})
        page.goto(url)
        rows = page.locator(".routes tbody tr")
        expect(rows).to_have_count(8)  # Three routes and a pattern, on two versions.
        expect(rows.filter(has_text="other routes like GET /*")).to_have_count(2)
        expect(page.locator(".problems")).to_contain_text("web 2 was aborted")
        expect(page.locator("main")).not_to_contain_text("rolled back")

        # The route of the version that is gone takes none of the ten places.
        expect(page.locator(".routes p")).to_have_text("and 14 more of orders")
        page.locator(".routes p a").click()
        expect(rows).to_have_count(22)
        expect(page.locator(".routes")).not_to_contain_text("/gone")
        restart = page.locator("tr", has=page.get_by_role("link", name="o-3"), has_text="version ")
        expect(restart.first).to_contain_text("with version 4")
        expect(restart.nth(1)).to_contain_text("had version 3")
        assert faults_of(page) == []

        page.goto(f"{url}#/service?service=web")
        expect(page.locator(".instances tr", has_text="idle")).to_contain_text("gets no calls")
        page.goto(f"{url}#/instance?service=web&id=idle")
        expect(page.locator("main > p").first).to_contain_text("gets no calls")


def test_routes_weights_aborts_and_restarts_are_explained(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def run() -> None:
        async with running_server() as server:
            for version in "123":
                await server.register("orders", f"o-{version}", version=version, host="127.1.0.1")
            await server.register("web", "idle", version="1", weight=0, host="127.1.0.1")
            await server.register("web", "new", version="2", host="127.1.0.1")
            await write_rule(server, "web", rejecting_rule("2").with_rollout(state="aborted"))
            traffic = server.features.traffic
            fail_on(traffic, "3", ["GET /gone"], 100)
            for version in "12":
                fail_on(traffic, version, [f"GET /page{number}" for number in range(20)])
            await server.registry.write([Deregister("orders", "o-3")])
            await server.register("orders", "o-3", version="4", host="127.1.0.1")

            await asyncio.to_thread(look, f"http://{server.http_address}/")
            history = await described(server.native_address, "orders")
            assert "had version 3" in history
            assert history.endswith("version 4")
            assert "its weight is 0" in await described(server.native_address, "web")
            routes = await in_slices(traffic.worst_routes(bool))
            status._print_problems(server.registry.status(), routes)
            assert "and 14 more, which 'waypost describe /orders' lists" in capsys.readouterr().out

    asyncio.run(run())
