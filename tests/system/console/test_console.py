"""Tests for the web console in a real browser."""

import re
import socket
from contextlib import ExitStack
from pathlib import Path

import httpx2
from playwright.sync_api import Page, Route, expect

import waypost
from tests.support.applications import (
    BUILD,
    CURRENT,
    DECLARATIONS,
    FOLDER,
    OLD,
    api_replica,
    placed,
    shop,
    singleton_commands,
    store_record,
)
from tests.support.browser import VIEWS, chromium, demo, faults_of, launched
from tests.support.nodes import server_in_thread
from tests.support.ports import free_port
from tests.support.process_cluster import ClusterProcesses
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._base.protocol.native.commands import Apply, RecordRun
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredWorker
from waypost.model import Instance
from waypost.testing._registry import TemporaryRegistry

EDGES_BEHIND_BOXES = """() => {
    const boxes = [...document.querySelectorAll(".graph rect")];
    const isBehindBox = (edge) => Array.from({ length: edge.getTotalLength() - 4 }).some((_, at) =>
        boxes.some((box) => box.isPointInFill(edge.getPointAtLength(at + 2))));
    return [...document.querySelectorAll(".graph .edge")].filter(isBehindBox).length;
}"""


def test_views_fit_all_screens_and_explain_an_election() -> None:
    with demo() as url, chromium() as page:
        long = {
            "host": "h" * 52 + ".invalid",
            "port": 1,
            "ttl": 0,
            "tags": ["<img src=x>" * 9],
            "health": "critical",
            "why": "w" * 300,
        }
        httpx2.put(
            f"{url}api/v1/services/orders/instances/{'i' * 128}",
            json=long,
            headers={"X-Waypost-Key": "open"},
            timeout=TIMEOUT_S,
        ).raise_for_status()
        for size, switches in (((1400, 900), ("Dark", "中文")), ((400, 800), ("English",))):
            page.set_viewport_size(dict(zip(("width", "height"), size, strict=True)))
            for view in VIEWS:
                page.goto(f"{url}#/{view}")
                expect(page.locator("main section").first).to_be_visible()
                assert faults_of(page) == [], view
            for name in switches:
                page.get_by_role("button", name=name).click()

        main = page.locator("main")
        page.goto(f"{url}#/service?service=orders")
        page.get_by_role("link", name="How a call chooses an instance").click()
        expect(main).to_contain_text("web called orders and chose orders-")
        page.goto(f"{url}#/dependencies")
        expect(page.locator(".graph .edge")).to_have_count(5)
        assert page.evaluate(EDGES_BEHIND_BOXES) == 0
        page.locator(".graph a", has_text="billing").click()
        expect(page.locator(".graph .edge")).to_have_count(1)
        expect(page.locator(".graph .route")).to_contain_text(re.compile(r"[\d.]+/s"))
        page.goto(f"{url}#/cluster")
        page.get_by_role("link", name="How elections and writes work").click()
        expect(main).to_contain_text("Committed after")
        page.get_by_role("button", name="Kill the leader").click()
        expect(main).to_contain_text(
            re.compile(r"loses contact.*votes for . in term.*with 2 votes")
        )
        page.get_by_role("button", name="Replay the last election").click()
        expect(main).to_contain_text("Next step")


def test_remote_site_is_shown_with_its_spillover() -> None:
    with ExitStack() as stack, chromium() as page:
        b = stack.enter_context(server_in_thread(native_port=free_port()))
        instance = Instance("orders", "far", "127.0.0.2", 80)
        b.submit(b.server.registry.register(instance, ttl_ms=0)).result()
        sites = {"b": b.server.native_address}
        a = stack.enter_context(server_in_thread(sites=sites))
        url, main = f"http://{a.server.http_address}/", page.locator("main")

        page.goto(f"{url}#/service?service=orders")
        expect(main).to_contain_text("Spillover to other sites (1)")
        page.goto(url)
        page.get_by_role("link", name="b", exact=True).click()
        page.get_by_role("link", name="orders").click()
        b.stop()

        expect(main).to_contain_text(re.compile(r"down.*127\.0\.0\.2:80"))
        assert faults_of(page) == []


