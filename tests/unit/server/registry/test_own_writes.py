"""A node's own write works on a secured registry, and never fails silently."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.nodes import running_server, secured_config
from waypost._base.protocol.native.commands import Attach, DropCheck, PutKey
from waypost._server.registry.node import Node
from waypost.errors import Invalid, ReadOnly, Rejected

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with running_server(secured_config(tmp_path)) as server:
        yield server.node


async def test_command_that_needs_an_identity_is_applied(node: Node) -> None:
    await node.write_own([PutKey("/a", b"1")])
    assert node.catalog.keys.find("/a")


async def test_unexpected_refusal_is_a_problem(node: Node) -> None:
    with pytest.raises(Invalid):
        await node.write_own([PutKey("/a", b"1"), Attach("", node.name, 1000, 1000)])
    assert any("write of Attach" in problem.message for problem in node.problems.current())
    node.problems.crashes.clear()


async def test_lost_race_and_unavailable_log_are_no_problems(node: Node) -> None:
    with pytest.raises(Rejected):
        await node.write_own([DropCheck("gone", "1", "", "tcp")])
    node.writes.shut_out = ("PutKey",)
    with pytest.raises(ReadOnly):
        await node.write_own([PutKey("/a", b"1")])
    assert not node.problems.crashes
