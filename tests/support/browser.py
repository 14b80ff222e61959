"""Helpers that start the system's Chromium and a demo cluster for it to display."""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from playwright.sync_api import Browser, ConsoleMessage, Page, expect, sync_playwright

from tests.support.downloads import cached
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S

VIEWS = (
    "overview",
    "service?service=orders",
    "instance?service=orders&id=orders-1",
    "applications",
    "history",
    "dependencies",
    "cluster",
    "consensus",
    "balancing?service=orders",
    "keys",
    "access",
    "search?text=orders",
)
AXE = "axe-core@4.14.2"
expect.set_options(timeout=TIMEOUT_S * 1000)


@contextmanager
def launched(*options: str) -> Iterator[Browser]:
    """Start Chromium with additional command-line options."""
    program = shutil.which("chromium")
    assert program, "Chromium is not installed: apt-get install chromium"
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=program, args=["--disable-gpu", *options])


@contextmanager
def chromium() -> Iterator[Page]:
    """Yield a page, and check afterwards that it logged no error."""
    with launched() as browser:
        page = browser.new_page(viewport={"width": 1400, "height": 900})
        page.set_default_timeout(TIMEOUT_S * 1000)
        errors: list[object] = []
        page.on("pageerror", lambda error: errors.append(error))  # noqa: PLW0108
        page.on(
            "console", lambda line: _is_fault(line) and errors.append((line.text, line.location))
        )
        yield page
        assert not errors, errors


def _is_fault(line: ConsoleMessage) -> bool:
    # An instance or a rollout can be removed before the request for its details arrives. The
    # console handles the 404, but Chromium logs every one.
    is_detail = re.search(r"/checks$|/rollouts/", line.location["url"])
    is_removed = "status of 404" in line.text and is_detail
    is_aborted_by_test = "net::ERR_FAILED" in line.text
    return line.type == "error" and not is_removed and not is_aborted_by_test


@contextmanager
def demo() -> Iterator[str]:
    """Run ``waypost demo console``, and yield its URL."""
    with Process([sys.executable, "-um", "waypost", "demo", "console"]) as process:
        try:
            yield process.expect(lambda: re.search(r"(http://\S+)\s", process.out), "it has a URL")[
                1
            ]
        finally:
            process.stop()


def faults_of(page: Page) -> list[str]:
    """Return the elements that are cut off, and the serious violations that axe-core finds."""

    def install(folder: Path) -> None:
        subprocess.run(["npm", "install", "--silent", "--prefix", folder, AXE], check=True)

    if not page.evaluate("'axe' in window"):
        page.evaluate((cached([AXE], install) / "node_modules/axe-core/axe.min.js").read_text())
    return page.evaluate("""async () => {
        const isCut = (each) => each.getBoundingClientRect().right > innerWidth
            || (each.matches("section, td, .tile, button, .notes .id")
                && each.scrollWidth > each.clientWidth + 1);
        // A graph scrolls.
        const cut = [...document.querySelectorAll("body :not(.scroll *)")].filter(isCut);
        const { violations } = await axe.run({ preload: false, resultTypes: ["violations"] });
        const serious = violations.filter((each) => ["serious", "critical"].includes(each.impact));
        return [
            ...cut.map((each) => each.outerHTML.slice(0, 200)),
            ...serious.map((each) => `${each.id}: ${each.nodes[0].html}`),
        ];
    }""")
