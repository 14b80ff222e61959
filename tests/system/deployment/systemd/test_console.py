"""The console shows an application that a real deploy has installed."""

import json
import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support.browser import launched
from tests.support.namespaces import inside_network
from tests.support.systemd_machines import booted
from tests.system.deployment.systemd.shop import Shop

pytestmark = pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")

FIGURES_MS = 60_000
"""Figures appear when their slot is closed, up to 17 seconds after the report."""


def test_console_shows_the_programs_and_their_calls(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2"]) as (m1, m2):
        places = {"migrate": [m1], "api": [m1], "gateway": [m2], "mail": [m2]}
        shop = Shop(m1, [m1, m2], places)
        shop.install_one_node()
        shop.deploy(shop.release())
        token = json.loads(m1.run("waypost allow ann --viewer --json"))["waypost"]
        url = f"https://{m1.address}:8501/"

        with shop.load(), inside_network(m1.network), launched() as browser:
            page = browser.new_page(ignore_https_errors=True)
            page.goto(f"{url}#/applications")
            page.get_by_label("Token or connection string").fill(token)
            page.keyboard.press("Enter")
            rows = page.locator("main tbody tr")
            for machine, program, state in (
                ("m1", "migrate", "succeeded"),
                ("m1", "api", "healthy"),
                ("m2", "gateway", "healthy"),
                ("m2", "mail", "running"),
            ):
                row = rows.filter(has_text=program)
                expect(row).to_contain_text(re.compile(rf"{machine}.*{program}.*r1"))
                expect(row.locator(".badge")).to_have_text(state)
            expect(rows).to_have_count(4)

            page.goto(f"{url}#/dependencies")
            edge = page.locator(".graph .route", has_text="gateway → api")
            expect(edge).to_contain_text(re.compile(r"mTLS, [\d.]+/s"), timeout=FIGURES_MS)
            expect(page.locator(".graph .route")).to_have_count(1)
