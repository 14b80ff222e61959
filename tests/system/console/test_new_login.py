"""Logins that lead back to the page: after a session's end, in another browser, and from afar."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from tests.support.browser import faults_of, launched
from tests.support.namespaces import run_in_namespace
from tests.support.nodes import secured_config, server_in_thread
from tests.support.secured import allow, connection_string_for
from tests.support.waiting import TIMEOUT_S
from waypost._cli.ui import PageServer, RegistryHttp
from waypost._server.app import ServerThread
from waypost._server.features.access.console_logins import SESSION_S

SECRET = "an unsaved secret"
READABLE = """JSON.stringify([
    document.documentElement.outerHTML, localStorage, sessionStorage, history.state,
    [...document.querySelectorAll("input, textarea")].map((each) => each.value),
])"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launched() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with browser.new_context() as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        errors: list[object] = []
        context.on("weberror", lambda error: errors.append(error.error))
        yield context.new_page()
        assert not errors


@pytest.fixture
def node(tmp_path: Path) -> Iterator[ServerThread]:
    with server_in_thread(secured_config(tmp_path / "data")) as node:
        yield node


def token_for(node: ServerThread, name: str) -> str:
    return node.submit(allow(node.server, name, register=(), resolve=(), keys=("db/*",))).result()


def submit(page: Page, label: str, text: str) -> None:
    page.get_by_label(label, exact=True).fill(text)
    page.keyboard.press("Enter")


def test_text_outlasts_an_expired_session_only_for_its_author(
    node: ServerThread, page: Page, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann, bob = token_for(node, "ann"), token_for(node, "bob")
    dialog, main = page.locator("dialog"), page.locator("main")

    def expire_and_save() -> None:
        wall_ms = node.server.node.wall_ms
        monkeypatch.setattr(node.server.node, "wall_ms", lambda: wall_ms() + SESSION_S * 1000)
        # The page may notice the end first, and then has no form.
        page.evaluate("document.querySelector('dialog form')?.requestSubmit()")
        expect(main).to_contain_text("Your session has ended")
        expect(main).to_contain_text("log in as ann")
        assert SECRET not in page.evaluate(READABLE)
        assert "db/password" not in page.evaluate(READABLE)

    page.goto(f"http://{node.server.http_address}/#/keys")
    submit(page, "Token or connection string", ann)
    page.get_by_role("button", name="New key").click()
    dialog.locator("input").fill("db/password")
    dialog.locator("textarea").fill(SECRET)
    expire_and_save()
    for language in "中文", "English":
        page.get_by_role("button", name=language).click()
    submit(page, "Token or connection string", ann)
    expect(dialog.locator("textarea")).to_have_value(SECRET)
    expect(dialog.locator("textarea")).to_be_focused()
    dialog.get_by_role("button", name="Save").click()  # It would fail if the key existed.
    expect(dialog).to_be_hidden()
    expect(main.locator("tbody")).to_contain_text(SECRET)

    page.get_by_role("button", name="Edit").click()
    dialog.locator("textarea").fill("a second draft")
    expire_and_save()
    submit(page, "Token or connection string", bob)
    expect(page.get_by_role("button", name="Log out (bob)")).to_be_visible()
    expect(main.locator("tbody")).to_contain_text(SECRET)
    assert "a second draft" not in page.evaluate(READABLE)


def test_copied_link_opens_in_another_browser_with_a_new_code(
    node: ServerThread,
    page: Page,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = connection_string_for(node.server, token_for(node, "ann"))
    with ThreadPoolExecutor(1) as thread:  # Playwright runs an event loop in this thread.
        registry = thread.submit(RegistryHttp, server).result()
    main = page.locator("main")

    def new_link() -> str:
        page.get_by_role("button", name="Print a new link").press("Enter")
        expect(main).to_contain_text("The terminal now shows a new link")
        return capsys.readouterr().out.split()[-1]

    with PageServer(0, registry) as proxy:
        threading.Thread(target=proxy.serve_forever, args=[0.01], daemon=True).start()
        used, copied = proxy.link, f"http://{proxy.host}/#/keys?prefix=db%2F"
        assert proxy.redeem(used.partition("#code=")[2])

        page.goto(copied)
        submit(page, "New link", used)
        expect(main.get_by_role("alert")).to_contain_text("has been used")
        assert faults_of(page) == []
        page.get_by_role("button", name="Print a new link").press("Enter")
        expect(main).to_contain_text("Run 'waypost ui' again")
        monkeypatch.setattr("sys.stdout.isatty", lambda: True)
        submit(page, "New link", new_link())
        expect(page.get_by_label("Prefix")).to_have_value("db/")

        # The address bar takes the link too.
        page.evaluate("localStorage.clear()")
        page.reload()
        page.goto(new_link())
        expect(page.get_by_label("Prefix")).to_have_value("db/")
        assert page.url == copied
        page.close()
        proxy.shutdown()


@pytest.mark.outside_gate("It starts its own network, node and browser.")
def test_login_over_https_from_another_machine(tmp_path: Path) -> None:
    result = run_in_namespace("tests.system.console.remote_login", tmp_path)

    assert result.code == 0
