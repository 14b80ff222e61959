"""Tests for the pages "Keys" and "Tokens and audit" in a real browser, on a secured cluster."""

import json
import re
import secrets
import socket
from base64 import b64encode
from collections.abc import Iterator
from typing import Any

import httpx2
import pytest
from playwright.sync_api import Browser, Locator, Page, expect

import waypost
from tests.support.browser import launched
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import WAYPOST, run_process
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.needs("consul")


class Registry:
    """A secured cluster, which the tests use through the node "a"."""

    def __init__(self, cluster: ClusterProcesses, secret: str) -> None:
        self.nodes = cluster.nodes
        self._secret = secret
        self.admin = self.allow("ann", "--admin")
        session = httpx2.get(f"http://{self.nodes['a'].http}/api/v1/session", timeout=TIMEOUT_S)
        self.url = f"https://127.0.0.1:{session.json()['https_port']}/"

    def run(self, *arguments: str) -> Any:
        where = ["--server", self.nodes["a"].address, "--secret-file", self._secret]
        result = run_process([*WAYPOST, *arguments, *where, "--json"])
        assert result.code == 0, result
        return json.loads(result.out)

    def allow(self, name: str, *options: str) -> str:
        return self.run("allow", name, *options)["waypost"].partition("@")[0]

    def send(self, method: str, path: str, token: str = "", **options: Any) -> httpx2.Response:
        headers = {"Authorization": f"Bearer {token or self.admin}"}
        return httpx2.request(
            method, self.url + path, headers=headers, verify=False, timeout=TIMEOUT_S, **options
        ).raise_for_status()

    def put(self, namespace: str, key: str, value: str) -> None:
        body = {"key": key, "value": value, "revision": 0}
        self.send("POST", f"api/v1/keys?namespace={namespace}", json=body)

    def open(self, page: Page, view: str, token: str = "") -> None:
        page.goto(f"{self.url}#/{view}")
        page.get_by_label("Token or connection string").fill(token or self.admin)
        page.keyboard.press("Enter")
        expect(page.get_by_role("button", name="Log out")).to_be_visible()


@pytest.fixture(scope="module")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    directory = tmp_path_factory.mktemp("cluster")
    secret = directory / "secret"
    secret.touch(0o600)
    secret.write_text(secrets.token_hex())
    options = "--secret-file", str(secret), "--https-port", "0", "--with", "consul"
    with ClusterProcesses(directory, *options) as cluster:
        yield Registry(cluster, str(secret))


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launched() as browser:
        yield browser


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    with browser.new_context(ignore_https_errors=True) as context:
        context.set_default_timeout(TIMEOUT_S * 1000)
        errors: list[object] = []
        context.on("weberror", lambda error: errors.append(error.error))
        yield context.new_page()
        assert not errors


def row(page: Page, text: str) -> Locator:
    return page.locator("tbody tr").filter(has_text=text)


def press(within: Locator, name: str) -> None:
    within.get_by_role("button", name=name, exact=True).click()


def test_edit_keeps_every_other_byte_or_is_refused(registry: Registry, page: Page) -> None:
    editable = {
        "crlf": b"\r\na\r\nb\r\n",
        "cr": b"a\rb",
        "lf": b"\n\na \n",
        "marks": "\ufeffa\0\x1b\u2028\x85😀\r\n".encode(),
        "large": b"line\r\n" * 3000,
    }
    refused = {"mixed": b"a\r\nb\n", "binary": b"\xff\xfea\0"}
    for name, value in (editable | refused | {"raced": b"old"}).items():
        registry.send("PUT", f"v1/kv/edit/{name}.txt?flags=7", content=value)
    registry.open(page, "keys?prefix=edit/")
    dialog = page.locator("dialog")

    for name, value in editable.items():
        press(row(page, f"/{name}.txt"), "Edit")
        dialog.locator("textarea").press("Control+End")
        page.keyboard.type("!")
        press(dialog, "Save")
        expect(dialog).to_be_hidden()
        (pair,) = registry.send("GET", f"v1/kv/edit/{name}.txt").json()
        assert (pair["Value"], pair["Flags"]) == (b64encode(value + b"!").decode(), 7), name

    for name, reason in ("mixed", "mixes line endings"), ("binary", "not UTF-8"):
        press(row(page, name), "Edit")
        expect(dialog).to_contain_text(reason)
        expect(dialog.get_by_role("button")).to_have_text(["Close"])
        press(dialog, "Close")
    expect(dialog.locator("textarea")).to_have_value(b64encode(refused["binary"]).decode())

    press(row(page, "raced"), "Edit")
    dialog.locator("textarea").fill("mine")
    registry.send("PUT", "v1/kv/edit/raced.txt", content=b"theirs")
    press(dialog, "Save")
    expect(dialog).to_contain_text("has changed since it was read")
    assert registry.send("GET", "v1/kv/edit/raced.txt?raw").content == b"theirs"


