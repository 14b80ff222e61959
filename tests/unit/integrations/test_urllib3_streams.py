"""A streamed urllib3 response remains a regular file object."""

import asyncio
import io

import pytest

import waypost
from tests.support.replicas import replicas

pytestmark = pytest.mark.slow


async def test_streamed_response_can_be_read_as_text() -> None:
    def read(balancer: waypost.Balancer) -> str:
        with waypost.urllib3.PoolManager(balancer) as http:
            response = http.request("GET", "http://orders/", preload_content=False)
            response.auto_close = False
            with io.TextIOWrapper(response, "ascii") as text:
                return text.readline()

    async with replicas() as servers:
        assert await asyncio.to_thread(read, servers.balancer()) == "get / http/1.1\n"
