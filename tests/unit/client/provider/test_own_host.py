"""The host of an instance that is registered without one."""

import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

import waypost
from tests.support.nodes import running_server
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from waypost._client.link.connection import NodeConnection
from waypost._client.provider import own_host
from waypost._server.app import _public_host


@pytest.mark.parametrize(
    ("listens_on", "registered"), [("0.0.0.0", "127.0.0.3"), ("127.0.0.1", "127.0.0.1")]
)
async def test_provider_on_node_host_registers_a_bound_address(
    caplog: pytest.LogCaptureFixture, listens_on: str, registered: str
) -> None:
    async with running_server() as node:
        node.node.settings = replace(node.node.settings, public_host="127.0.0.3")
        with socket.create_server((listens_on, 0)) as listener:
            async with waypost.connect(node.native_address, cache_dir=None) as client:
                registration = await client.register("orders", port=listener.getsockname()[1])

    assert registration.instance.host == registered
    assert ("other machines cannot reach it" in caplog.text) == (registered == "127.0.0.1")


async def test_loopback_address_in_a_remote_registry_is_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(NodeConnection, "local_host", "192.0.2.1")
    async with (
        running_server() as node,
        waypost.connect(node.native_address, cache_dir=None) as client,
    ):
        await client.register("orders", host="127.0.0.1", port=8000)

        await wait_until(
            lambda: "other machines cannot reach it" in caplog.text, "the warning is logged"
        )


def test_public_address_works_with_one_loopback_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(own_host, "_OTHER_LOOPBACK", "::1")  # macOS has no 127.0.0.2.
    connection: Any = SimpleNamespace(
        local_host="127.0.0.1", welcome=SimpleNamespace(public_host="127.0.0.3")
    )

    with socket.create_server(("0.0.0.0", 0)) as listener:
        assert own_host.default_host(connection, listener.getsockname()[1]) == "127.0.0.3"


@pytest.mark.parametrize(
    ("listens_on", "advertised", "expected"),
    [
        ("127.0.0.1", "127.0.0.1", ""),
        ("0.0.0.0", "localhost", ""),
        ("0.0.0.0", "node.invalid", "node.invalid"),
    ],
)
def test_public_host_is_the_advertised_host(
    listens_on: str, advertised: str, expected: str
) -> None:
    assert _public_host(listens_on, advertised) == expected


@pytest.mark.parametrize("has_global", [True, False])
@pytest.mark.parametrize(("is_dual", "expected"), [(False, "::1"), (True, "127.0.0.1")])
def test_ipv6_only_server_registers_ipv6_address(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_dual: bool, expected: str, has_global: bool
) -> None:
    (addresses := tmp_path / "if_inet6").write_text(f"{1:032x} 01 80 00 80 eth0\n" * has_global)
    monkeypatch.setattr(own_host, "_IPV6_ADDRESSES", addresses)
    connection: Any = SimpleNamespace(
        local_host="127.0.0.1", welcome=SimpleNamespace(public_host="")
    )

    with socket.create_server(
        ("::", free_port()), family=socket.AF_INET6, dualstack_ipv6=is_dual
    ) as server:
        assert own_host.default_host(connection, server.getsockname()[1]) == expected


def test_ipv6_only_server_without_ipv6_address_is_reported(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(own_host, "_global_ipv6_addresses", list)
    connection: Any = SimpleNamespace(
        local_host="127.0.0.2", welcome=SimpleNamespace(public_host="")
    )

    with socket.create_server(("::", free_port()), family=socket.AF_INET6) as server:
        own_host.default_host(connection, server.getsockname()[1])

    assert "accepts only IPv6" in caplog.text


def test_public_host_name_works_with_one_loopback_address(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # macOS assigns only 127.0.0.1 to its loopback interface.
    monkeypatch.setattr(own_host, "may_be_local", lambda host: host != "127.0.0.2")
    monkeypatch.setattr(own_host, "routed_address", lambda _: "127.0.0.3")
    connection: Any = SimpleNamespace(
        local_host="127.0.0.1", welcome=SimpleNamespace(public_host="node.invalid")
    )

    with socket.create_server(("127.0.0.1", free_port())) as local:
        port = local.getsockname()[1]
        assert own_host.default_host(connection, port) == "127.0.0.1"
        with socket.create_server(("127.0.0.3", port)):
            assert own_host.default_host(connection, port) == "node.invalid"


async def test_address_behind_nat_is_reported(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(NodeConnection, "local_host", "127.0.0.5")  # The node sees 127.0.0.1.
    async with (
        running_server() as node,
        waypost.connect(node.native_address, cache_dir=None) as client,
    ):
        monkeypatch.setattr(
            node.features.reachability._dialer.policy, "judge", lambda _: "registrant"
        )
        await client.register("orders", port=8000)

        await wait_until(lambda: "behind NAT" in caplog.text, "the warning is logged")
