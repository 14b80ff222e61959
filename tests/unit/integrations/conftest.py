from collections.abc import Iterator

import pytest

from waypost.integrations._outbound.balancer import close_shared_clients
from waypost.integrations._outbound.reuse import reuse_of


@pytest.fixture(autouse=True)
def shared_clients_end_with_the_test() -> Iterator[None]:
    yield
    close_shared_clients()
    reuse_of.cache_clear()
