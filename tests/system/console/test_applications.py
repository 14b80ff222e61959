"""The page Applications follows the chosen namespace, and knows ``waypost up``."""

import shlex
import sys
from pathlib import Path

import msgspec
from msgspec.structs import replace
from playwright.sync_api import expect

from tests.support.applications import DECLARATIONS, placed, shop, store_record
from tests.support.browser import chromium
from tests.support.nodes import server_in_thread
from tests.support.processes import Cli
from waypost._base.protocol.native.commands import Apply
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
