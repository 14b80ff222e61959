"""Tests for the rules that limit which registered addresses a node may connect to."""

import asyncio
import socket
from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.waiting import wait_until
from waypost._client.probes.dialing import NotDialled
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import (
    CONNECTIONS_PER_ADDRESS_MAX,
    Dialer,
)
from waypost.errors import Invalid

EVERYWHERE = ["0.0.0.0/0", "::/0"]
FORMS = (
    "{0}",
    "::ffff:{0}",
    "::ffff:0:{0}",
    "::{0}",
    "64:ff9b::{0}",
    "64:ff9b:1::{0}",
    "2001:db8:64::{0}",  # NAT64 with a network-specific prefix.
    "2002:{1:x}:{2:x}::1",
)
"""The notations of an IPv4 address, including the IPv6 addresses that are routed to it."""


async def reached(dialer: Dialer, host: str, registered_from: str = "") -> str:
    """Return the address that the dialer connects to first, or "" if it refuses."""

    async def connect(address: str) -> str:
        return address

    try:
        return await dialer.dial(host, registered_from, connect)
    except NotDialled:
        return ""


async def reaches(
    host: str,
    registered_from: str = "",
    *,
    allow: Collection[str] | None = None,
    own_host: str = "",
) -> bool:
    dialer = Dialer(AllowedAddresses(allow, own_host=own_host))
    return bool(await reached(dialer, host, registered_from))


@pytest.mark.parametrize("own_host", ["", "10.0.0.1"])
@pytest.mark.parametrize("allow", [None, EVERYWHERE])
async def test_metadata_and_link_local_addresses_are_always_blocked(
    allow: Collection[str] | None, own_host: str
) -> None:
    for address in ("169.254.169.254", "100.100.100.200", "168.63.129.16", "169.254.170.2"):
        number = int(IPv4Address(address))
        for form in FORMS:
            host = form.format(address, number >> 16, number & 0xFFFF)
            assert not await reaches(host, host, allow=allow, own_host=own_host), host
    for host in ("fe80::1%eth0", "fd00:ec2::254", "fd20:ce::254", "169.254.1.1", "0.0.0.0", "::"):
        assert not await reaches(host, host, allow=allow, own_host=own_host), host


@pytest.mark.slow
@given(st.integers(1 << 24, (224 << 24) - 1).map(IPv4Address), st.sampled_from(FORMS[:5]))
def test_ipv4_address_gets_the_same_verdict_in_every_notation(
    address: IPv4Address, form: str
) -> None:
    allowed = AllowedAddresses()
    number = int(address)

    written = form.format(address, number >> 16, number & 0xFFFF)

    if form != "::{0}":  # This deprecated form is not routed.
        assert allowed.judge(written) == allowed.judge(str(address))


async def test_loopback_registry_may_connect_anywhere() -> None:
    for host in ("10.0.0.1", "127.0.0.1", "::1", "2001:db8::1", "::ffff:10.0.0.1", "1.1.1.1"):
        assert await reaches(host)
        assert await reaches(host, "127.0.0.1")


async def test_check_allow_restricts_a_loopback_registry() -> None:
    allow = ["10.0.0.0/8", "::1"]

    assert await reaches("10.9.8.7", allow=allow)
    assert await reaches("::1", allow=allow)
    assert not await reaches("127.0.0.1", "127.0.0.1", allow=allow)
    assert not await reaches("192.168.0.1", allow=allow)
    with pytest.raises(Invalid, match="not a valid network"):
        AllowedAddresses(["10.0.0.0/33"])


async def test_public_registry_connects_only_to_the_registrant() -> None:
    for registrant in ("10.0.0.7", "::ffff:10.0.0.7"):
        assert await reaches("10.0.0.7", registrant, own_host="10.0.0.1")
        assert await reaches("::ffff:10.0.0.7", registrant, own_host="10.0.0.1")
        for host in ("10.0.0.8", "10.0.0.1", "127.0.0.1", "::1"):
            assert not await reaches(host, registrant, own_host="10.0.0.1")
    assert not await reaches("10.0.0.7", own_host="10.0.0.1")
    assert await reaches("10.1.0.8", "10.0.0.7", allow=["10.1.0.0/16"], own_host="10.0.0.1")
    assert await reaches("10.0.0.7", "10.0.0.7", allow=["10.1.0.0/16"], own_host="10.0.0.1")


