"""Tests for the console's traffic figures, charts, splits and rollouts, with real calls."""

import asyncio
import re
from contextlib import AsyncExitStack
from functools import partial

from playwright.sync_api import Page, Route, expect

import waypost
from tests.support.browser import chromium, faults_of
from tests.support.nodes import running_server, server_in_thread
from tests.support.waiting import TIMEOUT_S
from tests.system.console.shop import Service, Shop
from waypost._base.protocol.reports.attempt_keys import FAILED
from waypost._base.protocol.reports.tally import Tally
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._server.features.traffic.reports import Traffic
from waypost.testing._registry import TemporaryRegistry

SERVICES = {
    "web": Service(1, 1, {"orders": 40, "broken": 5}),
    "orders": Service(1, 1),
    "broken": Service(1, 1, error_rate=0.5),
}


def act(page: Page, name: str, fields: dict[str, str] | None = None) -> None:
    """Press a button, fill in its dialog, and confirm it."""
    page.locator("main").get_by_role("button", name=name).click()
    for label, text in (fields or {}).items():
        page.get_by_label(label).fill(text)
    page.locator("dialog").get_by_role("button", name=name).click()


def wait_for_refresh(page: Page) -> None:
    for _ in range(2):  # The second request shows that the first response has been rendered.
        page.wait_for_event("request", lambda request: "/traffic/" in request.url)


def operate_split_and_rollout(page: Page) -> None:
    split, rollout = page.locator("section.split"), page.locator(".rollout")
    act(page, "Set split", {"Share of 2.14": "100"})
    expect(split.locator("tr", has=page.get_by_text("2.14", exact=True))).to_contain_text("100%")
    expect(page.locator("tr", has_text="2.14 = 100%")).to_be_visible()

    act(page, "Start rollout", {"New version": "2.16", "Steps": "10, 50"})
    expect(rollout).to_contain_text(re.compile(r"2\.16 running.*Old versions.*2\.16 \(new\)"))
    expect(split.locator("tr", has=page.get_by_text("2.16", exact=True))).to_contain_text("10%")
    expect(split.locator(".reasons")).to_contain_text(re.compile(r"2\.16 canary\s*Step 1"))
    expect(split.get_by_role("button")).to_have_count(0)
    assert faults_of(page) == []
    for action, state in (("Pause", "paused"), ("Resume", "running"), ("Abort", "aborted")):
        with page.expect_request(lambda request: request.method == "POST") as sent:
            act(page, action)
        # Another rollout could start while the dialog is open.
        assert sent.value.post_data_json == {"action": action.lower(), "version": "2.16"}
        expect(rollout.locator(".badge")).to_have_text(state)

    act(page, "Start rollout", {"New version": "2.15", "Steps": "30, 50"})
    expect(rollout.locator(".badge")).to_have_text("rolled back", timeout=2 * TIMEOUT_S * 1000)
    expect(rollout.locator(".verdict.rolled_back")).to_contain_text(
        re.compile("fails more often.*Compared")
    )
    expect(rollout).to_contain_text("Judged by")
    expect(split.locator(".reasons")).to_contain_text("2.15 rejected")
    expect(page.locator("tr", has_text="fails more often")).to_contain_text("Judged by")


def read_charts(page: Page) -> None:
    expect(page.locator("time-chart")).to_have_count(3)
    chart = page.locator("time-chart").first
    expect(chart).to_contain_text("2.15")
    width = chart.locator(".u-over").bounding_box()["width"]
    for x in range(round(width) - 1, 0, -12):
        chart.locator(".u-over").hover(position={"x": x, "y": 20})
        if chart.locator(".hint").inner_text():
            break
    else:
        raise AssertionError("The chart has no mark.")
    wait_for_refresh(page)
    expect(chart.locator(".u-value").first).to_have_text(re.compile(r"\d\d:\d\d:\d\d"))
    chart.get_by_text("2.14", exact=True).click()
    wait_for_refresh(page)
    expect(chart.locator(".u-series.u-off")).to_have_text(re.compile(r"2\.14"))
    expect(page.locator("tr", has_text="web")).to_contain_text(" ms")
    expect(page.locator(".instances tr", has_text="orders-1")).to_contain_text(" ms")
    page.set_viewport_size({"width": 400, "height": 800})
    wait_for_refresh(page)
    assert faults_of(page) == []


def browse(url: str) -> None:
    with chromium() as page:
        # The page must recover from one failed download of the charts' library.
        page.route(re.compile(r"uplot-.*\.js"), lambda route: route.abort(), times=1)
        page.goto(f"{url}#/service?service=orders")
        operate_split_and_rollout(page)
        read_charts(page)

        page.set_viewport_size({"width": 1400, "height": 900})
        page.goto(url)
        rows = page.locator(".services tbody tr")
        expect(rows.first).to_contain_text("broken")
        expect(rows.first.locator(".dot")).to_have_class("dot bad")
        expect(rows.last).to_contain_text(re.compile("web.*no reports"))
        page.get_by_role("button", name="Req/s").click()
        expect(rows.first).to_contain_text(re.compile("orders.*rolled back"))
        page.goto(f"{url}#/dependencies")
        expect(page.locator(".graph .route.bad", has_text="broken")).to_contain_text("% err")


