"""Each supported client library calls by name under ``waypost run``, on a secured registry."""

import asyncio
import sys
from collections.abc import Iterator

import pytest

import waypost
from tests.support.grpc_replicas import grpc_replicas
from tests.support.replicas import replicas
from tests.support.staging import Staging, staging_registry

CALLS = {
    "urllib.request": "print(urllib.request.urlopen(URL).read())",
    "urllib3": "print(urllib3.request('GET', URL).data)",
    "requests": "print(requests.get(URL).text)",
    "httpx": "print(httpx.get(URL).text)",
    "httpx2": "async with httpx2.AsyncClient() as c: print((await c.get(URL)).text)",
    "aiohttp": "async with aiohttp.request('GET', URL) as r: print(await r.text())",
    "grpc": "print(grpc.insecure_channel(HOST).unary_unary('/t.T/Get')(b'tea'))",
    "grpc.aio": "print(await grpc.aio.insecure_channel(HOST).unary_unary('/t.T/Get')(b'tea'))",
}
PROGRAM = """
import asyncio, {library}
HOST, URL = "orders.waypost", "http://orders.waypost/tea"

async def main():
    {call}

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def staging(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Staging]:
    with staging_registry(tmp_path_factory.mktemp("staging")) as staging:
        yield staging


@pytest.mark.parametrize("library", CALLS)
async def test_unmodified_client_calls_by_name(library: str, staging: Staging) -> None:
    token, program = staging.token("staging"), PROGRAM.format(library=library, call=CALLS[library])
    async with (
        (grpc_replicas if "grpc" in library else replicas)(count=1) as servers,
        waypost.connect(token, cache_dir=None) as registry,
        registry.register("orders", port=servers.ports[0]),
    ):
        command = "run", "--", sys.executable, "-c", program
        result = await asyncio.to_thread(staging.cli.spawn, *command, server=token)

    assert result.code == 0, result
    assert "tea" in result.out
    assert "Waypost" not in result.err
