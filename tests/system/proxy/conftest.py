import sys
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.support.callers import reset_shared_clients  # noqa: F401
from tests.support.node_fixtures import server, server_options  # noqa: F401
from tests.system.proxy.wire import Service


@pytest.fixture
def stack(
    loop: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> Iterator[ExitStack]:
    if loop == "asyncio":
        monkeypatch.setitem(sys.modules, "uvloop", None)
    with ExitStack() as stack:
        yield stack
    records = caplog.get_records("call") + caplog.records
    assert not [each for each in records if each.exc_info or each.name == "asyncio"]


@pytest.fixture
def service(stack: ExitStack) -> Service:
    return Service(stack)
