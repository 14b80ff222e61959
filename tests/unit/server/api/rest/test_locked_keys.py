"""The keys of the HTTP API are those of the Python client, and its writes spare a native lock."""

import socket
from typing import Any

import pytest

import waypost
from tests.support.nodes import LocalServer
from tests.unit.server.api.rest.harness import RestHarness
from waypost._base.protocol.native.commands import PutKey
from waypost._base.protocol.versions import V3
from waypost._server.catalog.tables.keys import LOCK_FLAGS

pytestmark = [pytest.mark.slow, pytest.mark.grants("keys")]


async def read(rest: RestHarness) -> Any:
    (key,) = (await rest.get("/api/v1/keys?key=report"))["keys"]
    return key


async def write(
    rest: RestHarness, value: str | None, revision: int | None = None, status: int = 200
) -> Any:
    if revision is None:
        revision = (await read(rest))["revision"]
    body = {"key": "report", "value": value, "revision": revision}
    return await rest.post("/api/v1/keys", body, status)


@pytest.mark.parametrize("value", ["on", ""])
@pytest.mark.parametrize("revision", [0, None], ids=["as-new", "as-read"])
async def test_value_comes_and_goes_under_a_native_lock(
    server: LocalServer, rest: RestHarness, value: str, revision: int | None
) -> None:
    async with waypost.connect(server.native_address) as client, client.lock("report"):
        lock = await read(rest)
        assert (lock["is_only_lock"], lock["is_native_lock"]) == (True, True)
        assert lock["holder"]["machine"] == socket.gethostname()
        assert "stop its holder" in str(await write(rest, None, status=409))

        await write(rest, value, revision)

        key = await client.key("report")
        assert key is not None
        assert key.text == value
        assert not (await read(rest))["is_only_lock"]
        for stale in 0, lock["revision"]:
            await write(rest, "other", stale, 409)
            await write(rest, None, stale, 409)

        await write(rest, None)

        assert await client.key("report") is None
        assert (await read(rest))["locked_by"] == lock["locked_by"]


async def test_older_cluster_keeps_the_flags(rest: RestHarness) -> None:
    rest.node.catalog.version = V3
    await rest.features.keys.put(PutKey("/report", b"", LOCK_FLAGS))

    await write(rest, "on")

    pair = rest.node.catalog.keys.find("/report")
    assert pair is not None
    assert (pair.value, pair.flags) == (b"on", LOCK_FLAGS)
    await write(rest, None)
    assert (await rest.get("/api/v1/keys"))["keys"] == []
