from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.support.node_fixtures import server  # noqa: F401
from tests.support.nodes import LocalServer
from tests.support.sites import network  # noqa: F401
from tests.support.tcp import Relay, relay_to
from waypost._compat.agent import (
    app,
    consul,
    forwarding,
    lookups,
    reconciler,
    replay,
    reporter,
    session,
)


@pytest.fixture
def server_options() -> dict[str, Any]:
    return {"dns_port": 0}


@pytest.fixture
async def relay(server: LocalServer) -> AsyncIterator[Relay]:  # noqa: F811
    async with relay_to(server.native_address) as relay:
        yield relay


@pytest.fixture(autouse=True)
def short_intervals(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the tests on real time fast, and independent of the machine's load."""
    if request.node.get_closest_marker("virtual_time"):
        return
    monkeypatch.setattr(session, "REPORT_S", 0.1)
    monkeypatch.setattr(reporter, "REPORT_S", 0.1)
    monkeypatch.setattr(reporter, "REPORT_TIMEOUT_S", 10)
    monkeypatch.setattr(reconciler, "CATCH_UP_S", 10)
    monkeypatch.setattr(app, "LAG_S", 0)
    monkeypatch.setattr(replay, "RETRY_S", 0.09)
    monkeypatch.setattr(consul, "ACCOUNT_S", 10)
    monkeypatch.setattr(lookups, "SAVE_S", 0.02)
    monkeypatch.setattr(lookups, "TICK_S", 0.02)
    monkeypatch.setattr(lookups, "STALE_AFTER_S", 10)  # A busy machine must not look like a hang.


@pytest.fixture
def no_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Respond immediately during an outage, instead of waiting for a failover."""
    monkeypatch.setattr(forwarding, "HOLD_S", 0)
