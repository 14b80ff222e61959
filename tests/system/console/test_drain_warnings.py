"""The console and ``waypost drain`` warn when a drain sends the calls where they should not go."""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest
from playwright.sync_api import Locator, Page, expect

import waypost
from tests.support import releases
from tests.support.browser import chromium
from tests.support.nodes import server_in_thread
from tests.support.ports import free_port
from tests.support.processes import Cli, Process
from tests.support.routing import canary_rule, rejecting_rule, write_rule
from tests.support.waiting import poll_until
from waypost._apps.file.program_checks import is_in_use
from waypost._base.protocol.native.commands import Command, Register, SetHealth
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.app import ServerThread
from waypost.model import Instance


class Console(NamedTuple):
    node: ServerThread
    page: Page

    def write(self, *commands: Command) -> None:
        self.node.submit(self.node.server.registry.write(list(commands))).result()

    def start(self, service: str, *versions: str, rule: RoutingRule | None = None) -> None:
        """Register the instances i-0, i-1 and so on."""
        for number, version in enumerate(versions):
            self.write(Register(Instance(service, f"i-{number}", "127.0.0.1", 1, version=version)))
        if rule:
            self.node.submit(write_rule(self.node.server, service, rule)).result()

    def ask(self, service: str, instance_id: str = "i-0") -> Locator:
        self.page.goto("about:blank")
        url = f"http://{self.node.server.http_address}/"
        self.page.goto(f"{url}#/instance?service={service}&id={instance_id}")
        self.page.get_by_role("button", name="Drain", exact=True).click()
        dialog = self.page.locator("dialog")
        expect(dialog).to_contain_text(f"Drain: {service}/{instance_id}")
        return dialog


@pytest.fixture(scope="module")
def console() -> Iterator[Console]:
    with server_in_thread() as node, chromium() as page:
        yield Console(node, page)


@pytest.mark.parametrize(
    ("service", "rule", "target"),
    [
        ("rejecting", rejecting_rule("2"), "a rejected version (2)"),
        ("split", RoutingRule(shares={"1": 100, "2": 0}), "a version without a share (2)"),
        ("trying", canary_rule("2"), "the canary (2)"),
    ],
)
def test_drain_of_the_last_accepted_instance_warns(
    console: Console, tmp_path: Path, service: str, rule: RoutingRule, target: str
) -> None:
    console.start(service, "1", "2", rule=rule)

    expect(console.ask(service, "i-1").locator("strong.bad")).to_be_empty()
    expect(console.ask(service)).to_contain_text(f"all calls go to {target}")
    server = console.node.server.native_address
    drained = Cli(tmp_path).spawn("drain", service, "i-0", server=server)

    assert f"All calls to {service} now go to {target}" in drained.err


def test_open_dialog_warns_when_the_other_instances_fail(console: Console) -> None:
    console.start("failing", "1", "1")
    dialog = console.ask("failing")
    dialog.get_by_label("Reason").fill("patching")
    expect(dialog.locator("strong.bad")).to_be_empty()

    console.write(SetHealth("failing", "i-1", "critical"))

    expect(dialog).to_contain_text("the last usable instance of failing")
    expect(dialog.get_by_label("Reason")).to_have_value("patching")


def test_failure_just_before_the_confirmation_needs_another_one(console: Console) -> None:
    console.start("sudden", "1", "1")
    dialog = console.ask("sudden")
    # A hidden page does not refresh, so only the confirmation can notice the failure.
    console.page.evaluate("Object.defineProperty(document, 'hidden', { value: true })")
    console.write(SetHealth("sudden", "i-1", "critical"))

    dialog.get_by_role("button", name="Drain").click()

    expect(dialog).to_contain_text(re.compile("last usable instance.*confirm again"))
    record = console.node.server.node.catalog.find("sudden", "i-0")
    assert record is not None
    assert record.health == "passing"
    dialog.get_by_role("button", name="Drain").click()
    expect(console.page.locator("#done")).to_contain_text("sudden has no healthy instance left")


def test_command_of_an_earlier_release_warns() -> None:
    client = releases.command(releases.V1_1)
    node = [sys.executable, "-m", "waypost"]
    port = str(free_port())

    def run(*arguments: str) -> str:
        with Process([*client, *arguments, "--server", f"127.0.0.1:{port}"]) as command:
            result = command.wait()
        assert result.code == 0, result
        return result.err

    with Process([*node, "serve", "--port", port, "--http-port", "0", "--dns-port", "0"]):
        poll_until(lambda: is_in_use(int(port)))
        with waypost.connect(f"127.0.0.1:{port}", cache_dir=None) as registry:
            for name in "a", "b":
                registry.register("orders", id=name, host="127.0.0.1", port=1, ttl=0)

            assert "no healthy instance" not in run("drain", "orders", "a")
            assert "orders has no healthy instance left" in run("drain", "orders", "b")