def press(page: Page, name: str) -> None:
    """Focus a link or a button with the Tab key, and press Enter."""
    expect(page.locator("main").get_by_text(name, exact=True).first).to_be_visible()
    for _ in range(60):
        if page.evaluate("document.activeElement.textContent") == name:
            page.keyboard.press("Enter")
            return
        page.keyboard.press("Tab")
    raise AssertionError(f"The Tab key does not reach {name}.")


def test_instance_is_operated_by_keyboard_behind_a_proxy(
    waypost_registry: TemporaryRegistry,
) -> None:
    origin = f"http://{waypost_registry.http_address}"
    with waypost.connect() as registry, chromium() as page:
        registry.register("team/orders", id="o-1", port=1)
        page.route("**", lambda route: route.abort())
        page.route(
            f"{origin}/below/**",
            lambda route: route.continue_(url=route.request.url.replace("/below", "")),
        )
        page.goto(f"{origin}/below/")
        press(page, "team/orders")
        expect(page.locator("h1")).to_have_text("team/orders")
        press(page, "o-1")
        expect(page.locator("h1")).to_contain_text("o-1")
        page.reload()
        for operation, typed, state in (
            ("Set weight", "3", [("passing", 3)]),
            ("Drain", "a new disk", [("draining", 3)]),
            ("Undo drain", "", [("passing", 3)]),
        ):
            press(page, operation)
            expect(page.locator("dialog")).to_contain_text(f"{operation}: team/orders/o-1")
            page.keyboard.type(f"{typed}\n")
            expect(page.locator("dialog")).to_be_hidden()
            assert [
                (each.health, each.instance.weight)
                for each in registry.resolve("team/orders", health="any").records
            ] == state
        # A refresh must not turn the focused button into another one.
        drain = f"{origin}/api/v1/services/team/orders/instances/o-1/drain"
        for method, label in (("PUT", "Undo drain"), ("DELETE", "Drain")):
            page.get_by_role("button", name="Deregister").focus()
            httpx2.request(method, drain, timeout=TIMEOUT_S).raise_for_status()
            expect(page.get_by_role("button", name=label, exact=True)).to_be_visible()
            assert page.evaluate("document.activeElement.textContent") == "Deregister"
        press(page, "Deregister")
        page.keyboard.press("Enter")
        expect(page.locator("main")).to_contain_text("This instance is not currently registered")
        page.goto(f"{origin}/below/#/keys")
        press(page, "New key")
        for key in ("k", "Tab", "v", "Tab", "Enter"):
            page.keyboard.press(key)
        expect(page.locator("td pre")).to_have_text("v")

        # The instance is removed between the two requests of its page.
        registry.register("team/orders", id="o-2", port=2)
        page.route("**/o-2/checks", lambda route: route.fulfill(status=404))
        page.goto(f"{origin}/below/#/instance?service=team/orders&id=o-2")
        expect(page.locator("main")).to_contain_text("This instance is not currently registered")


