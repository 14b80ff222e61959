"""The page Applications and ``waypost ps`` agree on a paused and a crashing program."""

import json
import re
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support.browser import launched
from tests.support.namespaces import inside_network
from tests.support.systemd_machines import booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import Shop

pytestmark = pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")


@pytest.mark.timeout(300)
def test_page_shows_the_states_of_ps(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        shop = Shop(m1, [m1], {"db": [m1], "mail": [m1], "migrate": [m1]})
        shop.install_one_node()
        release = shop.release()
        m1.run(rf"sed -i '/^\[workers.mail\]/a replicas = 0' {release.folder}/services.toml")
        shop.deploy(release)
        m1.run("touch /srv/broken-db; systemctl restart 'shop-db@*'")
        token = json.loads(m1.run("waypost allow ann --viewer --json"))["waypost"]
        states = {"db": "crashing", "mail": "paused", "migrate": "succeeded"}

        def table() -> str:
            # Only a terminal gets the table.
            return m1.run("script -qec 'stty cols 200; NO_COLOR=1 waypost ps' /dev/null")

        def has_states() -> bool:
            text = table()
            return all(
                re.search(rf"m1 +{name} .* {state} ", text) for name, state in states.items()
            )

        poll_until(has_states, table)

        with inside_network(m1.network), launched() as browser:
            page = browser.new_page(ignore_https_errors=True)
            page.goto(f"https://{m1.address}:8501/#/applications")
            page.get_by_label("Token or connection string").fill(token)
            page.keyboard.press("Enter")
            expect(page.locator("main tbody strong")).to_have_text(list(states))
            expect(page.locator("main tbody .badge")).to_have_text(list(states.values()))