def test_dialog_reads_a_changed_key_again_and_keeps_the_text(
    registry: Registry, page: Page
) -> None:
    path = "v1/kv/race/a"
    registry.open(page, "keys?prefix=race/")
    dialog = page.locator("dialog")

    def overrule(action: str, refusal: str, theirs: str) -> None:
        press(dialog, action)
        expect(dialog.get_by_role("alert")).to_contain_text(refusal)
        press(dialog, "Read the key again")
        expect(dialog).to_contain_text(theirs)
        press(dialog, action)
        expect(dialog).to_be_hidden()

    press(page.locator("main"), "New key")
    dialog.locator("input").fill("race/a")
    dialog.locator("textarea").fill("first")
    registry.send("PUT", path, content=b"theirs")
    press(dialog, "Save")
    press(dialog, "Read the key again")
    expect(dialog).to_contain_text("theirs")
    dialog.locator("input").fill("race/b")  # Another name forgets what the dialog has read.
    expect(dialog).not_to_contain_text("theirs")
    dialog.locator("input").fill("race/a")
    overrule("Save", "already exists", "theirs")
    assert registry.send("GET", f"{path}?raw").text == "first"

    for method, theirs in ("PUT", "theirs"), ("DELETE", "has been deleted"):
        press(row(page, "race/a"), "Edit")
        expect(dialog).to_be_visible()  # Until the key is read, it has its previous content.
        dialog.locator("textarea").fill(f"after {method}")
        registry.send(method, path, content=b"theirs")
        overrule("Save", "has changed", theirs)
        assert registry.send("GET", f"{path}?raw").text == f"after {method}"

    press(row(page, "race/a"), "Delete")
    registry.send("PUT", path, content=b"theirs")
    overrule("Delete", "has changed", "theirs")
    expect(row(page, "race/a")).to_have_count(0)


def test_reader_sees_a_whole_value_and_who_holds_its_lock(registry: Registry, page: Page) -> None:
    worker = registry.allow("billing", "--keys", "jobs/")
    value = "0123456789" * 2000
    body = {"Name": "nightly", "TTL": "600s"}
    session = registry.send("PUT", "v1/session/create", worker, json=body).json()["ID"]
    registry.send("PUT", f"v1/kv/jobs/leader?acquire={session}", worker, content=value)
    (opened,) = registry.send("GET", f"v1/session/info/{session}", worker).json()

    registry.open(page, "keys", registry.allow("reader", "--keys-read", "jobs/"))
    holder = f"locked by nightly (identity billing, machine {opened['Node']}"
    expect(row(page, "jobs/leader")).to_contain_text(holder)
    press(row(page, "jobs/leader"), "View")
    expect(page.locator("dialog textarea")).to_have_value(value)


def test_native_lock_is_shown_and_outlasts_its_value(registry: Registry, page: Page) -> None:
    address = registry.run("allow", "reporter", "--keys", "native/")["waypost"]
    registry.open(page, "keys?prefix=native/")
    dialog = page.locator("dialog")
    report = row(page, "native/report")

    with waypost.connect(address) as client, client.lock("native/report", ttl=60):
        page.reload()
        expect(report).to_contain_text("Lock, held")
        machine = re.escape(socket.gethostname())
        expect(report).to_contain_text(
            re.compile(rf"locked by \S+ \(identity reporter, machine {machine}")
        )
        expect(report.get_by_role("button")).to_have_text(["Set a value"])

        report.get_by_role("button").press("Enter")
        expect(dialog.locator("textarea")).to_be_focused()
        page.keyboard.type("daily")
        dialog.get_by_role("button", name="Save").press("Enter")
        expect(report).to_contain_text("daily")
        assert [key.text for key in client.keys("native/")] == ["daily"]

        report.get_by_role("button", name="Delete").press("Enter")
        expect(dialog).to_contain_text("The holder keeps its lock.")
        dialog.get_by_role("button", name="Delete").press("Enter")
        expect(report).to_contain_text("Lock, held")
        assert client.key("native/report") is None

        page.get_by_role("button", name="中文").click()
        expect(report).to_contain_text("锁，已被持有")  # noqa: RUF001
        expect(report).to_contain_text("身份 reporter")
        page.get_by_label("前缀").focus()
        for key in "Tab", "Tab", "Enter":
            page.keyboard.press(key)
        expect(dialog).to_contain_text(re.compile("保存.*被 .* 锁定.*取消"))
        page.keyboard.press("Escape")
        expect(report.get_by_role("button", name="设置值")).to_be_focused()

    page.reload()
    expect(page.locator("main")).to_contain_text("没有你有权读取")


