"""Tests that the pages of a service say nothing untrue, and that their dialogs act safely."""

import re
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import httpx2
import pytest
from playwright.sync_api import Locator, Page, Route, expect

import waypost
from tests.support.browser import chromium, faults_of
from tests.support.nodes import server_in_thread
from tests.support.waiting import TIMEOUT_S


class Console(NamedTuple):
    page: Page
    registry: Any
    url: str

    def open(self, view: str) -> None:
        self.page.goto("about:blank")
        self.page.goto(f"{self.url}#/{view}")

    def ask(self, action: str) -> Locator:
        """Open the dialog of an action."""
        self.page.locator("main").get_by_role("button", name=action, exact=True).click()
        return self.page.locator("dialog")

    def amend(self, path: str, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        """Replace fields of a route's responses with those that ``change`` returns."""

        def respond(route: Route) -> None:
            body = route.fetch().json()
            route.fulfill(json=body | change(body))

        self.page.route(f"**/api/v1/{path}", respond)


@pytest.fixture(scope="module")
def shared() -> Iterator[Console]:
    with (
        server_in_thread() as node,
        waypost.connect(node.server.native_address, cache_dir=None) as registry,
        chromium() as page,
    ):
        yield Console(page, registry, f"http://{node.server.http_address}/")


@pytest.fixture
def console(shared: Console) -> Iterator[Console]:
    yield shared
    shared.page.unroute_all(behavior="wait")


def register_two_versions(console: Console, service: str) -> None:
    for number in (1, 2):
        console.registry.register(service, id=f"i-{number}", port=number, version=f"{number}.0")


def test_drain_of_the_last_usable_instance_warns_before_and_after(console: Console) -> None:
    register_two_versions(console, "last")
    console.open("instance?service=last&id=i-1")
    dialog = console.ask("Drain")
    expect(dialog).to_contain_text("Drain: last/i-1")
    expect(dialog).not_to_contain_text("last usable")
    dialog.get_by_role("button", name="Drain").click()
    expect(console.page.locator("#done")).to_have_text(re.compile("^Drained"))

    console.open("instance?service=last&id=i-2")
    expect(console.ask("Drain")).to_contain_text("the last usable instance of last")
    dialog.get_by_role("button", name="Drain").click()
    expect(console.page.locator("#done")).to_contain_text("last has no healthy instance left")


def test_split_shows_the_actual_share_beside_the_wanted_one(console: Console) -> None:
    register_two_versions(console, "uneven")
    shares = {"shares": {"1.0": 50, "2.0": 50}}
    httpx2.put(f"{console.url}api/v1/splits/uneven", json=shares).raise_for_status()
    calls, sources = {"1.0": 411, "2.0": 1}, ["python"]

    def with_calls(_: dict[str, Any]) -> dict[str, Any]:
        figures: dict[str, Any] = {
            "errors": 0,
            "error_rate": 0,
            "p99_ms": 2,
            "statuses": {},
            "unaccounted": None,
        }
        rows = [
            {"version": name, "current": figures | {"requests": n, "rate": n, "sources": sources}}
            for name, n in calls.items()
        ]
        series: dict[str, Any] = {"rate": [], "error_rate": [], "p99_ms": []}
        return {"series": series, "versions": [row | {"series": series} for row in rows]}

    console.amend("traffic/uneven", with_calls)
    console.open("service?service=uneven")
    cells = console.page.locator("section.split tbody tr", has_text="2.0").locator("td")
    expect(cells.nth(3)).to_have_text("0.24%")
    expect(cells.nth(2)).to_have_text("50%")
    for width in (390, 1280):
        console.page.set_viewport_size({"width": width, "height": 900})
        console.page.wait_for_event("request", lambda request: "/traffic/" in request.url)
        assert faults_of(console.page) == []

    del calls["2.0"]
    expect(cells.nth(3)).to_have_text("0%")
    sources[:] = ["provider"]  # The other version's provider may just not report.
    expect(cells.nth(3)).to_have_text("\N{EN DASH}")


def test_dialogs_mark_a_rejected_version_and_do_not_propose_it(console: Console) -> None:
    register_two_versions(console, "refused")
    console.open("service?service=refused")
    expect(console.ask("Start rollout").get_by_label("New version")).to_have_value("2.0")

    console.registry.start_rollout("refused", "2.0", hold=3600)
    console.registry.abort_rollout("refused")
    console.open("service?service=refused")
    dialog = console.ask("Start rollout")
    expect(dialog.get_by_label("New version")).to_have_value("")
    expect(dialog).to_contain_text(re.compile(r"rejected\s*2\.0"))
    dialog.get_by_role("button", name="Cancel").click()
    expect(console.ask("Set split").locator("label", has_text="rejected")).to_contain_text("2.0")


def test_dialog_does_not_propose_a_promoted_version(console: Console) -> None:
    register_two_versions(console, "promoted")
    console.registry.promote_rollout("promoted", "2.0")
    console.open("service?service=promoted")
    dialog = console.ask("Start rollout")
    expect(dialog.get_by_label("New version")).to_have_value("")
    expect(dialog).to_contain_text("2.0. Another rollout of it would cut its share")


def test_phone_shows_the_version_of_each_instance(console: Console) -> None:
    register_two_versions(console, "phone")
    console.page.set_viewport_size({"width": 390, "height": 900})
    console.open("service?service=phone")
    for version in "1.0", "2.0":
        expect(console.page.locator(".instances").get_by_text(version, exact=True)).to_be_visible()
    assert faults_of(console.page) == []
    console.page.set_viewport_size({"width": 1280, "height": 900})


def test_dialog_keeps_its_target(console: Console) -> None:
    page, path = console.page, f"{console.url}api/v1/splits/kept"
    register_two_versions(console, "kept")
    httpx2.put(path, json={"shares": {"1.0": 100}}).raise_for_status()
    console.open("overview")
    page.get_by_role("link", name="kept", exact=True).first.click()
    dialog = console.ask("Remove split")
    expect(dialog).to_contain_text("Remove split: kept (1.0 = 100%)")

    httpx2.put(path, json={"shares": {"2.0": 100}}).raise_for_status()
    expect(page.locator("section.split")).to_contain_text("2.0 = 100%")
    dialog.get_by_role("button", name="Remove split").click()
    expect(dialog).to_contain_text("has changed")
    assert httpx2.get(path).json()["shares"] == {"2.0": 100}

    page.go_back()
    expect(dialog).to_be_hidden()


def test_dialog_does_not_act_on_a_later_rollout_of_its_version(console: Console) -> None:
    registry = console.registry
    registry.register("again", port=1, version="1")
    registry.start_rollout("again", "2")
    console.open("service?service=again")
    dialog = console.ask("Promote")
    registry.abort_rollout("again")
    registry.start_rollout("again", "2")

    dialog.get_by_role("button", name="Promote").click()

    expect(dialog).to_contain_text("has ended")
    assert registry.rollout("again").is_active


def test_misspelled_or_missing_name_gets_no_controls(console: Console) -> None:
    main = console.page.locator("main")
    console.open("service?service=ordrs")
    expect(main).to_contain_text("No service named ordrs")
    expect(main.get_by_role("button", name=re.compile("rollout|split"))).to_have_count(0)

    console.open("balancing?service=ordrs")
    expect(main).to_contain_text("ordrs has no instances")

    console.open("service")
    expect(main).to_contain_text("Incomplete link")
    assert "undefined" not in console.page.title()


def test_rollback_card_omits_later_failures(console: Console) -> None:
    register_two_versions(console, "undone")
    console.registry.start_rollout("undone", "2.0", hold=3600)
    console.registry.abort_rollout("undone")
    ended = {"state": "rolled_back", "started_ms": 2000, "since_ms": 4000}
    failing = {"service": "undone", "version": "2.0", "failures": 977, "statuses": {"503": 977}}
    times = {"GET /earlier": (0, 1000), "GET /during": (3000, 9000), "GET /later": (5000, 9000)}
    routes: list[dict[str, Any]] = [
        failing | {"route": route, "instances": [], "first_ms": first_ms, "last_ms": last_ms}
        for route, (first_ms, last_ms) in times.items()
    ]
    console.amend("splits/undone", lambda body: {"rollout": body["rollout"] | ended})
    console.amend("rollouts/undone", lambda _: {"state": "rolled_back"})
    console.amend("traffic/undone", lambda _: {"routes": routes})

    console.open("service?service=undone")

    card = console.page.locator(".rollout")
    expect(card.locator("code")).to_have_text(["GET /during"])
    expect(card).not_to_contain_text("977")
    expect(console.page.locator(".routes")).to_contain_text("977")


def test_explanation_of_a_pick_lists_the_chosen_instance_and_counts_the_rest(
    console: Console,
) -> None:
    for number in range(1, 81):  # The excluded instances alone would fill the sample.
        health = "passing" if number > 40 else "critical"
        console.registry.register("many", id=f"m-{number}", port=number, health=health)
    service = console.registry.service("many")
    console.open("balancing?service=many")
    rows = console.page.locator("main tbody tr")

    deadline_s = time.monotonic() + TIMEOUT_S
    while not rows.count() and time.monotonic() < deadline_s:
        with service.call():
            console.page.wait_for_timeout(50)

    expect(rows.first.locator(".badge")).to_have_text("chosen")
    expect(console.page.locator("main")).to_contain_text("Showing 30 of 80 candidates")


def test_filters_apply_or_say_why_not_and_paging_survives_a_reload(console: Console) -> None:
    page, card = console.page, console.page.locator(".instances")
    for number in range(1, 26):
        console.registry.register("paged", port=number, zone="east" if number < 4 else "west")
    console.open("service?service=paged")
    card.get_by_role("button", name="Next").click()
    page.reload()
    expect(card).to_contain_text("21\N{EN DASH}25 of 25")

    card.get_by_label("Zone").fill("east ")
    expect(card.locator("h2")).to_have_text("Instances (3 of 25, filtered)")
    card.get_by_label("Metadata").fill("team")
    expect(card).to_contain_text("Metadata is not applied")
