from collections.abc import Iterator

import pytest

from tests.support.nodes import server_in_thread


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """Yield the native address of a registry that the tests of one module share."""
    with server_in_thread(http_port=None) as thread:
        yield thread.server.native_address
