"""Log in from a browser on another machine than the node's. Start it with ``run_in_namespace``."""

import sys
from pathlib import Path

from playwright.sync_api import expect

from tests.support.browser import launched
from tests.support.namespaces import GATEWAY, Network
from tests.support.nodes import secured_config, server_in_thread
from tests.support.secured import allow
from tests.support.waiting import TIMEOUT_S


def main(directory: Path) -> None:
    with (
        Network(["laptop"]) as network,
        server_in_thread(secured_config(directory / "data"), host=GATEWAY, https_port=0) as node,
    ):
        token = node.submit(allow(node.server, "ann", register=(), viewer=True)).result()
        with network.inside("laptop"), launched() as browser:
            page = browser.new_page(ignore_https_errors=True)
            page.set_default_timeout(TIMEOUT_S * 1000)
            page.goto(f"http://{node.server.http_address}/#/access")
            expect(page.locator("main")).to_contain_text("Logging in requires HTTPS")
            expect(page.locator("input")).to_have_count(0)

            page.get_by_role("link", name="Open this page over HTTPS").click()
            page.get_by_label("Token or connection string").fill(token)
            page.keyboard.press("Enter")
            expect(page.locator("h1")).to_have_text("Tokens and audit")
            assert page.url.startswith(f"https://{GATEWAY}:")

            page.get_by_role("button", name="Log out (ann)").click()
            expect(page.locator("main")).to_contain_text("You have logged out")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
