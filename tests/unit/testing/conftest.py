from collections.abc import Iterator

import pytest

from tests.support.access import without_principal
from tests.support.waiting import TIMEOUT_S
from waypost.testing import _controller


@pytest.fixture(autouse=True)
def _long_response_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the registry from taking a client on a busy machine for a hung one."""
    monkeypatch.setattr(_controller, "RESPONSE_TIMEOUT_S", TIMEOUT_S)


@pytest.fixture(autouse=True)
def _without_principal() -> Iterator[None]:
    """Call the registry as a user's test does, which has no principal for it to inherit."""
    with without_principal():
        yield
