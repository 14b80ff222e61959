"""Chromium loads a Vite build through the guide's Caddy, while two versions share the calls.

The files of ``vite_app`` contain their version, so each build has other file names. A page is
*whole* if its script, style, image, lazily imported chunk and API response have the version of
its HTML.
"""

import base64
import hashlib
import os
import shutil
import ssl
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import httpx2
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from playwright.sync_api import Browser, Page

from tests.interop.gateways.setups import file_of
from tests.support.browser import launched
from tests.support.downloads import from_npm, installed
from tests.support.processes import Process, run_process
from tests.support.secured_machine import HOST, SecuredMachine, secured_machine
from tests.support.waiting import TIMEOUT_S, poll_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(600),
]

VITE = "vite@8.4.6"
NAME = "shop.example.com"
FIRST = "1"
SECOND = "2"
FAULTY = "3"
"""This version serves its files, but one of its page's API calls fails."""
PAGES_MIN = 4
"""The pages that each version must serve. So many are unlikely to be whole by chance."""

PLAN = """
[services.orders.rollout]
automatic = true
steps = [50]
hold = "{hold}"
max_slowdown = 100  # On a busy machine, the latency says nothing about a version.
"""
FILE_SERVER = """
{{
    admin off
}}
http://:{port} {{
    bind 127.0.0.1
    handle /api/* {{
        header Cache-Control no-store
        respond /api/version "{version}" 200
        respond /api/cart {cart_status}
    }}
    handle {{
        root * {root}
        header / Cache-Control no-cache
        header /assets/* Cache-Control "max-age=31536000, immutable"
        {directive}
        file_server
    }}
}}
"""
STYLES = {"plain": "header -Etag", "spa": "try_files {path} /index.html"}
"""The directive of each kind of file server.

A plain one responds with 404 if it lacks a file. Like those of Python and Go, it sends no ETag,
so it responds with 304 to a browser that has cached a newer version's page. The one for a
single-page application responds with the page in place of a missing file.
"""

CALL = """async (name) => {
    const html = document.documentElement.dataset.version ?? "none";
    try {
        return [html, await window[name]()];
    } catch (error) {
        return [html, { error: String(error) }];
    }
}"""
INSTALL_WORKER = """async () => {
    await navigator.serviceWorker.register("/worker.js");
    await navigator.serviceWorker.ready;
}"""


