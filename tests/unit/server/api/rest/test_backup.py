import asyncio

import pytest

from tests.unit.server.api.rest.world import World, until
from waypost._consensus.storage.read_only_disk import ReadOnlyDisk
from waypost._consensus.storage.snapshots import chunks_of, read_snapshot_info
from waypost._protocol.commands import Command, Register
from waypost._server.catalog.snapshot_format import digest, load
from waypost._server.registry.writes.admission import BACKUPS_MAX
from waypost.model import Instance

PATH = "/api/v1/snapshot"


async def fill(world: World, count: int) -> None:
    """Records that take about 600 bytes each."""
    for start in range(0, count, 500):
        some: list[Command] = [
            Register(Instance("web", f"w{n}", "10.0.0.1", 80, meta={"k": "x" * 500}))
            for n in range(start, min(start + 500, count))
        ]
        await world.registry.write(some)


async def test_it_holds_the_state_of_the_moment_at_which_it_was_asked_for(
    world: World, tmp_path: object
) -> None:
    await fill(world, 2_000)
    before = digest(world.node.catalog)
    async with world.client.stream("GET", PATH) as response:
        await fill(world, 3_000)  # while it is under way
        content = b"".join([chunk async for chunk in response.aiter_bytes()])

    assert digest(world.node.catalog) != before
    file = f"{tmp_path}/a.snap"
    with open(file, "wb") as out:
        out.write(content)
    disk = ReadOnlyDisk(str(tmp_path))
    assert read_snapshot_info(disk, "a.snap").snap.index == int(
        response.headers["waypost-revision"]
    )
    assert digest(load(chunks_of(disk, "a.snap"))) == before


async def test_only_so_many_are_read_at_once_and_one_whose_reader_left_ends(world: World) -> None:
    await fill(world, 20_000)  # more than the sockets between hold
    readers = [asyncio.open_connection(world.host, world.port) for _ in range(BACKUPS_MAX)]
    writers = [writer for _, writer in await asyncio.gather(*readers)]
    for writer in writers:
        writer.write(b"GET %b HTTP/1.1\r\nhost: x\r\n\r\n" % PATH.encode())

    async def is_refused() -> bool:
        return (await world.client.get(PATH, headers={"connection": "close"})).status_code == 503

    async with asyncio.timeout(10):
        while not await is_refused():
            await asyncio.sleep(0.01)
    for writer in writers:
        writer.close()

    async with asyncio.timeout(10):
        while await is_refused():
            await asyncio.sleep(0.01)
    await until(lambda: not world.node.catalog.services.captures)


@pytest.mark.parametrize("consistency", ["default", "linearizable"])
async def test_both_consistencies_are_known(world: World, consistency: str) -> None:
    response = await world.request("GET", f"{PATH}?consistency={consistency}", 200)

    assert response.headers["content-type"] == "application/vnd.waypost.snapshot"


async def test_any_other_is_refused(world: World) -> None:
    await world.get(f"{PATH}?consistency=sometimes", 400)
