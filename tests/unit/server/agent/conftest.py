from typing import Any

import pytest

from tests.support.node_fixtures import server  # noqa: F401
from waypost._server.agent import consul, session


@pytest.fixture
def server_options() -> dict[str, Any]:
    return {"dns_port": 0}


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "REPORT_S", 0.1)
    monkeypatch.setattr(session, "REPORT_TIMEOUT_S", 10)


@pytest.fixture
def no_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    """Respond immediately during an outage, instead of waiting for a failover."""
    monkeypatch.setattr(consul, "HOLD_S", 0)
