"""Tests for the console's login in a real browser, on a secured cluster of three nodes."""

import json
import re
import secrets
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx2
import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.browser import VIEWS, faults_of, launched
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import WAYPOST, Cli, run_process
from tests.support.waiting import TIMEOUT_S
from waypost._cli.ui import PageServer, RegistryHttp

INSTANCE = "#/instance?service=orders&id=orders-1"
CONSOLE = {"X-Waypost-Console": "1"}


class Secured:
    """A secured cluster with one instance, and the HTTPS URL of each node."""

    def __init__(self, cluster: ClusterProcesses, secret: Path) -> None:
        self.nodes = cluster.nodes
        self.directory = secret.parent
        self._secret = secret
        self.admin = self.allow("ann", "--admin")
        self.bearer = {"Authorization": f"Bearer {self.admin.partition('@')[0]}"}
        url = f"{self.url('a')}api/v1/services/orders/instances/orders-1"
        body = {"host": "127.0.0.2", "port": 1, "ttl": 0}
        httpx2.put(
            url, json=body, headers=self.bearer, verify=False, timeout=TIMEOUT_S
        ).raise_for_status()

    def run(self, *arguments: str) -> str:
        where = ["--server", self.nodes["a"].address, "--secret-file", str(self._secret)]
        result = run_process([*WAYPOST, *arguments, *where, "--json"])
        assert result.code == 0, result
        return result.out

    def allow(self, name: str, *options: str) -> str:
        return json.loads(self.run("allow", name, *options))["waypost"]

    def url(self, node: str) -> str:
        session = httpx2.get(
            f"http://{self.nodes[node].http}/api/v1/session", timeout=TIMEOUT_S
        ).json()
        return f"https://127.0.0.1:{session['https_port']}/"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    directory = tmp_path_factory.mktemp("cluster")
    secret = directory / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex())
    options = "--secret-file", str(secret), "--https-port", "0"
    with ClusterProcesses(directory, *options) as processes:
        yield Secured(processes, secret)


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launched("--host-resolver-rules=MAP registry.test 127.0.0.1") as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    """Return a page of a phone's size, in a browser without cookies."""
    size = {"width": 400, "height": 800}
    with browser.new_context(ignore_https_errors=True, viewport=size) as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        errors: list[object] = []
        context.on("weberror", lambda error: errors.append(error.error))
        yield context.new_page()
        assert not errors


def submit(page: Page, token: str) -> None:
    page.get_by_label("Token or connection string").fill(token)
    page.keyboard.press("Enter")


def log_in(page: Page, url: str, token: str) -> None:
    page.goto(url)
    submit(page, token)
    expect(page.get_by_role("button", name="Log out")).to_be_visible()


def test_login_and_logout_apply_to_every_node(cluster: Secured, page: Page) -> None:
    a, b, c = map(cluster.url, "abc")
    page.goto(a + INSTANCE)
    submit(page, "wrong")
    expect(page.locator("main").get_by_role("alert")).to_contain_text("The token is unknown")
    assert faults_of(page) == []
    submit(page, f"WAYPOST={cluster.admin}")
    expect(page.locator("h1")).to_contain_text("orders-1")
    expect(page.locator("header")).to_contain_text("ann")

    (cookie,) = page.context.cookies()
    assert (cookie["httpOnly"], cookie["secure"], cookie["sameSite"]) == (True, True, "Strict")
    assert cookie["name"].startswith("__Host-")
    stored = page.evaluate("JSON.stringify([document.cookie, localStorage, sessionStorage])")
    assert cluster.admin.partition("@")[0] not in stored + cookie["value"]
    page_key = page.evaluate("localStorage.waypostPageKey")
    copied = {"X-Waypost-Console": page_key, "Cookie": f"{cookie['name']}={cookie['value']}"}

    def status_at(url: str) -> int:
        return httpx2.get(
            f"{url}api/v1/audit", headers=copied, verify=False, timeout=TIMEOUT_S
        ).status_code

    other = page.context.new_page()
    other.goto(a + INSTANCE)
    expect(other.locator("h1")).to_contain_text("orders-1")
    assert [*map(status_at, (a, b, c))] == [200] * 3

    page.get_by_role("button", name="Log out").click()
    expect(page.locator("main")).to_contain_text("You have logged out")
    expect(other.locator("main")).to_contain_text("Your session has ended")
    assert page.context.cookies() == []
    cluster.run("audit", "--compare")  # Every node applies the log before it responds.
    assert [*map(status_at, (a, b, c))] == [401] * 3
    assert any(
        '"log-out"' in line and '"ann"' in line for line in cluster.run("audit").splitlines()
    )


