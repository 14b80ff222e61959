"""The connect timeout of a call begins again for aiohttp's TLS handshake."""

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest
from aiohttp import ClientTimeout

from waypost._client.calls.call import CONNECT_S
from waypost.integrations.aiohttp._spares import create_connection

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def connect(tcp_s: float, tls_s: float, own_timeout_s: float | None = None) -> Any:
    async def original(make_protocol: Callable[[], str], timeout: ClientTimeout, **_: Any) -> str:
        async with asyncio.timeout(timeout.sock_connect):
            await asyncio.sleep(tcp_s)
            protocol = make_protocol()
            await asyncio.sleep(tls_s)
        return protocol

    attempt = Mock(tls_timeout=ClientTimeout(sock_connect=own_timeout_s))
    limited = ClientTimeout(sock_connect=CONNECT_S)
    request = Mock(waypost_attempt=attempt)
    return await create_connection(original, lambda: "connected", req=request, timeout=limited)


async def test_distant_instance_completes_its_handshake() -> None:
    assert await connect(tcp_s=0.8, tls_s=1.6) == "connected"


async def test_frozen_instance_costs_only_the_connect_timeout() -> None:
    with pytest.raises(TimeoutError):
        await connect(tcp_s=0, tls_s=CONNECT_S + 0.1)


async def test_timeout_of_the_caller_bounds_both_steps() -> None:
    with pytest.raises(TimeoutError):
        await connect(tcp_s=0.8, tls_s=1.6, own_timeout_s=2.2)
