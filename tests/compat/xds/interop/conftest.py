from collections.abc import Iterator

import pytest

from tests.compat.xds.interop.single_node import Node
from tests.interop.rest_client import api  # noqa: F401


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    try:
        yield node
    finally:
        node.stop()
