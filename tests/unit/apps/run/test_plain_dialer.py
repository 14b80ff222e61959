"""The dialer of the checks behind an inbound proxy. No test opens a connection."""

import pytest

from waypost._client.probes import dialing
from waypost._client.probes.dialing import NotDialled, PlainDialer


async def echo(address: str) -> str:
    return address


async def test_plain_dialer_refuses_what_every_node_refuses() -> None:
    with pytest.raises(NotDialled, match="Address blocked") as refusal:
        await PlainDialer().dial("224.0.0.1", "", echo)
    assert not refusal.value.is_busy


async def test_plain_dialer_limits_each_address_but_loopback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dialing, "_CONNECTIONS_MAX", 1)
    monkeypatch.setattr(dialing, "_RECENT_S", 1_000)
    dialer = PlainDialer()
    for address in "127.0.0.1", "127.0.0.1", "192.0.2.1", "192.0.2.2":
        assert await dialer.dial(address, "", echo) == address

    with pytest.raises(NotDialled) as refusal:
        await dialer.dial("192.0.2.1", "", echo)
    assert refusal.value.is_busy
