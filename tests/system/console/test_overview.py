"""The overview names the right instance and namespace, in the reader's language."""

from collections.abc import Iterator
from typing import Any

import httpx2
import pytest
from playwright.sync_api import Locator, Page, expect

from tests.support.browser import chromium, faults_of
from tests.support.nodes import server_in_thread
from tests.support.waiting import TIMEOUT_S
from waypost._base.protocol.native.commands import Apply, Command, Register
from waypost._base.protocol.native.declarations import DeclaredWorker
from waypost.model import Health, Instance


def instance(service: str, name: str, health: Health, why: str = "", **fields: Any) -> Register:
    return Register(Instance(service, name, "127.0.0.1", 1, **fields), health=health, why=why)


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    commands: list[Command] = [
        Apply("shop.staging", namespace="staging", workers={"staging/mail": DeclaredWorker()}),
        instance("orders", "o-1", "warning", "slow disk"),
        instance("orders", "o-2", "critical", "disk full"),
        instance("stock", "s-1", "passing"),
        instance("web", "idle", "passing", weight=0),
    ]
    with server_in_thread() as node:
        node.submit(node.server.registry.write(commands)).result()
        url = f"http://{node.server.http_address}/"
        check = f"{url}api/v1/services/stock/instances/s-1/checks/db"
        httpx2.put(check, json={"kind": "ttl", "ttl": 600}, timeout=TIMEOUT_S).raise_for_status()
        result = {"status": "critical", "output": "no route"}
        httpx2.post(f"{check}/report", json=result, timeout=TIMEOUT_S).raise_for_status()
        yield url


@pytest.fixture(scope="module")
def shared_page() -> Iterator[Page]:
    with chromium() as page:
        yield page


@pytest.fixture
def page(shared_page: Page, url: str) -> Iterator[Page]:
    shared_page.goto(url)
    yield shared_page
    shared_page.evaluate("localStorage.clear()")
    shared_page.unroute_all(behavior="wait")
    shared_page.goto("about:blank")


def notes_of(page: Page, service: str) -> Locator:
    name = page.get_by_role("link", name=service, exact=True)
    return page.locator(".services tr", has=name).locator(".notes")


def test_namespace_with_only_a_worker_is_in_the_menu(page: Page) -> None:
    page.get_by_label("Namespace").select_option("staging")

    expect(page.locator(".services tbody tr")).to_have_count(0)
    expect(page.get_by_role("row", name="staging/mail")).to_be_visible()


def test_note_names_the_critical_instance(page: Page) -> None:
    expect(notes_of(page, "orders")).to_contain_text("o-2: disk full")


def test_weight_of_zero_is_explained(page: Page, url: str) -> None:
    expect(notes_of(page, "web")).to_contain_text("1 instance gets no calls, because its weight")

    page.goto(f"{url}#/search?text=idle")
    expect(page.get_by_role("row", name="idle")).to_contain_text("because its weight is 0")


def test_reasons_are_chinese_unless_a_program_wrote_them(page: Page) -> None:
    page.get_by_role("button", name="中文").click()

    expect(notes_of(page, "stock")).to_contain_text("检查 'db' 状态为故障")
    expect(notes_of(page, "stock").locator(".original")).to_have_text("no route")
    expect(notes_of(page, "orders")).to_contain_text("disk full")
    expect(notes_of(page, "web")).to_contain_text("权重为 0")
    expect(page.locator(".problems")).to_contain_text("服务不可用：stock")  # noqa: RUF001
    changes = page.locator("section", has_text="最近的变更")
    expect(changes).to_contain_text("检查 'db' 状态为故障")
    expect(changes).not_to_contain_text("is critical")
    page.set_viewport_size({"width": 390, "height": 800})
    assert faults_of(page) == []
    page.set_viewport_size({"width": 1400, "height": 900})


def test_age_of_a_site_is_chinese(page: Page, url: str) -> None:
    overview = httpx2.get(f"{url}api/v1/overview", timeout=TIMEOUT_S).json()
    site = {"site": "west", "up": False, "age_ms": 600_000, "revision": 7}
    overview["status"]["sites"] = [site | {"unready_reason": "The site is not responding."}]
    page.route("**/api/v1/overview*", lambda route: route.fulfill(json=overview))

    page.get_by_role("button", name="中文").click()

    expect(page.get_by_role("row", name="west")).to_contain_text("该站点没有响应。10 分钟")


def test_silent_agent_and_dead_node_are_chinese(page: Page, url: str) -> None:
    overview = httpx2.get(f"{url}api/v1/overview", timeout=TIMEOUT_S).json()
    overview["failures"]["stock"]["output"] = "Agent not live or unreachable"
    problem = {"kind": "MemberDown", "severity": "critical", "scope": "registry"}
    overview["status"]["problems"] = [problem | {"message": "Node n2 is down."}]
    page.route("**/api/v1/overview*", lambda route: route.fulfill(json=overview))

    page.get_by_role("button", name="中文").click()

    expect(notes_of(page, "stock")).to_contain_text("agent 未运行或无法连接")
    expect(page.locator("#alarm")).to_have_text("有成员没有响应Node n2 is down.")


def test_reason_for_a_share_is_chinese(page: Page, url: str) -> None:
    page.get_by_role("button", name="中文").click()

    page.goto(f"{url}#/service?service=orders")

    expect(page.locator(".split .reasons")).to_contain_text("调用按实例分配。")


def test_history_that_does_not_arrive_is_unknown(page: Page) -> None:
    page.route("**/api/v1/history*", lambda route: route.fulfill(body="{"))

    expect(page.locator("section", has_text="Recent changes")).to_contain_text("Unknown")
