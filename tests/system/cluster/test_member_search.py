"""Test members that have moved, and replacements that start a second registry."""

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.ports import free_ports
from tests.unit.server.cluster.nodes import World, scenario
from waypost._protocol.commands import Register
from waypost._server.app import Server
from waypost._server.cluster.second_registry import send_claim
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.operations.services import write_for
from waypost._server.transport.peer_frames import Claim
from waypost.errors import Invalid
from waypost.model import Instance

CLAIM = Claim("00000000000000ff", "a")


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(20):
        while not condition():
            await asyncio.sleep(0.02)


async def until_addresses_are_stored(world: World) -> None:
    expected = tuple(world.line[name] for name in "abc")
    await until(lambda: all(each.node.native_addresses == expected for each in world.up.values()))


def secret_file(directory: Path) -> str:
    (directory / "secret").write_text(generate_cluster_secret())
    return str(directory / "secret")


@contextlib.asynccontextmanager
async def single(world: World, **options: Any) -> AsyncIterator[tuple[Server, list[BaseException]]]:
    """Run node a without peers, and collect its fatal errors."""
    address, errors = world.line["a"], list[BaseException]()
    node = NodeConfig(name="a", data_dir=str(world.directory / "a"), address=address, **options)
    config = ServerConfig(node=node, native_port=int(address.rpartition(":")[2]), http_port=None)
    server = Server(config, on_fatal=errors.append)
    await server.start()
    try:
        yield server, errors
    finally:
        await server.stop()


async def register(server: Server) -> None:
    operator = OperatorPrincipal(server.node, protocol="terminal")
    await write_for(server.node, operator, [Register(Instance("db", "1", "127.1.0.1", 1))])


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_members_that_swap_addresses_reconnect_and_store_them(
    tmp_path: Path, engine: str
) -> None:
    async with scenario(tmp_path) as world:
        old = {name: world.line[name] for name in "abc"}
        secret = secret_file(tmp_path)
        await world.start(*"abc", engine=engine, initial_cluster=old, secret_file=secret)
        await world.register("a", "before")
        await world.stop()

        new = dict(zip("abc", (old["b"], old["c"], old["a"]), strict=True))
        world.line |= new
        await world.start(*"abc", initial_cluster=new)
        await until_addresses_are_stored(world)
        await world.stop()

        await world.start(*"abc", initial_cluster=old)  # The outdated addresses do no harm.
        await world.holds_all("c")


async def test_one_join_address_finds_members_that_all_moved(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start(*"abc")
        await world.register("a", "before")
        await world.stop()

        ports = free_ports(3)
        world.line |= {name: f"127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True)}
        await world.start(*"abc", seeds=(world.line["a"],))
        await until_addresses_are_stored(world)

        await world.start("d", seeds=(world.line["c"],))
        await world.until_they_vote("abcd")
        await world.holds_all("d")


@pytest.mark.parametrize("is_secured", [False, True])
async def test_replacement_of_first_node_stops_and_stays_stopped(
    tmp_path: Path, is_secured: bool
) -> None:
    async with scenario(tmp_path) as world:
        secret = secret_file(tmp_path) if is_secured else ""
        await world.start("a", secret_file=secret)
        await world.start("b", "c", seeds=(world.line["a"],), secret_file=secret)
        await world.until_they_vote("abc")
        await world.register("a", "before")
        await world.up.pop("a").stop()
        shutil.rmtree(tmp_path / "a")

        async with single(world, must_be_secured=is_secured) as (_, errors):
            await until(lambda: errors)
        assert "waypost cluster invite a" in str(errors[0])
        await world.holds_all("b")
        await world.stop()

        with pytest.raises(Invalid, match="expects its member 'a'"):
            await world.start("a", secret_file="")


async def test_unverified_claim_does_not_stop_secured_registry_with_data(tmp_path: Path) -> None:
    world = World(tmp_path)
    async with single(world, must_be_secured=True) as (server, errors):
        await register(server)

        await send_claim(world.line["a"], CLAIM, NodeKeys("", ""))
        await until(lambda: any("claims" in p.message for p in server.node.problems.current()))
        assert not errors
        assert server.node.is_ready()[0]

        await send_claim(world.line["a"], CLAIM, server.node.keys)
        await until(lambda: errors)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_claim_stops_an_open_registry_only_while_it_is_new(
    tmp_path: Path, is_restarted: bool
) -> None:
    world = World(tmp_path)
    if is_restarted:
        async with single(world):
            pass
    async with single(world) as (server, errors):
        await register(server)
        await send_claim(world.line["a"], CLAIM, NodeKeys("", ""))
        await until(lambda: errors or server.node.problems.current())
        assert bool(errors) != is_restarted


@pytest.mark.parametrize("reason", ["other name", "explicit bootstrap", "has had a peer"])
async def test_empty_registry_ignores_claim(tmp_path: Path, reason: str) -> None:
    async with scenario(tmp_path) as world:
        members = {"a": world.line["a"]} if reason == "explicit bootstrap" else {}
        async with single(world, initial_cluster=members) as (server, errors):
            if reason == "has had a peer":
                await world.start("b", seeds=(world.line["a"],))
                await world.until_they_vote("ab")
            claim = Claim(CLAIM.cluster, "z") if reason == "other name" else CLAIM
            await send_claim(world.line["a"], claim, NodeKeys("", ""))
            await register(server)
            assert not errors


async def test_join_is_refused_for_directory_with_its_own_registry(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", secret_file="")
        await world.stop()

        with pytest.raises(Invalid, match="already contains a single-node registry"):
            await world.start("a", seeds=(world.line["b"],))


async def test_options_that_contradict_the_directory_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", secret_file="")
        await world.up.pop("a").stop()

        members = {name: world.line[name] for name in "ab"}
        await world.start("a", initial_cluster=members, follows_only=True)

        await until(lambda: f"{world.line['b']} is not part of the cluster" in caplog.text)
        assert "--cluster lists a, b, but the members" in caplog.text
        assert "Ignoring --learner" in caplog.text


async def test_missing_initial_members_are_reported_until_they_join(tmp_path: Path) -> None:
    def missing() -> list[str]:
        problems = world.up["a"].node.problems.current()
        return [each.subject for each in problems if "members in --cluster" in each.message]

    async with scenario(tmp_path) as world:
        await world.start("a", secret_file="")
        await world.stop()
        await world.start("a")
        assert missing() == ["b, c"]

        await world.start("b")
        await until(lambda: missing() == ["c"])
        await world.start("c")
        await until(lambda: not missing())

        await world.until(lambda state: state.released)
        await world.request("remove", "c")
        await world.until_they_vote("ab")
        assert not missing()