def test_dialogs_keep_their_namespace(registry: Registry, page: Page) -> None:
    for namespace in "blue", "green":
        registry.put(namespace, "color", namespace)
    registry.open(page, "keys?prefix=color")
    dialog = page.locator("dialog")

    expect(row(page, "color")).to_contain_text(["namespace blue", "namespace green"])
    press(row(page, "green"), "Delete")
    expect(dialog.locator("h2")).to_contain_text("color in the namespace green")
    press(dialog, "Delete")
    expect(row(page, "color")).to_contain_text(["namespace blue"])
    expect(row(page, "color")).to_have_count(1)

    page.get_by_label("Namespace", exact=True).select_option("blue")  # It has no service.
    page.wait_for_url("**namespace=blue")
    for leaves in True, False:
        press(page.locator("main"), "New key")
        expect(dialog.locator("h2")).to_contain_text("a new key in the namespace blue")
        if leaves:
            page.go_back()
            expect(dialog).to_be_hidden()
            page.go_forward()
            expect(page.get_by_label("Prefix")).to_have_value("")
    dialog.locator("input").fill("shade")
    press(dialog, "Save")
    expect(dialog).to_be_hidden()
    keys = registry.send("GET", "api/v1/keys?namespace=*&prefix=shade").json()["keys"]
    assert [each["namespace"] for each in keys] == ["blue"]


def test_pages_span_namespaces_and_survive_a_reload(registry: Registry, page: Page) -> None:
    puts = [{"KV": {"Verb": "set", "Key": f"many/{number:03}"}} for number in range(100)]
    for start in 0, 50:
        registry.send("PUT", "v1/txn", json=puts[start : start + 50])
    registry.put("last", "many/000", "")
    registry.open(page, "keys")
    main = page.locator("main")
    first = main.locator("tbody tr").first

    page.get_by_label("Prefix").fill("many/*")
    expect(main).to_contain_text("has no wildcards")
    page.get_by_label("Prefix").fill("many/ ")
    for text in "many/000", "many/050":
        expect(first).to_contain_text(text)
        press(main, "Next")
    expect(first).to_contain_text("namespace last")
    page.reload()
    expect(first).to_contain_text("namespace last")
    press(main, "Previous")
    expect(first).to_contain_text("many/050")


def test_grants_are_in_chinese(registry: Registry, page: Page) -> None:
    grants = "--viewer", "--namespace", "qa", "--operate", "pay", "--keys-read", "jobs/"
    registry.allow("wang", *grants)
    registry.open(page, "access")

    page.get_by_role("button", name="中文").click()

    expect(row(page, "ann").first).to_contain_text("全部权限")
    for phrase in "查看所在命名空间", "运维 qa/pay", "读取键 jobs/*", "默认命名空间 qa":
        expect(row(page, "wang").first).to_contain_text(phrase)


def test_tokens_are_current_and_outlast_the_quorum(registry: Registry, page: Page) -> None:
    registry.allow("shop", "--resolve", "orders")
    registry.open(page, "access")
    main = page.locator("main")
    identities = main.locator("section").first
    expect(main).to_contain_text("Read at")

    registry.run("rotate", "shop", "--old", "1h")
    expect(identities).to_contain_text("one token ends at")
    expect(main).not_to_contain_text("cannot confirm")

    others = [registry.nodes[name] for name in "bc"]
    for node in others:
        node.kill()
    try:
        expect(main).to_contain_text("cannot confirm this page")
        page.reload()
        expect(identities).to_contain_text("one token ends at")
        expect(main.locator("section").last).to_contain_text("shop")
    finally:
        for node in others:
            node.start()
    expect(main).not_to_contain_text("cannot confirm")