async def test_empty_allow_list_blocks_every_address() -> None:
    for own_host in ("", "10.0.0.1"):
        assert not await reaches("10.0.0.7", "10.0.0.7", allow=[], own_host=own_host)
        assert not await reaches("127.0.0.1", "127.0.0.1", allow=[], own_host=own_host)


async def test_local_registrant_reaches_loopback_only_on_its_own_node() -> None:
    allowed = AllowedAddresses(own_host="10.0.0.1")
    registrant = allowed.registered_from("127.0.0.1")

    assert allowed.registered_from("10.0.0.7") == "10.0.0.7"
    assert await reaches("127.0.0.1", registrant, own_host="10.0.0.1")
    assert await reaches("10.0.0.1", registrant, own_host="10.0.0.1")
    assert await reaches("10.0.0.1", registrant, own_host="10.0.0.2")
    assert not await reaches("127.0.0.1", registrant, own_host="10.0.0.2")


async def test_local_registrant_reaches_all_addresses_of_its_machine() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect(("198.51.100.1", 9))
        except OSError:
            pytest.skip("this machine has no network")
        other = sock.getsockname()[0]

    # Debian resolves a machine's own name to a loopback address.
    assert await reaches(other, "localhost", own_host="localhost")
    assert not await reaches(other, "10.0.0.7", own_host="localhost")
    assert not await reaches("198.51.100.1", "localhost", own_host="localhost")


async def test_name_is_resolved_once_to_prevent_dns_rebinding(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    responses = ["10.0.0.7", "10.0.0.8", "127.0.0.1"]
    requests: list[str] = []

    def getaddrinfo(host: str, port: object, **_: object) -> list[Any]:
        requests.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (responses[len(requests) - 1], port))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    dialer = Dialer(AllowedAddresses(own_host="10.0.0.1"))

    assert await reached(dialer, "rebinding.example", "10.0.0.7") == "10.0.0.7"
    assert requests == ["rebinding.example"]


async def test_connections_per_address_are_limited() -> None:
    dialer, opened = Dialer(), 0

    async def connect(address: str) -> None:
        nonlocal opened
        opened += 1

    busy = list[str]()
    for _ in range(1_000):
        try:
            await dialer.dial("10.0.0.7", "", connect)
        except NotDialled as error:
            busy += [str(error)] if error.is_busy else []
    assert opened == CONNECTIONS_PER_ADDRESS_MAX
    assert len(busy) == 1_000 - opened
    assert "longer intervals" in busy[0]
    assert not await reached(dialer, "::ffff:10.0.0.7")
    assert await reached(dialer, "10.0.0.8") == "10.0.0.8"


async def test_one_tenant_leaves_connections_to_an_address_for_another() -> None:
    dialer, results = Dialer(), list[bool]()
    for account in [*(f"s{number}@guest" for number in range(CONNECTIONS_PER_ADDRESS_MAX)), "web"]:
        ACCOUNT.set(account)
        results.append(bool(await reached(dialer, "10.0.0.7")))

    assert not all(results)
    assert results[-1]


async def test_limit_is_released_after_connections_end() -> None:
    dialer, ends = Dialer(), asyncio.Event()

    async def connect(address: str) -> bool:
        return await ends.wait()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CONNECTIONS_PER_ADDRESS_MAX):
            tasks.create_task(dialer.dial("10.0.0.7", "", connect))
        await asyncio.sleep(0)
        assert not await reached(dialer, "10.0.0.7")
        ends.set()
    await wait_until(lambda: reached(dialer, "10.0.0.7"), "the address is allowed again")


async def test_ordinary_ipv6_addresses_are_allowed() -> None:
    for host in ("2001:db8::1", "fd12:3456::7f00:1", "2600:1f18::a9fe:1"):
        assert IPv6Address(host)
        assert await reaches(host)
