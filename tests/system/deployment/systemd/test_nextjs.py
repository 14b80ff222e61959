"""Release Next.js with the files of its guide, while Chromium visits it through Caddy and nginx.

A *visit* runs a server action on three pages, and follows a link on each. It is *whole* if all of
that works, and no request fails. ``next_app`` has a dynamic, a static and a regenerated page, which
contain their version. The server action of the version "faulty" throws an error.
"""

import base64
import contextlib
import http.client
import os
import re
import shutil
import subprocess
import threading
import uuid
from collections import Counter
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import pytest
from playwright.sync_api import Browser, BrowserContext, Error, Response, expect

from tests.support.browser import launched
from tests.support.downloads import cached, from_npm, installed
from tests.support.namespaces import inside_network
from tests.support.pages import Page
from tests.support.processes import Process
from tests.support.systemd_machines import Machine, booted
from tests.support.waiting import TIMEOUT_S, poll_until

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(1800),
]

GUIDE = Page("nextjs.md")
GATEWAYS = Page("gateways.md")
APP = Path(__file__).with_name("next_app")
PACKAGES = "next@16.5.3", "react@19.3.1", "react-dom@19.3.1"
KEY = base64.b64encode(b"only-for-this-test".ljust(32)).decode()
SECRET = "the-laptops-password"
NAME = "shop.example.com"
PROJECT = "/srv/shop"
VERSION = re.compile(r"page-of-(\w+)")
CANARY_VISITS = 6
"""The visits that must begin on a page of the good canary."""
PLAN = """
[services.web.rollout]
steps = [50]
hold = "{hold}"
deadline = "15m"  # Wait for enough calls.
max_slowdown = 100  # On a busy machine, the latency says nothing about a version.
"""


def build(version: str) -> Path:
    """Build a version with the guide's script, and return its standalone output."""
    sources = {
        f"web/{file.relative_to(APP)}": file.read_text().replace("%VERSION%", version)
        for file in sorted(APP.rglob("*.js"))
    }
    sources |= {name: text for name, text in GUIDE.files.items() if name.startswith("web/")}
    sources |= {"web/package.json": "{}", "web/.env": f"PASSWORD={SECRET}\n"}

    def fill(folder: Path) -> None:
        for name, text in sources.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_text(text)

        # Turbopack does not follow a link out of the project.
        web = folder / "web"
        subprocess.run(["cp", "-al", from_npm(*PACKAGES) / "node_modules", web], check=True)
        env = {"NEXT_SERVER_ACTIONS_ENCRYPTION_KEY": KEY, "NEXT_TELEMETRY_DISABLED": "1"}
        subprocess.run(["nice", "sh", "build.sh"], cwd=web, env=os.environ | env, check=True)

    return cached([*PACKAGES, KEY, *sources, *sources.values()], fill) / "web/.next/standalone"


class Fetched(NamedTuple):
    text: str
    cache_status: str | None

    @property
    def version(self) -> str:
        (version,) = set(VERSION.findall(self.text))
        return version


def fetch(path: str, host: str = NAME) -> Fetched:
    """Get a page from nginx, as a bot does."""
    connection = http.client.HTTPConnection("127.0.0.1", 8080, timeout=TIMEOUT_S)
    try:
        connection.request("GET", path, headers={"Host": host})
        response = connection.getresponse()
        text = response.read().decode()
        assert response.status == 200, (path, response.status, text)
        return Fetched(text, response.getheader("X-Cache"))
    finally:
        connection.close()


def await_regeneration(host: str = NAME) -> None:
    def rendered_at() -> list[str]:
        return re.findall(r"<time>(\d+)", fetch("/items/tea", host).text)

    first = rendered_at()
    poll_until(lambda: rendered_at() != first, "Next.js regenerates the page")


@contextlib.contextmanager
def crawling(pause_s: float = 0.3) -> Generator[Counter[str]]:
    """Fetch pages that no cache has yet during the block, and count those of each version."""
    versions: Counter[str] = Counter()
    has_ended = threading.Event()

    def crawl() -> None:
        while not has_ended.wait(pause_s):
            for path in (f"/items/{uuid.uuid4()}", f"/about?from={uuid.uuid4()}"):
                versions[fetch(path).version] += 1

    with ThreadPoolExecutor(1) as pool:
        bot = pool.submit(crawl)
        try:
            yield versions
        finally:
            has_ended.set()
    bot.result()