def test_lists_are_dense_and_paged_and_only_faults_are_red(
    waypost_registry: TemporaryRegistry,
) -> None:
    url = f"http://{waypost_registry.http_address}/"
    with waypost.connect() as registry, ExitStack() as stack, chromium() as page:
        for number in range(60):
            registry.register(f"s-{number:02}", port=1)
        registry.register("s-59", id="broken", port=2, checks=[waypost.Check(tcp=":1")])
        with waypost.connect() as leaving:
            leaving.register("s-00", id="stopped", port=3)
        rows = page.locator(".services tbody tr")

        page.goto(url)
        expect(rows.first).to_contain_text(re.compile(r"s-59.*broken: .*refused"))
        assert rows.last.bounding_box()["height"] < 30
        stopped = page.locator("tr", has_text="stopped").first
        expect(stopped.locator(".badge")).to_have_class("badge removed")
        expect(stopped.locator(".badge")).to_have_css("color", "rgb(84, 96, 114)")
        page.get_by_role("button", name="Next").click()
        expect(rows).to_have_count(10)
        page.get_by_label("Name").fill("s-1")
        expect(rows.first).to_contain_text("s-10")
        expect(page.get_by_label("Name")).to_be_focused()

        page.goto(f"{url}#/service?service=s-59")
        expect(page.locator("tr", has_text="broken").first).to_contain_text("refused")
        services = []  # A service is watched only while it is referenced.
        for number in range(14):
            consumer = stack.enter_context(waypost.connect())
            consumer.register(f"c-{number}", port=1)
            services.append(consumer.service("s-59"))
        page.goto(f"{url}#/dependencies?service=s-59")
        expect(page.locator("main")).to_contain_text("the 12 least healthy or busiest of 14")
        expect(page.locator(".graph .silent .edge")).to_have_count(12)


def test_history_pages_back_after_a_late_response(waypost_registry: TemporaryRegistry) -> None:
    url = f"http://{waypost_registry.http_address}/#/history"
    with waypost.connect() as registry, socket.create_server(("127.0.0.1", 0)) as server:
        for number in range(60):
            registry.register(f"s-{number:02}", port=server.getsockname()[1], id="one")
        with chromium() as page:
            page.goto(url)
            early = page.get_by_role("link", name="s-01", exact=True)
            expect(page.get_by_role("link", name="s-59", exact=True)).to_have_count(1)
            held: list[Route] = []
            newest = re.compile(r"/history\?(?!.*before=)")
            page.route(newest, lambda route: held.append(route), times=1)  # noqa: PLW0108
            # Playwright runs the handler only during one of its own calls.
            poll_until(lambda: page.title() and held, "a poll is held")
            page.get_by_role("button", name="Older").click()
            expect(early).to_have_count(1)
            with page.expect_request_finished(lambda request: request == held[0].request):
                held[0].continue_()
            with page.expect_request_finished(lambda request: "before=" in request.url):
                pass
            page.get_by_role("button", name="Newer").click()
            expect(early).to_have_count(0)


def test_banner_shows_only_problems_of_the_registry() -> None:
    degraded = waypost.NodeProblem("ServiceDegraded", "error", "One fails.", scope="clients")
    problems = [degraded]
    with server_in_thread() as node, chromium() as page:
        node.server.node.problems.add(lambda: problems)

        page.goto(f"http://{node.server.http_address}/")

        expect(page.locator("main [data-kind=ServiceDegraded]")).to_be_visible()
        expect(page.locator("#alarm")).to_be_empty()
        problems.append(waypost.NodeProblem("BackupOverdue", "error", "No backup."))
        expect(page.locator("#alarm")).to_contain_text("No backup.")


def test_overview_of_one_node_shows_workers_and_jobs_but_no_consensus() -> None:
    declared = Apply("git", workers={"mail": DeclaredWorker()}, jobs={"migrate": DeclaredJob()})
    failed = RecordRun("migrate", "1", "m1", "r3", exit_code=3, failure="exited with code 3")
    with server_in_thread() as node, chromium() as page:
        node.submit(node.server.registry.write([declared, failed])).result()

        page.goto(f"http://{node.server.http_address}/")

        expect(page.locator("main [data-kind=JobFailed]")).to_contain_text("exited with code 3")
        expect(page.locator("#alarm")).to_be_empty()
        expect(page.get_by_role("row", name="migrate")).to_contain_text(re.compile("failed.*r3m1"))
        expect(page.get_by_role("row", name="mail")).to_contain_text("0, needs 1")
        expect(page.locator(".tile")).to_have_text([re.compile("^Services")] * 3)


