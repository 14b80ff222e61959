"""A watcher behind an agent notices a change of its grants."""

import asyncio
from pathlib import Path

import pytest

from tests.compat.agent.running import running
from tests.compat.consul.unit.blocking import FOREVER, waits_of
from tests.support.nodes import running_server, secured_config
from tests.support.secured import allow, bearer, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import PutIdentity, Register
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.operations.writer import write_for
from waypost.model import Instance

pytestmark = pytest.mark.slow


async def test_new_grant_ends_a_blocking_query_with_a_higher_index(tmp_path: Path) -> None:
    async with running_server(secured_config(tmp_path)) as server:
        operator = OperatorPrincipal(server.node.writes)
        await write_for(server.node, operator, [Register(Instance("pay", "p", "127.0.0.1", 1))])
        headers = bearer(await allow(server, "monitor", resolve=("web",)))
        own_token = await allow(server, "m1", register=(), resolve=(), agent=("m1",))

        async with running(connection_string_for(server, own_token)) as agent:
            await agent.wait_for_sync()
            before = await agent.client.get("/catalog/services", headers=headers)
            index = int(before.headers["x-consul-index"])
            path = f"/catalog/services?index={index}&{FOREVER}"
            waiting = asyncio.create_task(agent.client.get(path, headers=headers))
            await wait_until(lambda: len(waits_of(server)) == 1, "the query is blocked")

            wider = PutIdentity("monitor", Grants(resolve=("web", "pay")), b"", replaces=True)
            await write_for(server.node, operator, [wider])
            after = await waiting

    assert "pay" not in before.json()
    assert "pay" in after.json()
    assert int(after.headers["x-consul-index"]) > index
