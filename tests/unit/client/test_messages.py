"""The client's errors name their cause, and its warnings get a line when their state ends."""

import logging
import secrets
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, connection_string_for
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.os.renewable import Renewable
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native import wire
from waypost._cli.main import run
from waypost._client.link.connection import NodeConnection
from waypost._client.provider.command_sender import CommandSender
from waypost._client.provider.registration import refusal_of, withdraw
from waypost._client.registry import core_of

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "data"), http_port=None) as server:
        yield server


@pytest.fixture
async def shop(node: LocalServer) -> str:
    token = await allow(node, "shop", resolve=("orders",), keys=("shop/",))
    return connection_string_for(node, token)


async def warned(caplog: pytest.LogCaptureFixture, text: str) -> None:
    def is_logged() -> bool:
        return any(text in r.getMessage() and r.levelno == logging.WARNING for r in caplog.records)

    await wait_until(is_logged, lambda: f"{text!r} is in {caplog.text}")


async def test_timeout_of_a_watch_names_the_limit(
    shop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "WATCHES_PER_CONNECTION_MAX", 0)
    async with waypost.connect(shop, cache_dir=None, timeout=0.5) as registry:
        for watched in registry.service("orders"), registry.settings("shop/"):

            async def names_the_limit(watched: Any = watched) -> bool:
                with pytest.raises(waypost.Unavailable) as caught:
                    await watched.ready()
                return "already has 0" in str(caught.value)

            await wait_until(names_the_limit, "the node's refusal is in the error")


async def test_recovery_after_a_rotation_is_logged_like_the_loss(
    node: LocalServer, shop: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (file := tmp_path / "token").write_text(shop)
    async with waypost.connect(f"@{file}", cache_dir=None) as registry:
        await registry.resolve("orders")
        assert "Connected" not in caplog.text

        token = secrets.token_hex()
        await administer(node, "rotate", "shop", sha256=sha256_of(token), ms=1)
        await warned(caplog, "Lost the connection")
        file.write_text(connection_string_for(node, token))
        await warned(caplog, "Connected to the registry")


async def test_denied_registration_is_logged_when_it_succeeds(
    node: LocalServer, shop: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with waypost.connect(shop, cache_dir=None, timeout=0.3) as registry:
        await registry.register("orders", port=1, host="127.0.0.1", id="o1")
        await warned(caplog, "is not registered yet")
        assert "registered now" not in caplog.text

        await administer(node, "allow", "shop", Grants(register=("orders",)), replaces=True)
        await warned(caplog, "o1 is registered now")


@pytest.mark.parametrize("may_register", [(), ("web",)], ids=["nothing", "another service"])
async def test_denied_instance_is_neither_drained_nor_called_registered(
    node: LocalServer,
    may_register: tuple[str, ...],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(NodeConnection, "local_host", "192.0.2.1")  # The node seems remote.
    web = connection_string_for(node, await allow(node, "web", register=may_register))
    async with waypost.connect(web, cache_dir=None, timeout=0.3) as registry:
        registration = await registry.register("orders", port=1, host="127.0.0.1")
        await wait_until(lambda: refusal_of(registration) is not None, "the node has refused it")
        core_of(registry).session.timeout_s = TIMEOUT_S
        await core_of(registry).close(drain=1)

    assert registration.state == "left"
    assert "Could not drain" not in caplog.text
    assert "loopback" not in caplog.text


async def test_instance_with_an_unknown_outcome_is_not_withdrawn(
    node: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(CommandSender, "_on_outcome", lambda *_: None)  # The response is lost.
    orders = connection_string_for(node, await allow(node, "orders"))
    async with waypost.connect(orders, cache_dir=None, timeout=0.3) as registry:
        registration = await registry.register("orders", port=1, host="127.0.0.1")
        await wait_until(lambda: node.node.catalog.service("orders"), "the node has stored it")

        assert not await withdraw(registration)
        assert registration.state == "pending"


async def test_replacement_of_a_cached_result_is_logged(
    node: LocalServer, shop: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    admin = connection_string_for(node)
    async with waypost.connect(admin, cache_dir=None) as registry:
        await registry.register("orders", port=1, host="127.0.0.1", ttl=0)
    async with waypost.connect(shop, cache_dir=tmp_path / "cache") as registry:
        assert (await registry.resolve("orders")).instances

    async with waypost.connect(shop, cache_dir=tmp_path / "cache") as registry:
        core = core_of(registry)
        loop = core.session.client_loop
        loop.soon(lambda: core.channel.suspend("the test has cut the link"))
        assert (await registry.resolve("orders")).source == "disk"
        await warned(caplog, "Using a cached result for orders")

        loop.soon(core.channel.resume)
        await registry.resolve("orders", consistency="linearizable")
        await warned(caplog, "The cached result for orders is replaced")


def test_repaired_file_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (file := tmp_path / "number").write_text("1")
    number = Renewable([str(file)], lambda: int(file.read_text()))
    for text, value in ("1", 1), ("22", 22), ("bad", 22), ("4444", 4444):
        file.write_text(text)
        assert number.current() == value

    assert [message.split()[0] for message in caplog.messages] == ["Keeping", "Loaded"]


@pytest.mark.parametrize(
    "register",
    [
        lambda **more: waypost.asgi.registered(print, "orders", **more),
        lambda **more: waypost.wsgi.registered(print, "orders", **more),
        lambda **more: waypost.gunicorn.registered("orders", **more),
        lambda **more: waypost.instrument("orders", **more),
    ],
)
def test_mtls_option_names_the_command(register: Callable[..., object]) -> None:
    with pytest.raises(TypeError, match="waypost run orders --mtls"):
        register(mtls=True)


def test_key_set_suggests_put(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr("sys.argv", ["waypost", "key", "set", "a", "b"])

    assert run() == 64
    assert "Did you mean 'put'?" in capsys.readouterr().err
