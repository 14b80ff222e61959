"""Tests for the rules that limit which registered addresses a node may connect to."""

import asyncio
import socket
from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from waypost._server.transport.allowed_addresses import AllowedAddresses
from waypost._server.transport.dialer import CONNECTIONS_PER_ADDRESS_MAX, Dialer, NotDialled
from waypost.errors import Invalid

EVERYWHERE = ["0.0.0.0/0", "::/0"]
FORMS = (
    "{0}",
    "::ffff:{0}",
    "::ffff:0:{0}",
    "::{0}",
    "64:ff9b::{0}",
    "64:ff9b:1::{0}",
    "2001:db8:64::{0}",  # NAT64 with a prefix of the network's own
    "2002:{1:x}:{2:x}::1",
)
"""How an IPv4 address can be written, also within an IPv6 address that leads to it."""


async def reached(dialer: Dialer, host: str, registered_from: str = "") -> str:
    """The address to which the dialer would connect first; empty if to none."""

    async def talk(address: str) -> str:
        return address

    try:
        return await dialer.dial(host, registered_from, talk)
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
async def test_no_option_leads_to_metadata_services_or_link_local_addresses(
    allow: Collection[str] | None, own_host: str
) -> None:
    for address in ("169.254.169.254", "100.100.100.200", "168.63.129.16", "169.254.170.2"):
        number = int(IPv4Address(address))
        for form in FORMS:
            host = form.format(address, number >> 16, number & 0xFFFF)
            assert not await reaches(host, host, allow=allow, own_host=own_host), host
    for host in ("fe80::1%eth0", "fd00:ec2::254", "fd20:ce::254", "169.254.1.1", "0.0.0.0", "::"):
        assert not await reaches(host, host, allow=allow, own_host=own_host), host


@given(st.integers(1 << 24, (224 << 24) - 1).map(IPv4Address), st.sampled_from(FORMS[:5]))
def test_an_ipv4_address_is_judged_alike_in_every_form(address: IPv4Address, form: str) -> None:
    allowed = AllowedAddresses()
    number = int(address)

    written = form.format(address, number >> 16, number & 0xFFFF)

    if form != "::{0}":  # which leads nowhere today
        assert allowed.judge(written) == allowed.judge(str(address))


async def test_a_registry_on_loopback_alone_connects_to_all_others() -> None:
    for host in ("10.0.0.1", "127.0.0.1", "::1", "2001:db8::1", "::ffff:10.0.0.1", "1.1.1.1"):
        assert await reaches(host)
        assert await reaches(host, "127.0.0.1")


async def test_check_allow_limits_a_registry_on_loopback_to_its_networks() -> None:
    allow = ["10.0.0.0/8", "::1"]

    assert await reaches("10.9.8.7", allow=allow)
    assert await reaches("::1", allow=allow)
    assert not await reaches("127.0.0.1", "127.0.0.1", allow=allow)
    assert not await reaches("192.168.0.1", allow=allow)
    with pytest.raises(Invalid, match="not a valid network"):
        AllowedAddresses(["10.0.0.0/33"])


async def test_any_other_registry_connects_only_to_where_a_registration_came_from() -> None:
    for registrant in ("10.0.0.7", "::ffff:10.0.0.7"):
        assert await reaches("10.0.0.7", registrant, own_host="10.0.0.1")
        assert await reaches("::ffff:10.0.0.7", registrant, own_host="10.0.0.1")
        for host in ("10.0.0.8", "10.0.0.1", "127.0.0.1", "::1"):
            assert not await reaches(host, registrant, own_host="10.0.0.1")
    assert not await reaches("10.0.0.7", own_host="10.0.0.1")
    assert await reaches("10.1.0.8", "10.0.0.7", allow=["10.1.0.0/16"], own_host="10.0.0.1")
    assert await reaches("10.0.0.7", "10.0.0.7", allow=["10.1.0.0/16"], own_host="10.0.0.1")


async def test_with_none_allowed_no_node_connects_anywhere() -> None:
    for own_host in ("", "10.0.0.1"):
        assert not await reaches("10.0.0.7", "10.0.0.7", allow=[], own_host=own_host)
        assert not await reaches("127.0.0.1", "127.0.0.1", allow=[], own_host=own_host)


async def test_a_program_on_the_machine_of_a_node_reaches_loopback_of_that_node_alone() -> None:
    here = AllowedAddresses(own_host="10.0.0.1")
    registrant = here.registered_from("127.0.0.1")

    assert here.registered_from("10.0.0.7") == "10.0.0.7"
    assert await reaches("127.0.0.1", registrant, own_host="10.0.0.1")
    assert await reaches("10.0.0.1", registrant, own_host="10.0.0.1")
    assert await reaches("10.0.0.1", registrant, own_host="10.0.0.2")
    assert not await reaches("127.0.0.1", registrant, own_host="10.0.0.2")


async def test_a_program_on_the_machine_of_a_node_reaches_all_addresses_of_that_machine() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        try:
            sock.connect(("198.51.100.1", 9))
        except OSError:
            pytest.skip("this machine has no network")
        other = sock.getsockname()[0]

    assert await reaches(other, "localhost", own_host="localhost"), (
        "as Debian names a machine for itself"
    )
    assert not await reaches(other, "10.0.0.7", own_host="localhost")
    assert not await reaches("198.51.100.1", "localhost", own_host="localhost")


async def test_a_name_that_changes_its_address_gains_nothing(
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


async def test_many_checks_at_one_address_cannot_flood_it() -> None:
    async def main() -> tuple[int, list[str], str]:
        dialer, opened = Dialer(), 0

        async def talk(address: str) -> str:
            nonlocal opened
            opened += 1
            return "done"

        busy = list[str]()
        for _ in range(1_000):
            try:
                await dialer.dial("10.0.0.7", "", talk)
            except NotDialled as error:
                busy += [str(error)] if error.is_busy else []
        assert not await reached(dialer, "::ffff:10.0.0.7")
        return opened, busy, await reached(dialer, "10.0.0.8")

    opened, busy, other = await main()
    assert opened == CONNECTIONS_PER_ADDRESS_MAX
    assert len(busy) == 1_000 - opened
    assert "longer intervals" in busy[0]
    assert other == "10.0.0.8"


async def test_an_address_can_be_reached_again_once_its_connections_are_over() -> None:
    dialer, ends = Dialer(), asyncio.Event()

    async def talk(address: str) -> bool:
        return await ends.wait()

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CONNECTIONS_PER_ADDRESS_MAX):
            tasks.create_task(dialer.dial("10.0.0.7", "", talk))
        await asyncio.sleep(0)
        assert not await reached(dialer, "10.0.0.7")
        ends.set()
    async with asyncio.timeout(30):
        while not await reached(dialer, "10.0.0.7"):
            await asyncio.sleep(0.05)


async def test_ipv6_addresses_that_end_like_no_metadata_service_are_reached() -> None:
    for host in ("2001:db8::1", "fd12:3456::7f00:1", "2600:1f18::a9fe:1"):
        assert IPv6Address(host)
        assert await reaches(host)
