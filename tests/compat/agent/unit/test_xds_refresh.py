"""Tests for the delta stream with which an agent refreshes its cached xDS resources."""

import asyncio
import socket

import pytest
from envoy.service.discovery.v3 import discovery_pb2

from waypost._compat.agent.xds_cache import _DeltaFetch
from waypost._compat.xds.resources import EDS
from waypost._compat.xds.tunnel import HALF_CLOSE, MESSAGE, STATUS, Status, Tunnel

pytestmark = [pytest.mark.slow, pytest.mark.needs("xds")]


def removal_of(name: str, version: str) -> bytes:
    response = discovery_pb2.DeltaDiscoveryResponse(
        type_url=EDS, system_version_info=version, removed_resources=[name]
    )
    return bytes(response.SerializeToString())


async def test_refresh_survives_a_response_that_crosses_its_half_close() -> None:
    agent_socket, node_socket = socket.socketpair()
    agent_reader, agent_writer = await asyncio.open_connection(sock=agent_socket)
    node_reader, node_writer = await asyncio.open_connection(sock=node_socket)
    node = Tunnel((node_reader, node_writer))
    fetch = _DeltaFetch(Tunnel((agent_reader, agent_writer)), {(EDS, "orders"): b""})

    async def serve() -> None:
        await node.write(MESSAGE, removal_of("orders", "c.1"))
        kind = MESSAGE
        while kind != HALF_CLOSE:
            kind, size = await node.read_header()
            await node.read_body(size)

        await node.write(MESSAGE, removal_of("orders", "c.2"))
        await node.write(STATUS, Status())
        node_writer.close()

    try:
        contents, _ = await asyncio.gather(fetch.run({"id": "m1"}), serve())
    finally:
        agent_writer.close()
        node_writer.close()

    assert contents == ({}, "c.2")
