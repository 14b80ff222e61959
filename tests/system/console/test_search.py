"""Tests for the search and the overview's filters, in a real browser and on the command line."""

import json
import subprocess
import sys
from collections.abc import Iterator

import httpx2
import pytest
from playwright.sync_api import Page, expect

from tests.support.browser import chromium, faults_of
from tests.support.nodes import server_in_thread
from tests.support.waiting import TIMEOUT_S
from waypost._server.app import Server

MARKUP = "<img/src=x>"
SECOND_PAGE = "51\N{EN DASH}60 of 60"


@pytest.fixture(scope="module")
def node() -> Iterator[Server]:
    with server_in_thread() as thread:
        server = thread.server
        with httpx2.Client(base_url=f"http://{server.http_address}/api/v1/") as client:
            for n in range(60):
                body = {"host": f"127.0.1.{n}", "port": 80, "ttl": 0, "tags": ["blue", MARKUP]}
                client.put(f"services/web-{n:02}/instances/id-{n}", json=body).raise_for_status()
            key = {"key": "flags/blue", "value": "hunter2", "revision": 0}
            client.post("keys?namespace=test", json=key).raise_for_status()
        yield server


@pytest.fixture(scope="module")
def page() -> Iterator[Page]:
    with chromium() as page:
        yield page


def test_one_field_finds_an_instance_and_a_key(node: Server, page: Page) -> None:
    page.goto(f"http://{node.http_address}/#/history")
    field, main = page.get_by_role("searchbox", name="Search"), page.locator("main")
    field.fill("127.0.1.42:80 ")
    field.press("Enter")
    expect(main).to_contain_text("Instances (1)")
    expect(main).to_contain_text(MARKUP)
    expect(field).to_be_focused()
    page.get_by_role("link", name="id-42").click()
    expect(field).to_have_value("")
    page.go_back()
    expect(field).to_have_value("127.0.1.42:80 ")

    field.fill("hunter2")
    expect(main).to_contain_text("Nothing that you may read contains “hunter2”.")
    field.fill("blue")
    expect(main).to_contain_text("Instances (60)")
    for width in (390, 1280):
        page.set_viewport_size({"width": width, "height": 800})
        assert faults_of(page) == []
    page.get_by_role("button", name="Next").click()
    page.reload()
    expect(main).to_contain_text(SECOND_PAGE)
    page.get_by_role("button", name="Previous").click()
    page.get_by_role("link", name="flags/blue").click()
    expect(main).to_contain_text("hunter2")


def test_overview_trims_its_filters_and_keeps_its_page(node: Server, page: Page) -> None:
    page.goto(f"http://{node.http_address}/#/overview")
    services = page.locator("section.services")
    services.get_by_label("Name").fill("web-07 ")
    services.get_by_label("Tag").fill("blue ")
    expect(services.locator("tbody tr")).to_have_count(1)
    services.get_by_label("Name").fill("")
    services.get_by_role("button", name="Next").click()
    expect(services).to_contain_text(SECOND_PAGE)
    page.reload()
    expect(services).to_contain_text(SECOND_PAGE)
    expect(services.locator("tbody tr")).to_have_count(10)


def test_filters_ignore_case_and_totals_say_so(node: Server, page: Page) -> None:
    page.goto(f"http://{node.http_address}/#/overview")
    main = page.locator("main")
    expect(main).to_contain_text("of 60 have")
    expect(main).not_to_contain_text("filtered")
    main.get_by_label("Tag").fill("BLUE")
    main.get_by_label("Name").fill("WEB-0")
    expect(main.locator(".tile").first).to_contain_text("Services down (filtered)0of 10 have")

    page.goto(f"http://{node.http_address}/#/service?service=web-07&tag=green")
    expect(main).to_contain_text("Instances (0 of 1, filtered)")
    main.get_by_label("Tag").fill("Blue")
    expect(main.locator(".instances a.id")).to_have_text(["id-7"])


def test_list_command_searches_too(node: Server) -> None:
    command = [sys.executable, "-m", "waypost", "list", "matches", "BLUE", "--limit", "2", "--json"]
    printed = subprocess.check_output(
        [*command, "--server", node.native_address], timeout=TIMEOUT_S
    )
    found = json.loads(printed)
    assert [each["id"] for each in found["instances"]] == ["id-0", "id-1"]
    assert found["instance_count"] == 60
    assert found["keys"] == [{"key": "flags/blue", "namespace": "test"}]