def test_each_port_of_a_host_keeps_its_own_session(cluster: Secured, page: Page) -> None:
    log_in(page, cluster.url("a") + "#/keys", cluster.admin)
    page.get_by_role("button", name="New key").click()
    page.get_by_label("Key", exact=True).fill("draft")

    other = page.context.new_page()
    log_in(other, cluster.url("b"), cluster.allow("tim", "--viewer"))
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_role("row", name="draft")).to_be_visible()
    other.reload()
    other.get_by_role("button", name="Log out (tim)").click()
    expect(other.locator("main")).to_contain_text("You have logged out")

    page.reload()
    expect(page.get_by_role("button", name="Log out (ann)")).to_be_visible()


def test_login_page_is_in_chinese(cluster: Secured, page: Page) -> None:
    token = cluster.allow("li", "--viewer")
    page.goto(cluster.url("a"))
    page.get_by_role("button", name="中文").click()
    field, main = page.get_by_label("令牌或连接字符串"), page.locator("main")
    for text, refusal in {
        "wrong": "令牌无效",
        token.partition("@")[0][:-3]: "令牌不完整",
        "WAYPOST=@token": "指向一个文件",
        "jwt:/run/jwt@127.0.0.1:1": "使用 JWT 文件登录",
        "WAYPOST=": "文本中没有令牌",
        "waypost allow li": "既不是令牌",
        "127.0.0.1:1": "只有地址",
    }.items():
        field.fill(text)
        field.press("Enter")
        expect(main.get_by_role("alert")).to_contain_text(refusal)

    field.fill(token)
    field.press("Enter")
    expect(page.get_by_role("button", name="退出登录")).to_be_visible()
    cluster.run("rotate", "li", "--old", "1s")
    expect(main).to_contain_text("令牌已过期")


def test_session_follows_grants_and_ends_on_revocation(cluster: Secured, page: Page) -> None:
    log_in(page, cluster.url("b") + "#/access", cluster.allow("bob", "--viewer"))
    expect(page.locator("main")).to_contain_text("view everything")
    cluster.run("allow", "bob", "--resolve", "orders", "--replace", "--anyway")
    page.reload()
    expect(page.locator("main")).to_contain_text("waypost allow bob --add --viewer")
    cluster.run("revoke", "bob", "--yes")
    expect(page.locator("main")).to_contain_text("Your session has ended")
    expect(page.locator("header")).not_to_contain_text("bob")


def test_session_ends_when_its_token_expires(cluster: Secured, page: Page) -> None:
    log_in(page, cluster.url("c") + INSTANCE, cluster.allow("eve", "--viewer"))
    newer = json.loads(cluster.run("rotate", "eve", "--old", "1s"))["waypost"]
    expect(page.locator("main")).to_contain_text("Your session has ended")
    expect(page.locator("main")).to_contain_text("The token of 'eve' has expired")
    submit(page, newer)
    expect(page.locator("h1")).to_contain_text("orders-1")


def test_viewer_sees_every_view_behind_a_proxy(cluster: Secured, page: Page) -> None:
    origin = f"http://{cluster.nodes['a'].http}"
    page.route("**", lambda route: route.abort())
    page.route(
        f"{origin}/below/**",
        lambda route: route.continue_(url=route.request.url.replace("/below", "")),
    )
    page.goto(f"{origin}/below/api/v1/services")
    page.get_by_role("link", name="Open the console").click()
    submit(page, cluster.allow("vic", "--viewer"))
    expect(page.get_by_role("button", name="Log out")).to_be_visible()
    refused: list[str] = []
    page.on("response", lambda each: each.status in (401, 403) and refused.append(each.url))
    for view in VIEWS:
        page.goto(f"{origin}/below/#/{view}")
        page.reload()  # Otherwise, the previous view could satisfy the expectation.
        expect(page.locator("main h1")).to_be_visible()
    assert refused == []
    expect(page.locator("header nav")).to_contain_text("ClusterTokens and audit")  # No keys.


