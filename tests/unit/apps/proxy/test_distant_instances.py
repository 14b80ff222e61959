"""The proxy's connect timeout limits an instance's silence, and not the whole handshake."""

import asyncio
from math import inf
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.proxy_pair import proxy_pair
from waypost._apps.proxy.errors import ProxyError
from waypost._apps.proxy.outbound.dialer import Heard
from waypost._apps.proxy.outbound.pools import _Opening
from waypost._apps.proxy.outbound.proxy_call import ProxyCall
from waypost._base.net.tunnel import TunnelEnd
from waypost._base.protocol.access.mutual_tls import REUSE_S, reuse_limit_s
from waypost._client.calls.call import CONNECT_S

ROUND_TRIP_S = 0.8


async def connect(*steps_s: float, attempt_s: float = inf) -> list[Any]:
    """Let two calls wait for one connection, whose steps take the given times."""

    async def open_connection(heard: Heard) -> Any:
        for step_s in steps_s:
            await asyncio.sleep(step_s)
            heard()
        return "connected"

    opening = _Opening(open_connection, expected_streams=2)
    call = Mock(connect_s=CONNECT_S, limit_s=attempt_s)
    to = Mock(host="127.0.0.1", port=1)
    calls = [ProxyCall.connect(call, to, lambda _, heard: opening.wait(heard)) for _ in "ab"]
    return await asyncio.gather(*calls)


@pytest.mark.virtual_time
async def test_handshake_may_take_longer_than_the_connect_timeout() -> None:
    assert await connect(*[ROUND_TRIP_S] * 4) == ["connected"] * 2


@pytest.mark.virtual_time
async def test_frozen_instance_costs_only_the_connect_timeout() -> None:
    with pytest.raises(ProxyError):
        await connect(0, CONNECT_S + 0.1)


@pytest.mark.virtual_time
async def test_limit_of_the_attempt_bounds_the_whole_handshake() -> None:
    with pytest.raises(ProxyError):
        await connect(*[ROUND_TRIP_S] * 4, attempt_s=3)


@pytest.mark.slow
async def test_dialer_reports_the_ends_of_tcp_and_tls(tmp_path: Path) -> None:
    heard = Mock()
    async with proxy_pair(tmp_path) as pair:
        end = await pair.dialer.dial(pair.to, TunnelEnd, inf, heard)
        end.transport.abort()

    assert heard.call_count == 2


def test_distant_spare_has_time_to_respond_and_to_be_replaced() -> None:
    assert reuse_limit_s(CONNECT_S, 0.001) == REUSE_S
    assert ROUND_TRIP_S < reuse_limit_s(CONNECT_S, ROUND_TRIP_S) < CONNECT_S - ROUND_TRIP_S
