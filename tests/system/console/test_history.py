"""The console's history, its links to earlier times, and its workers and jobs."""

import re
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect

from tests.support.browser import launched
from tests.support.nodes import server_in_thread
from tests.support.waiting import poll_until
from waypost._base.protocol.native.commands import Apply, Deregister, RecordRun, Register
from waypost._base.protocol.native.declarations import DeclaredJob, DeclaredWorker
from waypost.model import Instance


class Console:
    """A node and a browser. Each test uses its own names."""

    def __init__(self, node: Any, browser: Browser) -> None:
        self.node = node
        self.url = f"http://{node.server.http_address}/"
        self._browser = browser

    def write(self, *commands: Any) -> None:
        for command in commands:
            self.node.submit(self.node.server.registry.write([command])).result()

    def open(self, url: str, zone: str = "UTC") -> Page:
        for context in self._browser.contexts:
            context.close()
        page = self._browser.new_page(timezone_id=zone)
        page.goto(url)
        return page


@pytest.fixture(scope="module")
def console() -> Iterator[Console]:
    with server_in_thread() as node, launched() as browser:
        yield Console(node, browser)


def registration(service: str, instance_id: str, **fields: Any) -> Register:
    return Register(Instance(service, instance_id, "127.0.0.2", 80, **fields))


def test_change_is_described_without_its_earlier_row(console: Console) -> None:
    console.write(registration("shop", "s1", version="1.0", meta={"color": "<b>red"}))
    console.write(*(registration("noise", f"n{number}") for number in range(50)))
    console.write(registration("shop", "s1", version="2.0", weight=5))

    rows = console.open(f"{console.url}#/history").get_by_role("row", name="shop")

    expect(rows).to_have_count(1)
    expect(rows).to_contain_text("version 1.0 → 2.0; weight 1 → 5; meta.color <b>red → \N{EN DASH}")


def test_instance_filter_needs_no_service_and_ignores_spaces(console: Console) -> None:
    console.write(registration("a", "wanted"), registration("b", "wanted"), registration("a", "x"))
    page = console.open(f"{console.url}#/history")

    page.get_by_label("Instance").fill("wanted ")
    expect(page.locator("tbody tr")).to_contain_text(["b / wanted", "a / wanted"])
    expect(page.locator("tbody tr")).to_have_count(2)

    page.get_by_label("Service").fill("a ")
    expect(page.locator("tbody tr")).to_have_count(1)


def test_removal_names_the_version_that_ran(console: Console) -> None:
    console.write(registration("restarted", "r1", version="1"), Deregister("restarted", "r1"))

    page = console.open(f"{console.url}#/history?service=restarted")

    expect(page.locator("tbody tr").first).to_contain_text("had version 1")


def test_filters_match_a_part_of_a_name_in_any_case(console: Console) -> None:
    console.write(registration("eu/billing", "Blue-1"), registration("eu/billing", "red-1"))
    console.write(registration("us/billing", "blue-2"), registration("eu/bill", "x", zone="blue"))
    page = console.open(f"{console.url}#/history")
    ids = page.locator("tbody a.id")

    page.get_by_label("Service").fill("BILL")
    page.get_by_label("Instance").fill("bLUE")
    expect(ids).to_have_text(["blue-2", "Blue-1"])
    page.get_by_label("Service").fill("eu/")
    expect(ids).to_have_text(["Blue-1"])
    page.get_by_label("Instance").fill("green")
    expect(page.locator("main")).to_contain_text("No matching changes.")


def test_chinese_sentence_does_not_continue_in_english(console: Console) -> None:
    console.write(registration("zh", "z1", version="1"))
    failing = replace(registration("zh", "z1", version="2"), health="critical", why="disk full")
    console.write(failing)
    page = console.open(f"{console.url}#/history?service=zh")

    page.get_by_role("button", name="中文").click()

    newest = page.locator("tbody tr").first
    expect(newest).to_contain_text("版本 1 → 2")
    assert "disk full" in newest.inner_text().splitlines()


def test_newer_returns_to_the_previous_page_after_a_reload(console: Console) -> None:
    console.write(*(registration("paged", f"p{number}") for number in range(100)))
    page = console.open(f"{console.url}#/history?service=paged")
    newest = page.locator("tbody a.id").first
    for instance_id in ("p59", "p19"):
        page.get_by_role("button", name="Older").click()
        expect(newest).to_have_text(instance_id)

    page.reload()
    expect(newest).to_have_text("p19")
    page.get_by_role("button", name="Newer").click()

    expect(newest).to_have_text("p59")


def test_link_opens_the_same_moment_in_another_time_zone(console: Console) -> None:
    console.write(registration("past", "early"))
    moment = datetime.fromtimestamp(int(time.time()) + 1, UTC)
    poll_until(lambda: time.time() > moment.timestamp() + 0.1, "the moment has passed")
    console.write(registration("past", "late"))

    def local(hours: int) -> str:
        # Chromium omits zero seconds.
        return f"{moment + timedelta(hours=hours):%Y-%m-%dT%H:%M:%S}".removesuffix(":00")

    page = console.open(f"{console.url}#/service?service=past", "Asia/Shanghai")
    page.get_by_label("As of").fill(local(8))
    expect(page.locator(".instances a.id")).to_have_text(["early"])
    page = console.open(page.url, "Pacific/Honolulu")

    expect(page.locator(".instances a.id")).to_have_text(["early"])
    expect(page.get_by_label("As of")).to_have_value(re.compile(f"^{local(-10)}"))


def test_link_with_an_invalid_time_does_not_show_the_present(console: Console) -> None:
    console.write(registration("invalid", "now"))

    page = console.open(f"{console.url}#/service?service=invalid&at=noon")

    expect(page.locator(".instances")).to_contain_text("'noon' is not a valid time")


def test_restarted_worker_and_first_run_are_described(console: Console) -> None:
    registry = console.node.server.registry
    instance = Instance("holder", "h", "127.0.0.2", 80)
    console.node.submit(registry.register(instance, ttl_ms=600_000)).result()
    (session,) = console.node.server.node.catalog.sessions
    workers = {"mail": DeclaredWorker(), "sms": DeclaredWorker()}
    console.write(Apply("git", workers=workers, jobs={"migrate": DeclaredJob()}))
    for name, crashes in (("mail", 3), ("sms", 1), ("migrate", 0)):
        for number in range(crashes + 1):
            run = RecordRun(name, str(number), "m1", "1", session.id)
            console.write(run)
            if number < crashes:
                console.write(replace(run, session="", exit_code=3, failure="exited with code 3"))

    page = console.open(console.url)

    expect(page.get_by_role("row", name="migrate")).to_contain_text("first run")
    expect(page.get_by_role("row", name="mail")).to_contain_text(
        re.compile(r"The last time, at .* running since .* this problem ends at \d")
    )
    expect(page.get_by_role("row", name="sms")).to_contain_text(
        re.compile(r"Running since \d.*Last failure: \d.*exited with code 3")
    )
