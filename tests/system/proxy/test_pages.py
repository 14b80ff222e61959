"""A web page stays on one version, over HTTP/1.1 and HTTP/2, with a real registry and hypercorn."""

import asyncio
import socket
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import httpx2
import pytest
from hypercorn.asyncio import serve
from hypercorn.config import Config

import waypost
from tests.support.local_proxy import proxy_url
from tests.support.nodes import LocalServer
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.protocol.reports.traffic import InstanceCounts
from waypost._client.calls.balancer import router_of

HTML = b"content-type", b"text/html; charset=utf-8"
BROWSER = {"user-agent": "Mozilla/5.0"}
NAVIGATION = BROWSER | {"accept": "text/html,*/*", "upgrade-insecure-requests": "1"}
FETCH = BROWSER | {"sec-fetch-dest": "empty", "sec-fetch-site": "same-origin"}


class Site:
    """Two replicas of each of two versions behind a proxy, and a browser with one cookie jar."""

    browser: httpx2.AsyncClient

    def __init__(self, server: LocalServer) -> None:
        self.server = server
        self.balancer = waypost.Balancer(str(server.native_address))
        self.received: list[tuple[str, dict[bytes, bytes]]] = []
        """The version and the headers of each request that has reached a replica."""
        self.busy_responses = 0
        self.given_headers: list[tuple[bytes, bytes]] = []
        """The headers of the responses to ``/given/STATUS``."""
        self.rows: list[InstanceCounts] = []
        server.features.traffic.shortest_s = 0.05
        server.features.traffic.on_counts.append(lambda _, __, rows, *___: self.rows.extend(rows))

    async def app(self, version: str, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] == "http":
            while (await receive()).get("more_body"):
                pass
            self.received.append((version, dict(scope["headers"])))
            status, headers = self._response(version, scope["path"])
            await send({"type": "http.response.start", "status": status, "headers": headers})
            await send({"type": "http.response.body", "body": version.encode()})

    def _response(self, version: str, path: str) -> tuple[int, list[tuple[bytes, bytes]]]:
        cached = [(b"cache-control", b"max-age=600"), (b"cdn-cache-control", b"max-age=600")]
        if self.busy_responses:
            self.busy_responses -= 1
            return 503, []
        if path in ("/api", f"/{version}.js", f"/spa/{version}.js", f"/spa/{version}.png"):
            return 200, cached
        if path in ("/", f"/{version}/") or path.startswith("/spa/"):
            return 200, [HTML, (b"set-cookie", b"session=1"), *cached]
        if path == f"/act/{version}":
            return 200, []
        if path.startswith("/next/"):
            is_known = path == f"/next/{version}"
            return (200, []) if is_known else (404, [(b"x-nextjs-action-not-found", b"1")])
        if path.startswith("/given/"):
            return int(path.split("/")[2]), self.given_headers
        if path == "/moved":
            return 302, [(b"location", f"/{version}/".encode())]
        if path.startswith("/hops/"):
            left = int(path.removeprefix("/hops/")) - 1
            return 302, [(b"location", f"/hops/{left}".encode() if left else b"/api")]
        if path == "/loop":
            return (302, [(b"location", b"/loop")]) if version == "v2" else (200, [HTML])
        if path == "/login":
            return 403, [HTML]
        return 500 if path == "/broken" else 404, cached

    async def get(self, path: str, destination: str = "empty", **headers: str) -> httpx2.Response:
        return await self.browser.get(path, headers={"sec-fetch-dest": destination, **headers})

    async def load(self, version: str) -> None:
        """Load the page until a version serves it."""
        for _ in range(200):
            if (await self.get("/", "document")).text == version:
                return
        pytest.fail(f"No page was from {version}.")

    async def split(self, **shares: float) -> None:
        async with waypost.connect(str(self.server.native_address)) as registry:
            await registry.split("orders", shares)
        await self.get("/api")
        pool = router_of(self.balancer).routes["orders.waypost"].service.pool
        await wait_until(lambda: pool.explain(pool.pick()).version_share, "the proxy has the split")

    async def start_canary(self, version: str) -> None:
        async with waypost.connect(str(self.server.native_address)) as registry:
            await registry.start_rollout("orders", version, steps=[50], hold=600)
        await self.get("/api")
        pool = router_of(self.balancer).routes["orders.waypost"].service.pool
        await wait_until(lambda: pool.canary == version, "the proxy knows the canary")

    async def from_earlier_tab(self, headers: dict[str, str]) -> set[str]:
        """Return the versions that get several requests without a cookie."""
        self.browser.cookies.clear()
        return {(await self.browser.post("/api", headers=headers)).text for _ in range(8)}

    async def reported(self) -> Counter[tuple[str, str]]:
        """Return the attempts by their role in a page and their status, once all are reported."""

        def is_complete() -> bool:
            attempts = [row for row in self.rows if row.page_role != "failure"]
            return sum(row.counts.requests for row in attempts) == len(self.received)

        await wait_until(is_complete, "every attempt is reported")
        totals = Counter[tuple[str, str]]()
        for row in self.rows:
            totals[row.page_role, ""] += row.counts.requests - sum(row.counts.statuses.values())
            for status, count in row.counts.statuses.items():
                totals[row.page_role, status] += count
        return +totals