class Shop:
    """The guide's project, in a Git repository on the machine to which it is deployed."""

    def __init__(self, machine: Machine, builds: dict[str, Path]) -> None:
        self.machine = machine
        self._builds = builds

        caddyfile = GATEWAYS.files["Caddyfile"].replace(
            "admin off", "admin off\nskip_install_trust"
        )
        caddyfile = caddyfile.replace("reverse_proxy", "tls internal\nreverse_proxy")
        files = GUIDE.files | {"Caddyfile": caddyfile, ".gitignore": "/cache\n.next\n"}
        for name, text in files.items():
            machine.write(f"{PROJECT}/{name}", text)
        machine.run(f"git init -q {PROJECT}")

    def check_out(self, version: str, hold: str = "30s") -> None:
        gateway = "".join(GATEWAYS.files["services.toml"].partition("[services.gateway.run]")[1:])
        gateway = gateway.replace("orders.waypost", "cache.waypost")
        services = f"{GUIDE.files['services.toml']}\n{gateway}{PLAN.format(hold=hold)}"
        self.machine.write(f"{PROJECT}/services.toml", services)

        output = self.machine.disk / PROJECT.lstrip("/") / "web/.next/standalone"
        shutil.rmtree(output, ignore_errors=True)
        shutil.copytree(self._builds[version], output, symlinks=True)

    def deploy(self, options: str = "") -> Process:
        command = GUIDE.command("waypost deploy")
        return self.machine.start(f"cd {PROJECT}; exec {command} {options} 2>&1")

    def cached_versions(self) -> Counter[str]:
        """Count the pages and the navigation data of each version in the files of nginx."""
        folder = self.machine.disk / "var/lib/waypost-volumes/shop"
        versions: Counter[str] = Counter()
        for file in folder.rglob("pages/*"):
            versions.update(set(VERSION.findall(file.read_text(errors="replace"))))
        return versions


class Visit(NamedTuple):
    kind: str
    version: str
    """The version of the first page."""
    faults: list[str]
    page_loads: int
    """The links that loaded a whole page, instead of navigating inside the tab."""


class Tab:
    def __init__(self, context: BrowserContext, path: str) -> None:
        self.page = context.new_page()
        self.page.set_default_timeout(TIMEOUT_S * 1000)
        self.prefetches = 0
        self._faults: list[str] = []
        self._page_loads = 0
        self.page.on("pageerror", lambda error: self._faults.append(str(error)))
        self.page.on("response", self._record)

        response = self.page.goto(f"https://{NAME}{path}")
        assert response
        self.was_cached = response.headers["x-cache"] == "HIT"

    def visit(self, kind: str) -> Visit:
        self._page_loads = 0
        version = self.page.locator("main").get_attribute("data-version") or ""
        try:
            for _ in range(3):
                self._save()
                self._follow_link()
        except (AssertionError, Error) as error:
            self._faults.append(f"{self.page.url}: {error}")

        faults, self._faults = self._faults, []
        return Visit(kind, version.removeprefix("page-of-"), faults, self._page_loads)

    def _save(self) -> None:
        title = self.page.locator("h1").inner_text()
        with self.page.expect_response(lambda response: response.request.method == "POST") as sent:
            self.page.get_by_role("button", name="Save").click()
        assert sent.value.ok, "The server action failed."
        expect(self.page.locator("output")).to_have_text(f"Saved {title}")

    def _follow_link(self) -> None:
        link = self.page.get_by_role("link", name="Next")
        title = "about" if link.get_attribute("href") == "/about" else "item"
        link.click()
        expect(self.page.locator("h1")).to_have_text(title)
        expect(self.page.get_by_role("button", name="Save")).to_be_enabled()

    def _record(self, response: Response) -> None:
        request = response.request
        self._page_loads += request.is_navigation_request()
        self.prefetches += "next-router-prefetch" in request.headers
        if response.status >= 400:
            self._faults.append(f"{request.method} {request.url}: {response.status}")


class Visitors:
    """New visitors, one who returns, and tabs that were opened before the release."""

    def __init__(self, browser: Browser) -> None:
        self.visits: list[Visit] = []
        self._browser = browser
        self._returning = self._new_context()
        self._earlier = [Tab(self._new_context(), path) for path in ("/", "/about")]
        self._second = Tab(self._returning, "/")
        self._idle = [Tab(self._new_context(), path) for path in ("/", "/about")]

    def browse(self) -> None:
        """Make one visit of each kind."""
        self.visit_as_new("/")
        self.visit_as_new("/about")

        tab = Tab(self._returning, "/")
        self.visits.append(tab.visit("returning visitor"))
        tab.page.close()

        self.visits.append(self._second.visit("earlier tab of the returning visitor"))
        self.use_earlier_tabs()

    def use_earlier_tabs(self) -> None:
        self.visits += [tab.visit("earlier tab") for tab in self._earlier]

    def visit_as_new(self, path: str) -> None:
        with self._new_context() as context:
            tab = Tab(context, path)
            self.visits.append(tab.visit("cached page" if tab.was_cached else "fresh page"))
            assert tab.prefetches or self.visits[-1].faults

    def wake_idle_tabs(self) -> None:
        self.visits += [tab.visit("earlier tab, idle until the end") for tab in self._idle]

    def report(self, heading: str) -> None:
        print(f"{heading}:")
        for kind, version in sorted({visit[:2] for visit in self.visits}):
            visits = [visit for visit in self.visits if visit[:2] == (kind, version)]
            whole = sum(not visit.faults for visit in visits)
            loads = sum(visit.page_loads for visit in visits)
            print(f"{kind}, version {version}: {whole} of {len(visits)} whole, {loads} page loads")

    def close(self) -> None:
        for context in self._browser.contexts:
            context.close()

    def _new_context(self) -> BrowserContext:
        return self._browser.new_context(ignore_https_errors=True)


