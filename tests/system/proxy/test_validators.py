"""A browser's cached page and script follow the version that serves, and still get a 304."""

import os
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from http import HTTPStatus
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx2
import pytest

import waypost
from tests.support.browser import launched
from tests.support.nodes import secured_config, server_in_thread
from tests.support.secured import connection_string_for
from tests.support.waiting import poll_until
from waypost._apps.proxy.outbound.upstreams import open_fixed
from waypost._apps.proxy.server import Proxy

ETAG = '"1-1"'
"""Builds with fixed times often have files of one size, and therefore equal ETags."""


class Site:
    """Python's file server for an older and a newer build, of which one is registered."""

    def __init__(self, folder: Path, stack: ExitStack, *, has_etags: bool) -> None:
        self.statuses: dict[str, int] = {}
        """The latest status of each path, as the file server has sent it."""
        statuses = self.statuses

        class Handler(SimpleHTTPRequestHandler):
            extensions_map = {".cgi": "application/wasm"}  # noqa: RUF012

            def do_GET(self) -> None:
                if has_etags and self.headers["If-None-Match"] == ETAG:
                    self.send_response(HTTPStatus.NOT_MODIFIED)
                    self.end_headers()
                else:
                    super().do_GET()

            def end_headers(self) -> None:
                self.send_header("Cache-Control", "no-cache")
                if has_etags:
                    self.send_header("ETag", ETAG)
                super().end_headers()

            def log_request(self, code: int | str = "-", size: int | str = "-") -> None:
                statuses[self.path] = int(code)

        self._ports: dict[str, int] = {}
        for age_s, version in enumerate(("new", "old")):
            build = folder / version
            build.mkdir()
            (build / "index.html").write_text(f"<title>{version}</title><script src=a.js></script>")
            (build / "a.js").write_text(f"var version = '{version}'")
            (build / "sw.js").write_text(f"onmessage = e => e.source.postMessage('{version}')")
            (build / "data.json").write_text(f'"{version}"')
            (build / "code.cgi").write_text(version)
            for file in build.iterdir():
                os.utime(file, (0, 1_700_000_000 - age_s))

            handler = partial(Handler, directory=str(build))
            files = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), handler))
            threading.Thread(target=files.serve_forever, args=(0.01,)).start()
            stack.callback(files.shutdown)
            self._ports[version] = files.server_port

        node = stack.enter_context(server_in_thread(secured_config(folder / "data")))
        address = connection_string_for(node.server)
        self._registry = stack.enter_context(waypost.connect(address))
        self._registration: waypost.BlockingRegistration | None = None
        upstream = open_fixed("web:0")
        stack.enter_context(Proxy([upstream], waypost.Balancer(address)))
        self.url = f"http://{upstream.address}/"

    def serve(self, build: str, version: str) -> None:
        if self._registration is not None:
            self._registration.deregister()
        port = self._ports[build]
        self._registration = self._registry.register(
            "web", host="127.0.0.1", port=port, version=version
        )
        poll_until(lambda: build in self.get_script().text)

    def get_script(self, headers: dict[str, str] | None = None) -> httpx2.Response:
        return httpx2.get(f"{self.url}a.js", headers=headers, trust_env=False, verify=False)


@pytest.fixture(params=["date", "etag"])
def site(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack, has_etags=request.param == "etag")


def test_chromium_follows_a_rollback_and_validates_an_unchanged_version(site: Site) -> None:
    with launched() as browser:
        page = browser.new_page()
        for build, version in ("old", "1"), ("new", "2"), ("old", "1"), ("new", "2"), ("old", ""):
            site.serve(build, version)
            for status in 200, 304:
                page.goto("about:blank")
                page.goto(site.url)
                assert (page.title(), page.evaluate("version")) == (build, build)
                assert site.statuses["/"] == site.statuses["/a.js"] == status


ASK_EVERY_KIND_OF_CODE = """async () => {
    const registration = await navigator.serviceWorker.register("sw.js")
    await registration.update()
    const worker = registration.installing ?? registration.waiting ?? registration.active
    const answer = new Promise(resolve => navigator.serviceWorker.onmessage = e => resolve(e.data))
    worker.postMessage("")
    const module = await import("./data.json", {with: {type: "json"}})
    return [await answer, module.default, await (await fetch("code.cgi")).text()]
}"""


def test_chromium_follows_a_rollback_with_every_kind_of_code(site: Site) -> None:
    with launched() as browser:
        page = browser.new_page()
        for build, version in ("new", "2"), ("old", "1"):
            site.serve(build, version)
            for status in 200, 304:
                page.goto("about:blank")
                page.goto(site.url)
                assert page.evaluate(ASK_EVERY_KIND_OF_CODE) == [build] * 3
                assert site.statuses["/data.json"] == site.statuses["/code.cgi"] == status


def test_api_response_keeps_its_validators(site: Site) -> None:
    site.serve("old", "1")
    headers = {"User-Agent": "Mozilla/5.0", "Sec-Fetch-Dest": "empty"}
    first = httpx2.get(f"{site.url}data.json", headers=headers, trust_env=False)

    headers["If-Modified-Since"] = first.headers["last-modified"]
    if "etag" in first.headers:
        headers["If-None-Match"] = ETAG
    second = httpx2.get(f"{site.url}data.json", headers=headers, trust_env=False)

    assert second.status_code == 304
    assert first.headers.get("etag", ETAG) == second.headers.get("etag", ETAG) == ETAG


def test_only_a_browsers_unmarked_copy_is_distrusted(site: Site) -> None:
    site.serve("old", "1")
    headers = site.get_script().headers
    assert headers.get("etag", ETAG) == ETAG

    conditions = {"If-Modified-Since": headers["last-modified"]}
    if "etag" in headers:
        conditions["If-None-Match"] = ETAG
    assert site.get_script(conditions).status_code == 304
    assert site.get_script(conditions | {"Sec-Fetch-Dest": "script"}).status_code == 200