@pytest.fixture(params=["http1", "http2"])
async def site(server: LocalServer, request: pytest.FixtureRequest) -> AsyncIterator[Site]:
    site = Site(server)
    stop = asyncio.Event()
    async with asyncio.TaskGroup() as replicas, AsyncExitStack() as stack:
        stack.callback(stop.set)
        for version in "v1", "v2":
            listener = socket.create_server(("127.0.0.1", 0))
            port = listener.getsockname()[1]
            config = Config.from_mapping(bind=[f"fd://{listener.detach()}"], errorlog=None)
            app = partial(site.app, version)
            replicas.create_task(serve(app, config, shutdown_trigger=stop.wait, mode="asgi"))
            for name in f"{version}-a", f"{version}-b":
                await server.register("orders", name, host="127.0.0.1", port=port, version=version)

        url = await stack.enter_async_context(proxy_url(site.balancer))
        is_http2 = request.param == "http2"
        browser = httpx2.AsyncClient(
            base_url=url, http1=not is_http2, http2=is_http2, trust_env=False, timeout=TIMEOUT_S
        )
        site.browser = await stack.enter_async_context(browser)
        yield site


@pytest.mark.parametrize("has_split", [True, False])
async def test_requests_follow_their_page(site: Site, has_split: bool) -> None:
    if has_split:
        await site.split(v1=75, v2=25)

    for version in "v2", "v1", "v2":
        await site.load(version)
        responses = [await site.get("/api") for _ in range(10)]
        assert {response.text for response in responses} == {version}


async def test_page_is_never_cached_or_revalidated(site: Site) -> None:
    page = await site.get("/", "document", **{"if-none-match": '"1"'})

    assert b"if-none-match" not in site.received[-1][1]
    assert page.headers["cache-control"] == "no-store"
    assert "cdn-cache-control" not in page.headers
    assert site.browser.cookies["session"] == "1"
    assert (await site.get("/v1.js", "script")).headers["cache-control"] == "max-age=600"
    assert (await site.get("/v3.js", "script")).headers["cache-control"] == "no-store"


async def test_other_clients_are_split_and_get_no_cookie(site: Site) -> None:
    await site.split(v1=50, v2=50)
    pages = [await site.browser.get("/", headers={"accept": "text/html"}) for _ in range(10)]

    assert {page.text for page in pages} == {"v1", "v2"}
    assert list(site.browser.cookies) == ["session"]
    assert pages[-1].headers["cache-control"] == "max-age=600"


async def test_cookie_neither_selects_a_version_without_a_share_nor_arrives(site: Site) -> None:
    await site.load("v2")
    name = next(name for name in site.browser.cookies if name != "session")
    own = f"{name}={site.browser.cookies[name]}"
    site.browser.cookies.clear()
    fields = [("cookie", "a=1,2"), ("cookie", f"{own}; waypost-other=3"), ("cookie", "b=4")]

    assert (await site.browser.get("/api", headers=fields)).text == "v2"
    assert site.received[-1][1][b"cookie"] == b"a=1,2; waypost-other=3; b=4"

    await site.split(v1=100, v2=0)
    assert (await site.browser.get("/api", headers={"cookie": own})).text == "v1"
    assert b"cookie" not in site.received[-1][1]
    assert (await site.get("/v2.js", "script")).status_code == 404
    assert (await site.get("/", "document")).headers["cache-control"] == "max-age=600"