def finish(command: Process, code: int) -> str:
    result = command.wait(600)
    print(result.out)
    assert result.code == code, result.out
    return result.out


def good_release(shop: Shop, browser: Browser) -> None:
    visitors = Visitors(browser)
    shop.check_out("2")
    with crawling(), shop.deploy() as command:
        # The pause lets a busy machine make as many visits during the canary as an idle one.
        command.expect(lambda: "step 1 of 1" in command.out, "the canary starts", timeout_s=300)
        shop.machine.run("waypost rollout pause web")
        while sum(visit.version == "2" for visit in visitors.visits) < CANARY_VISITS:
            assert command.is_running, command
            visitors.browse()
        shop.machine.run("waypost rollout resume web")
        visitors.report("During the canary")

        while command.is_running:
            visitors.browse()
        visitors.wake_idle_tabs()
        visitors.browse()
        visitors.report("During the whole release")
        assert re.search(r"(?m)^web \S+: accepted", finish(command, 0))
    visitors.close()

    assert [visit for visit in visitors.visits if visit.faults] == []
    without_page_load = {visit[:2] for visit in visitors.visits if not visit.page_loads}
    assert {("fresh page", "2"), ("cached page", "1"), ("earlier tab", "1")} <= without_page_load
    assert set(shop.cached_versions()) == {"2"}


def rejected_release(shop: Shop, browser: Browser) -> None:
    visitors = Visitors(browser)
    shop.check_out("faulty", hold="10m")  # Only the failed calls end this rollout.
    # The bot runs no server action, so its calls delay the verdict.
    with crawling(pause_s=3) as crawled, shop.deploy() as command:
        while command.is_running:
            visitors.visit_as_new("/")
            visitors.visit_as_new("/about")
            visitors.use_earlier_tabs()
        visitors.report("During the faulty release")
        assert re.search(r"(?m)^web \S+: rejected", finish(command, 5))

    print(f"The bot fetched {dict(crawled)}, and the cache holds {dict(shop.cached_versions())}.")
    assert crawled["faulty"]
    # Only visitors who got a page of the faulty version have met its server action.
    assert {visit.version for visit in visitors.visits if visit.faults} == {"faulty"}
    assert set(shop.cached_versions()) == {"1"}

    visitors.visits.clear()
    visitors.wake_idle_tabs()
    visitors.browse()
    visitors.close()
    assert [visit for visit in visitors.visits if visit.faults or visit.version != "1"] == []


def rollback(shop: Shop) -> None:
    with crawling(), shop.deploy("--rollback") as command:
        finish(command, 0)
    assert fetch("/about").version == "1"
    assert set(shop.cached_versions()) == {"1"}


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    installed("nginx", "nginx-light")
    installed("caddy", "caddy")
    builds = {version: build(version) for version in ("1", "2", "faulty")}
    with booted(tmp_path, ["m1"]) as (m1,), inside_network(m1.network):
        project = Shop(m1, builds)
        project.check_out("1")
        yield project


def test_recipe_runs_under_up(shop: Shop) -> None:
    shop.machine.run(f"useradd --home-dir {PROJECT} ann; chown -R ann {PROJECT}")
    as_user = f"HOME={PROJECT} exec setpriv --reuid ann --regid ann --clear-groups"
    with shop.machine.start(f"cd {PROJECT}; {as_user} {GUIDE.command('waypost up')}") as command:
        command.expect(lambda: "replicas" in command.out, "the application is ready")

        assert fetch("/", "localhost:8080").version == "1"
        poll_until(lambda: fetch("/about", "localhost:8080").cache_status == "HIT")
        await_regeneration("localhost:8080")


def test_visits_stay_whole_and_the_cache_keeps_only_accepted_pages(shop: Shop) -> None:
    m1 = shop.machine
    m1.run(f"waypost serve --install --host {m1.address}")
    with shop.deploy() as command:
        finish(command, 0)

    assert m1.attempt(f"grep -rl {SECRET} /var/lib/waypost-releases").code == 1
    assert "data-dpl-id" in fetch("/about").text
    await_regeneration()
    assert "EROFS" not in m1.run("journalctl -t shop-web -o cat")

    with launched(f"--host-resolver-rules=MAP {NAME} {m1.address}") as browser:
        good_release(shop, browser)
        rollback(shop)
        rejected_release(shop, browser)
