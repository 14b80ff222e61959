"""The memory that an xDS client's unread responses hold is limited."""

import asyncio

import pytest

from tests.support.access import CLIENT_TOKEN
from tests.support.nodes import running_server
from waypost._compat.xds import grpc_server as xds
from waypost._server.registry.auth import unread

pytestmark = pytest.mark.slow


async def test_large_xds_response_waits_for_room() -> None:
    async with running_server() as server:
        client_info = server.registry.connection_tracker.enter("xds", "127.0.0.1")
        client_info.authenticate(CLIENT_TOKEN)
        second = xds.room_for(unread.UNREAD_BYTES_MAX, client_info)
        async with xds.room_for(unread.UNREAD_BYTES_MAX, client_info):
            entering = asyncio.ensure_future(second.__aenter__())
            await asyncio.sleep(0)
            assert not entering.done()

        await entering
        await second.__aexit__(None, None, None)