def test_rollout_is_operated_and_its_traffic_is_shown() -> None:
    async def run() -> None:
        async with AsyncExitStack() as stack:
            node = stack.enter_context(server_in_thread())
            shop = Shop([node.server.native_address], stack)
            await shop.open(SERVICES)
            await shop.add("orders", 2, Service(1, 1, error_rate=0.5), "2.15")
            await shop.add("orders", 3, SERVICES["orders"], "2.16")
            await asyncio.to_thread(browse, f"http://{node.server.http_address}/")

    asyncio.run(run())


def test_hanging_service_does_not_look_healthy(
    waypost_registry: TemporaryRegistry,
) -> None:
    url = f"http://{waypost_registry.http_address}/"
    fine = {"rate": 9, "requests": 270, "errors": 0, "error_rate": 0, "p50_ms": 1, "p99_ms": 2}
    figures: dict[str, object] = {"statuses": {}, "sources": ["python"], "unaccounted": None}

    def add_figures(route: Route) -> None:
        body = route.fetch().json()
        for service in body.get("services", []):
            service["traffic"] = figures
        instance = {"id": "o-1", "version": "", "current": figures}
        route.fulfill(json=body | {"current": figures, "instances": [instance]})

    with waypost.connect() as registry, chromium() as page:
        registry.register("orders", id="o-1", port=1)
        _watched = registry.service("orders")
        page.route(re.compile(r"/v1/(overview\?limit=50|graph|traffic/)"), add_figures)
        for fault, tone, text in (
            ({"overdue": 40, "hang_level": "impaired"}, "warn", "40 overdue"),
            (
                {
                    "overdue": 7,
                    "hang_level": "failing",
                    "requests": 0,
                    "p50_ms": None,
                    "p99_ms": None,
                },
                "bad",
                "7 overdue",
            ),
        ):
            figures |= fine | {"overdue": 0, "sparkline": []} | fault
            page.goto(f"{url}#/overview")
            expect(page.locator(".services .dot")).to_have_class(f"dot {tone}")
            page.goto(f"{url}#/dependencies")
            expect(page.locator(f".graph a.{tone}")).to_contain_text(text)
            for view in ("service?service=orders", "instance?service=orders&id=o-1"):
                page.goto(f"{url}#/{view}")
                expect(page.locator(f".tile:has(.{tone})")).to_contain_text(text)
                expect(page.locator(".tile .good")).to_have_count(0)
        page.unroute_all(behavior="wait")


def test_failures_are_explained_and_an_unmeasured_service_is_not_green() -> None:
    def report(traffic: Traffic) -> None:
        tally = Tally()
        tally.add("page", "page-1", "", "exception", None, 100)
        tally.add("fine", "fine-1", "", "", 10**6, 100)
        traffic.report("", *tally.take_reports("provider", "", 1))
        for _ in range(25):
            tally.count_failure(("page", "page-1", "", "500", FAILED), "GET /<b>/*")
        tally.add("fine", "fine-1", "", "404", 10**6, 50)
        tally.calls["ratings", "no_instance"] += 100
        traffic.report("", *tally.take_reports("envoy", "edge", 1))
        # Stop the clock after the slot is complete, so that the figures never expire.
        traffic._clock._monotonic_ns = partial(int, traffic._clock._monotonic_ns() + 18 * 10**9)

    def look(url: str) -> None:
        with chromium() as page:
            page.set_viewport_size({"width": 1400, "height": 900})
            page.goto(url)
            for name, tone, text in (
                ("page", "bad", "calls fail exceptions"),
                ("ratings", "bad", "calls find no instance"),
                ("fine", "good", "1 / 1"),
                ("silent", "soft unmeasured", "no reports"),
            ):
                row = page.locator(".services tbody tr", has_text=name)
                expect(row).to_contain_text(re.compile(text))
                expect(row.locator(".dot")).to_have_class(f"dot {tone}")
            expect(page.locator("main [data-kind=CallsFailing]")).to_contain_text("its providers")
            expect(page.get_by_role("link", name="Open page")).to_have_count(1)
            expect(page.locator(".routes tbody")).to_contain_text(re.compile("<b>/.25 . 500page-1"))
            expect(page.locator("#alarm")).to_be_empty()
            page.set_viewport_size({"width": 390, "height": 660})
            expect(page.locator(".problems p").last).to_be_in_viewport()
            assert faults_of(page) == []
            page.goto(f"{url}#/service?service=page")
            expect(page.locator("main")).to_contain_text(
                re.compile("not report send 75% .*GET /<b>/.*Errors by status.*exception75.*50025")
            )
            assert faults_of(page) == []
            page.goto(f"{url}#/service?service=silent")
            expect(page.locator("main")).to_contain_text("is not measured")
            expect(page.locator(".tile .good")).to_have_count(0)

    async def run() -> None:
        async with running_server() as server:
            for name in ("page", "fine", "silent"):
                await server.register(name, f"{name}-1", host="127.1.0.1")
            report(server.features.traffic)
            await asyncio.to_thread(look, f"http://{server.http_address}/")

    asyncio.run(run())