@pytest.mark.parametrize("folder", ["", "/spa"])
async def test_other_version_supplies_a_file(site: Site, folder: str) -> None:
    for _ in range(5):  # This tab was opened before the release, and has no cookie.
        assert (await site.get(f"{folder}/v1.js", "script")).text == "v1"
    await site.load("v2")
    script = await site.get(f"{folder}/v1.js", "script")

    assert (script.status_code, script.text) == (200, "v1")
    assert (await site.reported()).keys() <= {("", ""), ("part", ""), ("part", "404")}


async def test_plain_http_is_recognized_without_fetch_metadata(site: Site) -> None:
    await site.split(v1=50, v2=50)
    version = (await site.browser.get("/", headers=NAVIGATION)).text

    for _ in range(5):
        fetched = await site.browser.get("/", headers=BROWSER | {"accept": "text/html"})
        assert fetched.text == version
    for other in "v1", "v2":
        assert (await site.browser.get(f"/{other}.js?a", headers=BROWSER)).text == other


async def test_navigation_through_a_service_worker_is_a_page(site: Site) -> None:
    await site.split(v1=50, v2=50)
    versions = set()

    for _ in range(10):
        version = (await site.get("/", **NAVIGATION)).text
        fetched = await site.get("/", **BROWSER, accept="text/html")
        assert "waypost-" not in fetched.headers["set-cookie"]
        assert fetched.text == version
        assert (await site.get("/api", **BROWSER)).text == version
        versions.add(version)
    assert versions == {"v1", "v2"}


@pytest.mark.parametrize("suffix", ["js", "png"])
@pytest.mark.parametrize(
    "headers", [BROWSER, NAVIGATION | {"sec-purpose": "prefetch"}], ids=["worker", "prefetch"]
)
async def test_file_without_a_destination_comes_from_the_other_version(
    site: Site, headers: dict[str, str], suffix: str
) -> None:
    await site.load("v2")

    assert (await site.get(f"/spa/v1.{suffix}", **headers)).text == "v1"


async def test_page_of_the_only_version_expires_the_cookie(site: Site) -> None:
    await site.load("v1")
    await site.split(v1=0, v2=100)

    await site.get("/", "iframe")
    assert len(site.browser.cookies) == 2

    site.given_headers = [HTML, (b"etag", b'"1"')]
    etag = (await site.get("/given/200", "iframe")).headers["etag"]
    page = await site.get("/", "document", **{"if-none-match": etag})
    assert list(site.browser.cookies) == ["session"]
    assert page.headers["cache-control"] == "max-age=600"
    assert site.received[-1][1][b"if-none-match"] == b'"1"'


async def test_substitute_for_a_file_of_a_former_version_is_not_cached(site: Site) -> None:
    await site.load("v2")
    await site.split(v1=100, v2=0)

    assert (await site.get("/spa/v2.js", "script")).headers["cache-control"] == "no-store"
    assert (await site.get("/spa/v1.js", "script")).headers["cache-control"] == "max-age=600"


async def test_caller_cannot_mark_its_request_as_part_of_a_page(site: Site) -> None:
    await site.browser.get("/api", headers={"waypost-page": "1"})

    assert b"waypost-page" not in site.received[-1][1]


async def test_frames_forms_and_prefetches_stay_with_their_page(site: Site) -> None:
    await site.split(v1=75, v2=25)
    await site.load("v2")

    for _ in range(5):
        assert (await site.get("/", "iframe")).text == "v2"
        assert (await site.get("/", "document", **{"sec-purpose": "prefetch"})).text == "v2"
        assert (await site.browser.post("/", headers={"sec-fetch-dest": "document"})).text == "v2"


async def test_redirect_leads_to_its_own_version(site: Site) -> None:
    await site.split(v1=50, v2=50)
    site.browser.follow_redirects = True
    versions = set()

    for _ in range(10):
        page = await site.get("/moved", "document")
        assert page.status_code == 200
        assert (await site.get("/api")).text == page.text
        versions.add(page.text)
    assert versions == {"v1", "v2"}


async def test_redirect_loop_fails_its_load_and_draws_again(site: Site) -> None:
    await site.split(v1=50, v2=50)
    site.browser.follow_redirects = True

    for _ in range(4):
        assert (await site.get("/loop", "document")).text == "v1"

    hops = [version for version, _ in site.received[1:]].count("v2")
    assert hops
    assert (await site.reported())["failure", "redirect_loop"] == hops / 8