@pytest.fixture(scope="module")
def builds(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Build each version, and return the folders of their files."""
    vite = from_npm(VITE) / "node_modules/vite/bin/vite.js"
    command = [installed("node", "nodejs"), str(vite), "build", "--assetsInlineLimit", "0"]

    folders = {}
    for version in (FIRST, SECOND, FAULTY):
        source = tmp_path_factory.mktemp("vite")
        shutil.copytree(Path(__file__).with_name("vite_app"), source, dirs_exist_ok=True)
        for file in source.glob("*.*"):
            file.write_text(file.read_text().replace("%VERSION%", version))

        result = run_process(command, cwd=source)
        assert result.code == 0, result
        folders[version] = source / "dist"

        # The pages have one size, so those of the same second would have the same ETag in Caddy.
        built_s = time.time() - 60 * (int(FAULTY) - int(version))
        os.utime(folders[version] / "index.html", (built_s, built_s))
    return folders


class Site:
    """The guide's gateway, and a file server for each running version."""

    def __init__(
        self, machine: SecuredMachine, builds: dict[str, Path], scheme: str, style: str
    ) -> None:
        self.scheme = scheme
        self._machine = machine
        self._builds = builds
        self._style = style
        self._servers: dict[str, Process] = {}
        self._authority = machine.folder / ".waypost/gateway/caddy/pki/authorities/local"

        self.set_hold("5s")
        machine.run("for n in orders gateway; do waypost rotate $n --output $n.token; done")
        self._start_gateway()

    def set_hold(self, hold: str) -> None:
        port = 443 if self.scheme == "https" else 80
        services = file_of("services.toml", {"port = 443": f"port = {port}"})
        self._machine.write({"services.toml": services + PLAN.format(hold=hold)})
        self._machine.run("waypost apply services.toml")

    def _start_gateway(self) -> None:
        installed("caddy", "caddy")
        changes = {"admin off": "admin off\nskip_install_trust"}
        if self.scheme == "https":
            changes["reverse_proxy"] = "tls internal\nreverse_proxy"
        else:
            changes[NAME] = f"http://{NAME}"
        self._machine.write({"Caddyfile": file_of("Caddyfile", changes)})

        command = "waypost run --file services.toml gateway"
        gateway = self._machine.start(command, WAYPOST="@gateway.token")
        gateway.wait_for_stderr("serving initial configuration")
        if self.scheme == "https":
            gateway.wait_for_stderr("certificate obtained successfully")

    def browser_options(self) -> list[str]:
        options = [f"--host-resolver-rules=MAP {NAME} {HOST}"]
        if self.scheme == "http":
            return options

        # Chromium would cache nothing if it merely ignored the certificate's errors.
        issuer = x509.load_pem_x509_certificate((self._authority / "intermediate.crt").read_bytes())
        key = issuer.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        digest = base64.b64encode(hashlib.sha256(key).digest()).decode()
        return [*options, f"--ignore-certificate-errors-spki-list={digest}"]

    def start(self, version: str) -> None:
        """Start a version, and wait until the gateway calls it."""
        port = 9000 + int(version)
        config = FILE_SERVER.format(
            port=port,
            version=version,
            cart_status=500 if version == FAULTY else 200,
            root=self._builds[version],
            directive=STYLES[self._style],
        )
        self._machine.write({f"Caddyfile.{version}": config})

        server = self._machine.start(
            f"waypost run --file services.toml orders --version {version} --port {port}"
            f" -- caddy run --config Caddyfile.{version}",
            WAYPOST="@orders.token",
        )
        self._servers[version] = server
        server.expect(lambda: self._call_api() == version, "the gateway calls it")

    def stop(self, version: str) -> None:
        self._servers.pop(version).stop()

    def await_verdict(self) -> Process:
        """Start a command that exits when the rollout ends."""
        return self._machine.start("waypost rollout status orders --wait")

    def _call_api(self) -> str:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.scheme == "https":
            tls.load_verify_locations(self._authority / "root.crt")

        with httpx2.Client(verify=tls, timeout=TIMEOUT_S, headers={"Host": NAME}) as client:
            url = f"{self.scheme}://{HOST}/api/version"
            return client.get(url, extensions={"sni_hostname": NAME}).text


class View(NamedTuple):
    """The version of a page's HTML, and those of the parts that it has loaded."""

    visitor: str
    version: str
    parts: dict[str, str]

    @property
    def is_whole(self) -> bool:
        return set(self.parts.values()) == {self.version}


class Visitors:
    """New visitors, one who returns with its cache and cookies, and tabs that stay open."""

    def __init__(self, browser: Browser, scheme: str) -> None:
        self.views: list[View] = []
        self._browser = browser
        self._url = f"{scheme}://{NAME}/"
        self._returning = browser.new_context().new_page()
        self._tabs: dict[str, Page] = {}
        self._with_worker: Page | None = None

    def add_service_worker(self) -> None:
        """Add a visitor with a service worker, whose requests have ``Sec-Fetch-Dest: empty``."""
        self._with_worker = self._browser.new_page()
        self._load("service worker", self._with_worker)
        self._with_worker.evaluate(INSTALL_WORKER)

    def open_tabs(self) -> None:
        """Open a tab that shares the returning visitor's cookies, and one that has none."""
        self._tabs = {
            "second tab": self._returning.context.new_page(),
            "idle tab": self._browser.new_page(),
        }
        for name, tab in self._tabs.items():
            self._load(name, tab)
        self._load("returning", self._returning)

    def use_tabs(self, new_version: str) -> None:
        """Let the open tabs import a chunk, after the returning visitor got the new version."""
        poll_until(
            lambda: self._load("returning", self._returning).version == new_version,
            f"the returning visitor gets version {new_version}",
        )

        for name, tab in self._tabs.items():
            self._call(name, tab, "checkOut")
            tab.close()

    def browse_until(self, condition: Callable[[], object]) -> None:
        def browse() -> object:
            with self._browser.new_page() as page:
                self._load("new", page)
            self._load("returning", self._returning)
            self._returning.reload(timeout=TIMEOUT_S * 1000)
            self._call("reloading", self._returning, "start")
            if self._with_worker is not None:
                self._load("service worker", self._with_worker)
            return condition()

        poll_until(browse, lambda: self.views[-10:], timeout_s=3 * TIMEOUT_S)

    def browse_versions(self, *versions: str) -> None:
        """Load pages until each of the versions has served ``PAGES_MIN`` more."""
        start = len(self.views)

        def has_enough() -> bool:
            served = [view.version for view in self.views[start:]]
            return all(served.count(version) >= PAGES_MIN for version in versions)

        self.browse_until(has_enough)

    def _load(self, visitor: str, page: Page) -> View:
        page.goto(self._url, timeout=TIMEOUT_S * 1000)
        return self._call(visitor, page, "start")

    def _call(self, visitor: str, page: Page, function: str) -> View:
        view = View(visitor, *page.evaluate(CALL, function))
        self.views.append(view)
        return view


def release(site: Site, visitors: Visitors) -> None:
    site.start(SECOND)
    verdict = site.await_verdict()
    visitors.use_tabs(SECOND)
    visitors.browse_until(lambda: not verdict.is_running)
    assert verdict.wait().code == 0, verdict

    visitors.browse_versions(FIRST, SECOND)  # Both get calls until the old version stops.
    site.stop(FIRST)


def rejection(site: Site, visitors: Visitors) -> None:
    site.set_hold("10m")  # Only the failed calls end this rollout.
    site.start(FAULTY)
    verdict = site.await_verdict()
    visitors.use_tabs(FAULTY)
    visitors.browse_until(lambda: not verdict.is_running)
    assert verdict.wait().code == 5, verdict
    assert "fails more often" in verdict.out, verdict

    visitors.browse_versions(SECOND)
    site.stop(FAULTY)

    # A cookie cannot select a rejected version, so the verdict can interrupt its last page.
    last_page = [view for view in visitors.views if view.version == FAULTY][-1]
    if not last_page.is_whole:
        print(f"The rejection interrupted {last_page}.")
        visitors.views.remove(last_page)


def rollback(site: Site, visitors: Visitors) -> None:
    site.start(FIRST)
    visitors.use_tabs(FIRST)
    visitors.browse_versions(FIRST, SECOND)

    site.stop(SECOND)
    visitors.browse_versions(FIRST)


@pytest.fixture
def machine(builds: dict[str, Path], tmp_path: Path) -> Iterator[SecuredMachine]:
    """Start a node after the builds, because its network does not reach npm."""
    with secured_machine(tmp_path) as started:
        yield started


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("scheme", ["https", "http"])  # Only HTTPS has Sec-Fetch-Dest.
def test_pages_stay_whole(
    machine: SecuredMachine, builds: dict[str, Path], scheme: str, style: str
) -> None:
    site = Site(machine, builds, scheme, style)
    site.start(FIRST)

    broken = []
    with launched(*site.browser_options()) as browser:
        visitors = Visitors(browser, scheme)
        if scheme == "https":  # Browsers allow no service worker over plain HTTP.
            visitors.add_service_worker()

        views = visitors.views
        for phase in (release, rejection, rollback):
            views.clear()
            visitors.open_tabs()
            try:
                phase(site, visitors)
            finally:
                whole_count = sum(view.is_whole for view in views)
                print(f"{phase.__name__}: {whole_count} of {len(views)} pages were whole.")

            broken += [f"{phase.__name__}: {view}" for view in views if not view.is_whole]

    assert not broken, "\n".join(broken)
