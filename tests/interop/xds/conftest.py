from collections.abc import Iterator

import pytest

from tests.interop.xds.single_node import Node


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    try:
        yield node
    finally:
        node.stop()