async def test_redirects_that_end_fail_no_load(site: Site) -> None:
    site.browser.follow_redirects = True

    for _ in range(2):
        assert (await site.get("/hops/7", "document")).status_code == 200

    assert await site.reported() == {("", ""): 2, ("part", ""): 14}


@pytest.mark.parametrize("destination", ["document", "empty"], ids=["form", "fetch"])
async def test_refused_login_counts_once_for_its_page(site: Site, destination: str) -> None:
    await site.get("/", "document")
    for _ in range(3):
        await site.browser.post("/login", headers={"sec-fetch-dest": destination})

    assert await site.reported() == {("", ""): 1, ("part", "403"): 3, ("failure", "403"): 1}


async def test_only_the_first_retry_stays_on_the_version(site: Site) -> None:
    await site.split(v1=75, v2=25)
    await site.load("v2")

    site.busy_responses = 2
    await site.get("/api")
    assert [version for version, _ in site.received[-3:]] == ["v2", "v2", "v1"]


async def test_affinity_key_outranks_the_cookie(site: Site) -> None:
    balancer = waypost.Balancer(str(site.server.native_address), key="x-user")
    async with proxy_url(balancer) as url, httpx2.AsyncClient(trust_env=False) as browser:
        version = (await browser.get(f"{url}/api", headers={"x-user": "ann"})).text
        await site.load("v1" if version == "v2" else "v2")
        browser.cookies = site.browser.cookies

        assert (await browser.get(f"{url}/api", headers={"x-user": "ann"})).text == version
        assert site.received[-1][1][b"cookie"] == b"session=1"


async def test_page_fails_once_and_all_of_its_requests_are_reported(site: Site) -> None:
    await site.get("/", "document")
    await site.get("/missing.png", "image")
    assert await site.reported() == {("", ""): 1, ("part", "404"): 2}

    for _ in range(3):
        await site.get("/missing.js", "script")
        await site.browser.post("/broken")
    assert await site.reported() == {
        ("", ""): 1,
        ("part", "404"): 8,
        ("part", "500"): 3,
        ("failure", "404"): 1,
        ("failure", "500"): 1,
    }
    routes = site.server.features.traffic.routes_of("orders")
    assert [(route.route, route.failures) for route in routes] == [("POST /broken", 3)]
    assert [b"waypost-page" in headers for _, headers in site.received] == [False] + [True] * 11


@pytest.mark.parametrize(("old", "canary"), [("v1", "v2"), ("v2", "v1")])
async def test_earlier_tab_stays_on_the_old_version_and_is_not_judged(
    site: Site, old: str, canary: str
) -> None:
    await site.start_canary(canary)

    assert await site.from_earlier_tab(FETCH | {"next-action": "1"}) == {old}
    assert await site.reported() == {("", ""): 1, ("part", ""): 8}

    await site.load(canary)
    assert (await site.browser.post("/api", headers=FETCH | {"next-action": "1"})).text == canary


async def test_earlier_tab_stays_on_the_old_version_after_the_acceptance(site: Site) -> None:
    await site.start_canary("v2")
    async with waypost.connect(str(site.server.native_address)) as registry:
        await registry.promote_rollout("orders", "v2")
    pool = router_of(site.balancer).routes["orders.waypost"].service.pool
    await wait_until(lambda: pool.canary is None, "the rollout has ended")

    assert await site.from_earlier_tab(FETCH | {"next-action": "1"}) == {"v1"}


async def test_canary_of_an_api_with_an_admin_page_gets_the_calls_of_other_pages(
    site: Site,
) -> None:
    await site.start_canary("v2")
    await site.get("/spa/admin", "document")
    await site.get("/api")

    assert await site.from_earlier_tab(FETCH | {"referer": "http://shop/spa/admin"}) == {"v1"}
    assert await site.from_earlier_tab(FETCH | {"referer": "http://shop/cart"}) == {"v1", "v2"}
    assert await site.from_earlier_tab(FETCH) == {"v1", "v2"}


async def test_form_of_a_cached_home_page_stays_on_the_old_version(site: Site) -> None:
    await site.start_canary("v2")
    from_home = FETCH | {"referer": "http://shop/"}
    form = from_home | {"sec-fetch-dest": "document", "sec-fetch-mode": "navigate"}

    assert await site.from_earlier_tab(form) == {"v1"}