def test_page_on_another_port_cannot_use_the_session(cluster: Secured, page: Page) -> None:
    """Another port is the same site, so the browser does attach a SameSite=Strict cookie."""

    class Blank(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()

    url, attacker = f"http://{cluster.nodes['a'].http}/", cluster.allow("mallory", "--viewer")
    log_in(page, url, cluster.admin)
    cookies = page.context.cookies()
    attacks = {
        "api/v1/services/orders/instances/orders-1/drain": {"deadline": 0},
        "api/v1/session": {"token": attacker},
    }
    with ThreadingHTTPServer(("127.0.0.1", 0), Blank) as hostile:
        threading.Thread(target=hostile.serve_forever, daemon=True).start()
        page.goto(f"http://127.0.0.1:{hostile.server_port}/")
        hostile.shutdown()
    post = """([url, body, more]) =>
        fetch(url, { method: "POST", credentials: "include", body, ...more })
        .then(() => "sent", () => "blocked")"""
    for path, body in attacks.items():
        request = [url + path, json.dumps(body)]
        assert page.evaluate(post, [*request, {"mode": "no-cors"}]) == "sent"
        assert page.evaluate(post, [*request, {"headers": CONSOLE}]) == "blocked"

    assert page.context.cookies() == cookies
    orders = httpx2.get(f"{url}api/v1/services/orders", headers=cluster.bearer, timeout=TIMEOUT_S)
    assert [each["health"] for each in orders.json()["instances"]] == ["passing"]


def test_cookie_that_another_port_receives_is_useless(cluster: Secured, page: Page) -> None:
    received: list[str] = []

    class Application(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            received.append(self.headers["Cookie"])
            self.send_response(200)
            self.send_header("content-type", "text/html")
            self.end_headers()

    url = f"http://{cluster.nodes['a'].http}/"
    log_in(page, url, cluster.admin)
    with ThreadingHTTPServer(("127.0.0.1", 0), Application) as application:
        threading.Thread(target=application.serve_forever, daemon=True).start()
        page.goto(f"http://127.0.0.1:{application.server_port}/")
        application.shutdown()

    assert received[0].startswith("__Host-waypost-")
    assert page.evaluate("localStorage.length") == 0
    headers = CONSOLE | {"Cookie": received[0]}
    assert httpx2.get(f"{url}api/v1/audit", headers=headers, timeout=TIMEOUT_S).status_code == 401


def test_plain_http_page_has_no_form_and_links_to_https(cluster: Secured, page: Page) -> None:
    page.goto(f"http://{cluster.nodes['a'].http}/{INSTANCE}".replace("127.0.0.1", "registry.test"))
    expect(page.locator("main")).to_contain_text("Logging in requires HTTPS")
    expect(page.locator("input")).to_have_count(0)
    page.get_by_role("link", name="Open this page over HTTPS").click()
    submit(page, cluster.admin)
    expect(page.locator("h1")).to_contain_text("orders-1")


def test_ui_command_works_in_several_tabs_of_one_browser(
    cluster: Secured, browser: Browser, page: Page
) -> None:
    token = cluster.allow("anne", "--admin", "--namespace", "qa")
    with ThreadPoolExecutor(1) as thread:  # Playwright runs an event loop in this thread.
        registry = thread.submit(RegistryHttp, token).result()
    with PageServer(0, registry) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        # The instance has no namespace, so the token's default must not apply to its name.
        instance = f"http://{proxy.host}/{INSTANCE}", "127.0.0.2:1"
        link = proxy.link
        for url, text in ((link, "Services"), (link, "Services"), instance):
            tab = page.context.new_page()
            tab.goto(url)
            expect(tab.locator("main")).to_contain_text(text)
            expect(tab.locator("header")).to_contain_text("ann")
            tab.close()
        with browser.new_page() as other_browser_tab:
            other_browser_tab.goto(link)
            expect(other_browser_tab.locator("main")).to_contain_text("needs its own link")
        proxy.shutdown()


def test_ui_command_logs_in_with_a_data_directory(
    cluster: Secured, page: Page, tmp_path: Path
) -> None:
    with Cli(tmp_path).start("ui", "--data-dir", str(cluster.directory / "a")) as ui:
        page.goto(ui.wait_for_event("ready")["url"])
        expect(page.locator("main")).to_contain_text("orders")
        expect(page.locator("header")).to_contain_text("operator")
        page.goto("about:blank")  # The console would otherwise poll the stopped proxy.


def test_namespaces_and_declared_services(cluster: Secured, page: Page, tmp_path: Path) -> None:
    config, url = tmp_path / "waypost.toml", cluster.url("a")
    config.write_text(
        "source = 'shop-repo'\n"
        '[services."staging/ratings"]\nmin_instances = 2\n'
        "rollout = { steps = [10, 100], automatic = true }\n"
        "calls.deadline = '1500ms'\n"
        '[services."staging/mail"]\n[services."prod/ratings"]\n'
    )
    cluster.run("apply", str(config))
    httpx2.put(
        f"{url}api/v1/services/staging/ratings/instances/r-1",
        json={"host": "127.0.0.2", "port": 1, "ttl": 0},
        headers=cluster.bearer,
        verify=False,
        timeout=TIMEOUT_S,
    ).raise_for_status()
    log_in(page, url, cluster.allow("dev", "--namespace", "staging", "--viewer"))
    main, rows = page.locator("main"), page.locator(".services tbody tr")
    menu = page.get_by_label("Namespace")

    expect(rows).to_have_text(
        [re.compile("staging/mail.*down"), re.compile("staging/ratings.*degraded")]
    )
    assert faults_of(page) == []
    page.locator(".services").get_by_role("link", name="staging/ratings").click()
    expect(page.locator(".declaration")).to_contain_text(re.compile("shop-repo.*2.*automatic.*10%"))
    expect(main.get_by_text('deadline = "1.5s"')).to_have_count(2)  # The history has it too.
    expect(main).to_contain_text("Below its minimum of 2")
    assert faults_of(page) == []

    expect(menu).not_to_contain_text("prod")
    page.get_by_role("button", name="Log out").click()
    expect(page.get_by_role("button", name="Log out")).to_be_hidden()
    log_in(page, url, cluster.allow("lead", "--viewer"))
    menu.select_option("prod")
    expect(rows).to_have_text([re.compile("prod/ratings.*down")])
    page.get_by_role("link", name="History").click()
    page.reload()
    expect(main).to_contain_text("No changes")
    menu.select_option("No namespace")
    page.get_by_role("link", name="orders", exact=True).first.click()
    expect(page.locator(".instances")).to_contain_text("orders-1")
    page.go_back()
    page.go_back()
    expect(menu).to_have_value("prod")


def test_session_survives_restart_and_login_needs_no_quorum(cluster: Secured, page: Page) -> None:
    a, b, c = cluster.nodes.values()
    # These nodes get other ports when they restart, and so the page gets another storage.
    page.add_init_script("if (location.host) localStorage.waypostPageKey = 'kept'")
    log_in(page, cluster.url("a"), cluster.admin)
    page.goto("about:blank")
    for node in (c, b, a):
        node.stop()
    try:
        a.start()
        page.goto(cluster.url("a"))
        expect(page.locator("#alarm")).to_contain_text("Writes are unavailable")
        with page.expect_event("dialog") as warning:
            page.get_by_role("button", name="Log out").click()
        assert "the session stays valid" in warning.value.message
        warning.value.accept()
        submit(page, cluster.admin)
        expect(page.locator("#alarm")).to_contain_text("Writes are unavailable")
    finally:
        for node in (b, c):
            node.begin()
        for node in (b, c):
            node.wait_ready()