def test_applications_show_what_should_run_and_what_does() -> None:
    replicas = api_replica("m1"), api_replica("m3", OLD)
    with server_in_thread() as node, chromium() as page:
        node.submit(node.server.registry.write([DECLARATIONS, *replicas])).result()
        node.submit(store_record(node.server, shop(placed("api", "m1", "m2")))).result()

        page.goto(f"http://{node.server.http_address}/")
        page.get_by_role("link", name="Applications").click()

        expect(page.get_by_role("heading", name="shop")).to_be_visible()
        expect(page.locator("tbody tr")).to_contain_text(
            [
                f"{CURRENT}1 passinghealthy",
                f"missing\N{EN DASH}{FOLDER}{BUILD}",
                f"({OLD})unrecorded",
            ]
        )
        for width in 1400, 700, 390:
            page.set_viewport_size({"width": width, "height": 800})
            assert faults_of(page) == [], width


def test_singleton_shows_its_active_replica_and_its_standbys() -> None:
    with server_in_thread() as node, chromium() as page:
        node.submit(node.server.registry.write(singleton_commands())).result()
        node.submit(store_record(node.server, shop(placed("mail", "m1", "m2")))).result()

        page.goto(f"http://{node.server.http_address}/")
        expect(page.get_by_role("row", name="mail")).to_contain_text("m2 (active), m1 (standby)")

        page.get_by_role("link", name="Applications").click()
        expect(page.locator("tbody tr")).to_contain_text(["1 standbystandby", "1 activerunning"])
        expect(page.locator("tbody .badge.good")).to_have_count(1)
        expect(page.get_by_text("exceeded its memory limit of 500M")).to_be_visible()


def test_overview_begins_with_the_problems_and_cuts_no_note() -> None:
    with (
        server_in_thread() as node,
        waypost.connect(node.server.native_address, cache_dir=None) as registry,
        chromium() as page,
    ):
        for number in range(40):
            registry.register(f"s-{number}", port=1, version="2026.12.24-5d8f7c9b64")
        pod = "orders-deployment-5d8f7c9b64-x2x4z.production-8080"
        registry.register("orders", id=pod, port=2, checks=[waypost.Check(tcp=":1")])

        page.goto(f"http://{node.server.http_address}/")

        expect(page.locator("td.notes").first).to_contain_text("refused")
        problem = page.locator(".problems [data-kind=ServiceDown]")
        expect(problem).to_be_visible()
        for width in 1400, 700, 390:
            page.set_viewport_size({"width": width, "height": 800})
            assert faults_of(page) == [], width
            expect(problem).to_be_in_viewport(ratio=1)


def test_silent_node_is_not_shown_as_connected(waypost_registry: TemporaryRegistry) -> None:
    url = f"http://{waypost_registry.http_address}/"
    with launched() as browser:
        page = browser.new_page()
        page.goto(url)
        header, figure = page.locator("header"), page.locator(".tile strong").first
        expect(figure).to_be_visible()

        page.context.set_offline(True)
        expect(page.locator("#alarm")).to_contain_text("not responding")
        assert "Connected" not in header.inner_text()
        assert not figure.is_visible()

        page.context.set_offline(False)
        expect(header).to_contain_text("Connected")
        expect(page.locator("#alarm")).to_be_empty()
        expect(figure).to_be_visible()


def test_alarm_turns_red_when_the_majority_is_killed(tmp_path: Path) -> None:
    with ClusterProcesses(tmp_path, "--backup-dir", str(tmp_path / "backups")) as cluster:
        a, b, c = cluster.nodes.values()
        with chromium() as page:
            page.goto(f"http://{a.http}/#/cluster")
            for name in "abc":
                row = page.locator("tr", has=page.get_by_text(name, exact=True))
                expect(row).to_contain_text(re.compile(r" free of .* ms\d+ s ago"))
            expect(page.locator("main")).to_contain_text("accepted")
            expect(page.locator("#alarm")).to_be_empty()
            b.kill()
            c.kill()
            expect(page.locator("#alarm")).to_contain_text("Writes are unavailable")
            expect(page.locator("#alarm")).to_contain_text("Restore b, c")
            expect(page.locator("#alarm")).to_have_css("background-color", "rgb(184, 29, 36)")