async def test_earlier_tab_is_recognized_by_the_requests_of_new_pages(site: Site) -> None:
    await site.start_canary("v2")
    await site.get("/", "document")
    await site.get("/api")

    assert await site.from_earlier_tab(FETCH) == {"v1"}
    assert await site.from_earlier_tab({}) == {"v1", "v2"}


@pytest.mark.parametrize(("method", "path"), [("GET", "/act/v1"), ("POST", "/next/v1")])
async def test_old_tab_with_the_cookie_of_the_canary_is_served_if_nothing_ran(
    site: Site, method: str, path: str
) -> None:
    await site.start_canary("v2")
    await site.load("v2")

    response = await site.browser.request(method, path, headers=FETCH)
    assert (response.status_code, response.text) == (200, "v1")
    assert ("failure", "404") not in await site.reported()

    await site.browser.request(method, path.replace("v1", "v3"), headers=FETCH)
    assert (await site.reported())["failure", "404"] == 1


@pytest.mark.parametrize("destination", ["document", "empty"], ids=["form", "fetch"])
async def test_post_runs_once_and_then_goes_to_the_version_that_has_it(
    site: Site, destination: str
) -> None:
    headers = FETCH | {"sec-fetch-dest": destination}
    await site.start_canary("v2")
    await site.load("v1")
    await site.browser.post("/act/v1", headers=headers)
    await site.load("v2")
    site_calls = len(site.received)

    paths = ["/act/v1", "/act/v1", "/act/v2", "/given/405", "/given/410", "/given/410"]
    statuses = [(await site.browser.post(path, headers=headers)).status_code for path in paths]

    assert statuses == [404, 200, 200, 405, 410, 410]
    assert [version for version, _ in site.received[site_calls:]] == ["v2", "v1", *["v2"] * 4]
    assert "failure" not in {role for role, _ in await site.reported()}


async def test_lost_route_of_an_api_counts_as_a_call(site: Site) -> None:
    await site.start_canary("v2")
    headers = FETCH | {"referer": "http://shop/cart"}

    statuses = [(await site.browser.get("/act/v1", headers=headers)).status_code for _ in range(8)]

    assert (await site.reported())["", "404"] == statuses.count(404) > 0


async def test_shared_cache_may_store_only_the_files_of_a_canary(site: Site) -> None:
    await site.start_canary("v2")
    lasting = {
        "cache-control": "s-maxage=31536000",
        "cdn-cache-control": "max-age=600",
        "vercel-cdn-cache-control": "max-age=600",
        "surrogate-control": "max-age=600",
        "x-accel-expires": "600",
        "expires": "Fri, 01 Jan 2100 00:00:00 GMT",
    }
    forbidden = {"cache-control": "no-store", "x-accel-expires": "0"}
    cases = [
        ("200", "text/html", False),
        ("200", "text/x-component", False),
        ("200/user.png", "application/json", False),
        ("200", "", False),
        ("304", "", False),
        ("301/a.js", "", False),
        ("404/a.png", "image/png", False),
        ("200", "text/javascript; charset=utf-8", True),
        ("200", "image/avif", True),
        ("200/a.woff2", "application/octet-stream", True),
        ("304/a.css", "", True),
    ]

    for path, kind, is_file in cases:
        for given in lasting, {}:
            headers = given | ({"content-type": kind} if kind else {})
            site.given_headers = [(key.encode(), value.encode()) for key, value in headers.items()]
            seen = {}
            while len(seen) < 2:  # A bot sends no headers of a browser.
                got = (await site.browser.get(f"/given/{path}")).headers
                seen[site.received[-1][0]] = {name: got[name] for name in lasting if name in got}
            assert seen == {"v1": given, "v2": given if is_file else forbidden}, (path, kind)


async def test_canary_that_gets_every_call_is_not_cached_either(site: Site) -> None:
    await site.start_canary("v2")
    async with waypost.connect(str(site.server.native_address)) as registry:
        for name in "v1-a", "v1-b":
            await registry.drain("orders", name)
    pool = router_of(site.balancer).routes["orders.waypost"].service.pool
    await wait_until(lambda: not pool.shared_versions, "the old version gets no calls")
    site.given_headers = [(b"cache-control", b"max-age=600, no-transform")]

    response = await site.browser.get("/given/200")
    assert (response.text, response.headers["cache-control"]) == ("v2", "no-store, no-transform")
