"""Tests for downloading a snapshot over HTTP."""

import asyncio

import pytest

from tests.support.waiting import wait_until
from tests.unit.server.api.rest.harness import RestHarness
from waypost._base.protocol.native.commands import Command, Register
from waypost._consensus.storage.disk import ReadOnlyDisk
from waypost._consensus.storage.snapshots import chunks_of, read_snapshot_info
from waypost._server.catalog.snapshot_format import digest, load
from waypost._server.registry.writes.admission import BACKUPS_MAX
from waypost.model import Instance

pytestmark = pytest.mark.slow

PATH = "/api/v1/snapshot"


async def fill(rest: RestHarness, count: int) -> None:
    """Register instances of about 600 bytes each."""
    for start in range(0, count, 500):
        some: list[Command] = [
            Register(Instance("web", f"w{n}", "10.0.0.1", 80, meta={"k": "x" * 500}))
            for n in range(start, min(start + 500, count))
        ]
        await rest.registry.write(some)


@pytest.mark.grants("admin")
async def test_snapshot_has_the_state_at_the_time_of_the_request(
    rest: RestHarness, tmp_path: object
) -> None:
    await fill(rest, 2_000)
    before = digest(rest.node.catalog)
    async with rest.client.stream("GET", PATH) as response:
        await fill(rest, 3_000)  # The download is in progress.
        content = b"".join([chunk async for chunk in response.aiter_bytes()])

    assert digest(rest.node.catalog) != before
    file = f"{tmp_path}/a.snap"
    with open(file, "wb") as out:
        out.write(content)
    disk = ReadOnlyDisk(str(tmp_path))
    assert read_snapshot_info(disk, "a.snap").snap.index == int(
        response.headers["waypost-revision"]
    )
    assert digest(load(chunks_of(disk, "a.snap"))) == before


@pytest.mark.grants("admin")
async def test_concurrent_snapshots_are_limited_and_freed_on_disconnect(rest: RestHarness) -> None:
    await fill(rest, 20_000)  # The snapshot must not fit into the socket buffers.
    readers = [asyncio.open_connection(rest.host, rest.port) for _ in range(BACKUPS_MAX)]
    writers = [writer for _, writer in await asyncio.gather(*readers)]
    for writer in writers:
        writer.write(b"GET %b HTTP/1.1\r\nhost: x\r\n\r\n" % PATH.encode())

    async def is_refused() -> bool:
        return (await rest.client.get(PATH, headers={"connection": "close"})).status_code == 503

    async def is_accepted() -> bool:
        return not await is_refused()

    await wait_until(is_refused, "all snapshot slots are in use")
    for writer in writers:
        writer.close()

    await wait_until(is_accepted, "a snapshot slot is free")
    await wait_until(
        lambda: not rest.node.catalog.services.captures, "the catalog has released its captures"
    )


@pytest.mark.parametrize("consistency", ["default", "linearizable"])
@pytest.mark.grants("admin")
async def test_valid_consistency_is_accepted(rest: RestHarness, consistency: str) -> None:
    response = await rest.request("GET", f"{PATH}?consistency={consistency}", 200)

    assert response.headers["content-type"] == "application/vnd.waypost.snapshot"


@pytest.mark.grants("admin")
async def test_invalid_consistency_gets_400(rest: RestHarness) -> None:
    await rest.get(f"{PATH}?consistency=sometimes", 400)