def test_service_page_handles_odd_names_and_stale_data(
    waypost_registry: TemporaryRegistry,
) -> None:
    url, markup = f"http://{waypost_registry.http_address}/", '"><img src=x>'
    with waypost.connect() as registry, chromium() as page:
        for port, version in enumerate(("", "__proto__", markup), 1):
            registry.register("orders", port=port, version=version)
        page.goto(f"{url}#/service?service=other/../orders")
        expect(page.locator("main")).to_contain_text("cannot open this service")

        page.goto(f"{url}#/service?service=orders")
        act(page, "Set split", {"(no version)": "10", "__proto__": "20", "img src": "70"})
        expect(page.locator("section.split tr", has_text=markup)).to_contain_text("70%")
        expect(page.locator("section.split tr", has_text="no version")).to_contain_text("10%")
        expect(page.locator("img")).to_have_count(0)
        act(page, "Remove split")
        expect(page.locator("section.split tr", has_text=markup)).to_contain_text("33.33%")

        page.route("**/releases/**", lambda route: route.fulfill(body="truncated"))
        expect(page.locator("#alarm")).to_contain_text("This page is out of date")
        page.unroute_all(behavior="wait")
        expect(page.locator("#alarm")).to_be_empty()


def start_with_options(page: Page) -> None:
    """Start a rollout of a version that has no instance yet, and check its card."""
    rollout, defaults = page.locator(".rollout"), RolloutPlan()
    page.locator("main").get_by_role("button", name="Start rollout").click()
    page.get_by_text("More options").click()
    durations = "warm_up_ms", "stall_timeout_ms", "deadline_ms"
    for name in (*durations, "max_error_increase", "max_slowdown"):
        default = getattr(defaults, name) / (1000 if name.endswith("_ms") else 1)
        expect(page.locator(f"[name={name}]")).to_have_attribute("placeholder", f"{default:g}")
    fields = {"New version": "2.17", "Stall": "3600", "Deadline": "36000", "Witnesses": "web, @k8s"}
    for label, text in fields.items():
        page.get_by_label(label).fill(text)
    page.get_by_label("Only pause").check()
    page.get_by_label("not measured").check()
    assert faults_of(page) == []
    page.locator("dialog").get_by_role("button", name="Start rollout").click()

    expect(rollout.locator(".badge")).to_have_text("waiting")
    expect(rollout.locator(".steps")).to_have_text("5%25%50%")
    expect(rollout).to_contain_text(
        re.compile(r"has not registered.*only pauses.*witnesses: web, @k8s")
    )
    expect(page.locator("tr", has_text="waiting for its first")).to_contain_text("web, @k8s")


def test_version_without_evidence_does_not_look_passed() -> None:
    with (
        server_in_thread() as node,
        waypost.connect(node.server.native_address, cache_dir=None) as registry,
        chromium() as page,
    ):
        url = f"http://{node.server.http_address}/"
        registry.register("orders", port=1, version="2.14")
        page.goto(f"{url}#/service?service=orders")
        start_with_options(page)
        assert registry.rollout("orders").require_evidence
        act(page, "Promote")
        expect(page.locator(".rollout .badge")).to_have_text("promoted")

        registry.register("orders", port=2, version="2.18")
        registry.start_rollout("orders", "2.18", steps=[50], hold=0)
        expect(page.locator(".rollout .badge")).to_have_text("not measured")
        expect(page.locator(".rollout :is(.good, .passed)")).to_have_count(0)
        page.goto(url)
        expect(page.locator(".services .badge")).to_have_text("not measured")

        registry.register("orders", port=3, version="2.19")
        registry.start_rollout("orders", "2.19", steps=[50], hold=3600)
        expect(page.locator(".services")).to_contain_text("2.18 (1, not measured), 2.19 (1)")
        page.goto(f"{url}#/service?service=orders")
        expect(page.locator(".reasons p", has_text="not measured")).to_contain_text("2.18")


def test_open_dialog_cannot_promote_a_version_that_was_rejected_meanwhile() -> None:
    with (
        server_in_thread() as node,
        waypost.connect(node.server.native_address, cache_dir=None) as registry,
        chromium() as page,
    ):
        registry.register("orders", port=1, version="1")
        registry.start_rollout("orders", "2")
        page.goto(f"http://{node.server.http_address}/#/service?service=orders")
        page.locator("main").get_by_role("button", name="Promote").click()

        registry.abort_rollout("orders")
        page.locator("dialog").get_by_role("button", name="Promote").click()

        expect(page.locator("dialog")).to_contain_text("has ended")
        assert registry.rollout("orders").state == "aborted"
