"""The page Applications follows the chosen namespace, and knows ``waypost up``."""

import shlex
import sys
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from playwright.sync_api import Page, expect

from tests.support.applications import DECLARATIONS, placed, shop, singleton_commands, store_record
from tests.support.browser import chromium, faults_of
from tests.support.nodes import server_in_thread
from tests.support.processes import Cli
from waypost._base.protocol.native.commands import Apply, MarkMissed
from waypost._base.protocol.native.declarations import DeclaredService
from waypost._base.protocol.native.placements import PlacementHealth


def test_chosen_namespace_shows_only_its_applications() -> None:
    staged = replace(placed("api", "m2"), service="staging/api")
    services = {"staging/api": DeclaredService()}
    with server_in_thread() as node, chromium() as page:
        declarations = Apply("shop.staging", namespace="staging", services=services)
        node.submit(node.server.registry.write([DECLARATIONS, declarations])).result()
        for record in shop(placed("api", "m1")), replace(shop(staged), source="shop.staging"):
            node.submit(store_record(node.server, record)).result()
        url = f"http://{node.server.http_address}/#/applications"
        page.goto(url)
        names = page.locator("main h2")
        expect(names).to_have_text(["shop", "shop.staging"])

        page.get_by_label("Namespace").select_option("staging")
        expect(names).to_have_text(["shop.staging"])
        page.get_by_label("Namespace").select_option("/")
        expect(names).to_have_text(["shop"])
        page.goto(f"{url}?namespace=other")
        expect(page.locator("main")).to_contain_text("No application is deployed in this namespace")


def press(page: Page, name: str) -> None:
    """Reach a control of the header with the keyboard alone, and activate it."""
    control = page.locator("header").get_by_text(name, exact=True)
    expect(control).to_be_visible()
    for _ in range(60):
        page.keyboard.press("Tab")
        if control.evaluate("(each) => each === document.activeElement"):
            page.keyboard.press("Enter")
            return
    pytest.fail(f"The keyboard does not reach {name}.")


def test_states_of_programs_in_chinese_by_keyboard(monkeypatch: pytest.MonkeyPatch) -> None:
    job = placed("backup", "m1", is_scheduled=True)
    timer = replace(job.machines["m1"], due_in_ms=30_000, gap_ms=3_600_000)
    singleton = placed("mail", "m1", "m2")
    with server_in_thread() as node, chromium() as page:
        server = node.server
        node.submit(server.registry.write(singleton_commands())).result()
        record = shop(singleton, replace(job, machines={"m1": timer}))
        node.submit(store_record(server, record)).result()
        due = server.node.catalog.applications["shop"].dues["backup"]["m1"]
        node.submit(server.registry.write([MarkMissed("shop", "backup", "m1", due.at_ms)])).result()
        mail, backup = (page.get_by_role("row", name=name) for name in ("mail", "backup"))
        page.goto(f"http://{server.http_address}/")

        press(page, "中文")
        expect(mail).to_contain_text("m2 (主用), m1 (备用)")
        expect(backup.locator(".badge.bad")).to_have_text("未按时启动")
        expect(backup).to_contain_text("仍未启动")
        expect(backup.locator("[lang=en]")).to_contain_text("A run was due")
        assert faults_of(page) == []

        press(page, "应用")
        expect(mail).to_contain_text(["1 备用", "1 主用"])
        expect(backup.locator(".badge.bad")).to_have_text("未按时启动")
        assert faults_of(page) == []

        record = shop(singleton, placed("backup", "m1", replicas=0, is_scheduled=True), deploy=2)
        node.submit(store_record(server, record)).result()
        expect(backup.locator(".badge")).to_have_text("已暂停")
        monkeypatch.setattr(type(server.node), "is_cut_off", True)
        expect(mail).to_contain_text(["1 未知未知"] * 2)
        expect(mail.locator(".good")).to_have_count(0)

        press(page, "概览")
        expect(mail).to_contain_text("m2 (未知), m1 (未知)")
        expect(backup.locator(".badge")).to_have_text("已暂停")


def test_page_points_to_the_programs_of_up(tmp_path: Path) -> None:
    cli = Cli(tmp_path)
    command = f"{shlex.quote(sys.executable)} -m http.server --bind 127.0.0.1 $PORT"
    (file := cli.directory / "services.toml").write_text(
        f'[services.web.run]\ncommand = "{command}"'
    )
    with cli.start("up", str(file)) as up, chromium() as page:
        page.goto(up.wait_for_event("ready")["console"])
        page.get_by_role("link", name="Applications").click()
        pointer = page.get_by_role("link", name="See the running programs")
        expect(pointer).to_be_visible()
        expect(page.locator("main")).not_to_contain_text("waypost deploy")

        pointer.click()

        expect(page.locator("main").get_by_role("link", name="web").first).to_be_visible()
        page.goto("about:blank")
        up.stop()


def test_response_of_the_previous_release_gets_its_label() -> None:
    sent = """{"machine": "m1", "program": "api", "kind": "service", "state": "done",
        "version": "1", "wanted": 0, "missing": 0, "unrecorded": 0, "replicas": [],
        "age_ms": null, "folder": "", "build": "", "is_paused": true}"""

    assert msgspec.json.decode(sent, type=PlacementHealth).label == "paused"
