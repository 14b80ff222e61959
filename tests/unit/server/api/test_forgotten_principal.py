"""Code that has not said for whom it acts can neither read nor write."""

import asyncio

import pytest

from tests.support.access import without_principal
from tests.support.nodes import LocalServer
from waypost._base.protocol.native.commands import PutKey
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    OperatorPrincipal,
    using_principal,
)

FORGOTTEN = "acts for no principal"


async def test_forgotten_principal_reads_and_writes_nothing(server: LocalServer) -> None:
    registry = server.registry
    revision = server.node.revision

    with without_principal():
        for read in registry.visible, registry.status:
            with pytest.raises(LookupError, match=FORGOTTEN):
                read()
        with pytest.raises(LookupError, match=FORGOTTEN):
            await registry.admin.backup("linearizable")
        with pytest.raises(LookupError, match=FORGOTTEN):
            await registry.write([PutKey("key", b"value")])

    assert server.node.revision == revision


async def test_task_that_outlives_a_request_loses_its_principal(server: LocalServer) -> None:
    operator = OperatorPrincipal(server.node.writes)

    async def read() -> object:
        return PRINCIPAL.get()

    with using_principal(operator):
        assert await asyncio.create_task(read()) is operator
        left_behind = asyncio.create_task(read())

    with pytest.raises(LookupError, match=FORGOTTEN):
        await left_behind


async def test_node_checks_its_own_health_without_a_principal(server: LocalServer) -> None:
    with without_principal():
        assert server.node.problems.current() == []
