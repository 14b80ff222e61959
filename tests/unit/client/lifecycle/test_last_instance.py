"""A stopping provider waits for its consumers only if another instance can take the calls."""

import asyncio
from typing import Any

import pytest

from tests.support.hooks import hooked_server
from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._client.lifecycle import settings

pytestmark = pytest.mark.slow

LINGER_S = 0.123


@pytest.mark.parametrize("options", [{}, {"linger": LINGER_S}])
@pytest.mark.parametrize(
    ("other", "waits"),
    [
        (None, False),
        ({"health": "draining"}, False),
        ({"health": "critical"}, False),
        ({"weight": 0}, False),
        ({"health": "passing"}, True),
    ],
)
async def test_hook_waits_only_beside_a_usable_instance(
    monkeypatch: pytest.MonkeyPatch, other: dict[str, Any] | None, waits: bool, options: Any
) -> None:
    async def confirm(service: str, _: float) -> tuple[int, int]:
        confirmed.append(service)
        return 1, 0

    monkeypatch.setattr(settings, "LINGER_S", LINGER_S)
    confirmed, sleeps = list[str](), list[float]()
    async with running_server() as node, hooked_server(node.native_address, **options) as hook:
        node.node.observers.watches.drains.relays.append(confirm)
        if other is not None:
            await node.register("orders", "other", host="127.0.0.2", **other)
        await wait_until(hook.is_ready, "the server is registered")
        monkeypatch.setattr(
            asyncio, "sleep", lambda s, sleep=asyncio.sleep: sleeps.append(s) or sleep(s)
        )

        await asyncio.to_thread(hook.leave, drain=True)

    assert (bool(confirmed), LINGER_S in sleeps) == (waits, waits or bool(options))
