import pytest

from tests.support.waiting import TIMEOUT_S
from waypost.testing import _controller


@pytest.fixture(autouse=True)
def _long_response_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the registry from taking a client on a busy machine for a hung one."""
    monkeypatch.setattr(_controller, "RESPONSE_TIMEOUT_S", TIMEOUT_S)
