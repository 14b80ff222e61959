"""Test members that have moved, and replacements that start a second registry."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.support.clusters import Cluster
from tests.support.nodes import LocalServer
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from waypost._base.protocol.native.commands import Register
from waypost._server.app import Server
from waypost._server.cluster.second_registry import send_claim
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.registry.auth.principals import OperatorPrincipal
from waypost._server.registry.operations.writer import write_for
from waypost._server.transport.peer_frames import Claim
from waypost.errors import Invalid
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time

CLAIM = Claim("00000000000000ff", "a")


async def wait_for_stored_addresses(cluster: Cluster) -> None:
    expected = tuple(cluster.addresses[name] for name in "abc")
    await wait_until(
        lambda: all(each.node.native_addresses == expected for each in cluster.up.values()),
        "every node has stored the new addresses",
    )


def secret_file(directory: Path) -> str:
    (directory / "secret").write_text(generate_cluster_secret())
    return str(directory / "secret")


async def start_single(cluster: Cluster, **options: Any) -> LocalServer:
    """Start node a without peers."""
    await cluster.launch("a", **{"initial_cluster": {}, **options})
    return cluster.up["a"]


async def take_fatal_error(server: LocalServer) -> BaseException:
    await wait_until(lambda: server.fatal_errors, "the node has a fatal error")
    return server.fatal_errors.pop()


async def register(server: Server) -> None:
    operator = OperatorPrincipal(server.node.writes, protocol="terminal")
    await write_for(server.node, operator, [Register(Instance("db", "1", "127.1.0.1", 1))])


@pytest.mark.parametrize("engine", ["raft", "paxos"])
async def test_members_that_swap_addresses_reconnect_and_store_them(
    tmp_path: Path, engine: str
) -> None:
    async with Cluster(tmp_path) as cluster:
        old = {name: cluster.addresses[name] for name in "abc"}
        secret = secret_file(tmp_path)
        await cluster.launch(engine=engine, initial_cluster=old, secret_file=secret)
        await cluster.register("a", "before")
        await cluster.stop()

        new = dict(zip("abc", (old["b"], old["c"], old["a"]), strict=True))
        cluster.addresses |= new
        await cluster.launch(initial_cluster=new)
        await wait_for_stored_addresses(cluster)
        await cluster.stop()

        await cluster.launch(initial_cluster=old)  # The outdated addresses do no harm.
        await cluster.assert_has("c", "before")


async def test_one_join_address_finds_members_that_all_moved(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="d") as cluster:
        await cluster.launch()
        await cluster.register("a", "before")
        await cluster.stop()

        ports = free_ports(3)
        cluster.addresses |= {
            name: f"127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True)
        }
        await cluster.launch(seeds=(cluster.addresses["a"],), initial_cluster={})
        await wait_for_stored_addresses(cluster)

        await cluster.launch("d", seeds=(cluster.addresses["c"],))
        await cluster.wait_for_voters("abcd")
        await cluster.assert_has("d", "before")


@pytest.mark.parametrize("is_secured", [False, True])
async def test_replacement_of_first_node_stops_and_stays_stopped(
    tmp_path: Path, is_secured: bool
) -> None:
    async with Cluster(tmp_path) as cluster:
        secret = secret_file(tmp_path) if is_secured else ""
        await cluster.launch("a", secret_file=secret, initial_cluster={})
        await cluster.launch(
            "b", "c", seeds=(cluster.addresses["a"],), secret_file=secret, initial_cluster={}
        )
        await cluster.wait_for_voters("abc")
        await cluster.register("a", "before")
        await cluster.stop("a")
        shutil.rmtree(tmp_path / "a")

        error = await take_fatal_error(await start_single(cluster, must_be_secured=is_secured))
        await cluster.stop("a")

        assert "waypost cluster invite a" in str(error)
        await cluster.assert_has("b", "before")
        await cluster.stop()

        with pytest.raises(Invalid, match="expects its member 'a'"):
            await cluster.launch("a", initial_cluster={})


async def test_unverified_claim_does_not_stop_secured_registry_with_data(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        server = await start_single(cluster, must_be_secured=True)
        await register(server)

        await send_claim(cluster.addresses["a"], CLAIM, NodeKeys("", ""))
        await wait_until(
            lambda: any("claims" in p.message for p in server.node.problems.current()),
            "the claim is reported",
        )
        assert not server.fatal_errors
        assert server.node.is_ready()[0]

        await send_claim(cluster.addresses["a"], CLAIM, server.node.keys)
        await take_fatal_error(server)


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_claim_stops_an_open_registry_only_while_it_is_new(
    tmp_path: Path, is_restarted: bool
) -> None:
    async with Cluster(tmp_path) as cluster:
        if is_restarted:
            await start_single(cluster)
            await cluster.stop()
        server = await start_single(cluster)
        await register(server)
        await send_claim(cluster.addresses["a"], CLAIM, NodeKeys("", ""))
        await wait_until(
            lambda: server.fatal_errors or server.node.problems.current(), "the claim is handled"
        )
        assert bool(server.fatal_errors) != is_restarted
        server.fatal_errors.clear()


@pytest.mark.parametrize("reason", ["other name", "explicit bootstrap", "has had a peer"])
async def test_empty_registry_ignores_claim(tmp_path: Path, reason: str) -> None:
    async with Cluster(tmp_path) as cluster:
        members = {"a": cluster.addresses["a"]} if reason == "explicit bootstrap" else {}
        server = await start_single(cluster, initial_cluster=members)
        if reason == "has had a peer":
            await cluster.launch("b", seeds=(cluster.addresses["a"],), initial_cluster={})
            await cluster.wait_for_voters("ab")
        claim = Claim(CLAIM.cluster, "z") if reason == "other name" else CLAIM

        await send_claim(cluster.addresses["a"], claim, NodeKeys("", ""))
        await register(server)

        assert not server.fatal_errors


async def test_join_is_refused_for_directory_with_its_own_registry(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch("a", initial_cluster={})
        await cluster.stop()

        with pytest.raises(Invalid, match="already contains a single-node registry"):
            await cluster.launch("a", seeds=(cluster.addresses["b"],), initial_cluster={})


async def test_options_that_contradict_the_directory_are_logged(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.launch("a", "b", initial_cluster={})
        await cluster.stop("a")

        members = {name: cluster.addresses[name] for name in "ab"}
        await cluster.launch("a", initial_cluster=members, follows_only=True)

        await wait_until(
            lambda: f"{cluster.addresses['b']} is not part of the cluster" in caplog.text,
            "the foreign address is logged",
        )
        assert "--cluster lists a, b, but the members" in caplog.text
        assert "Ignoring --learner" in caplog.text


async def test_missing_initial_members_are_reported_until_they_join(tmp_path: Path) -> None:
    def missing() -> list[str]:
        problems = cluster.up["a"].node.problems.current()
        return [each.subject for each in problems if "members in --cluster" in each.message]

    async with Cluster(tmp_path) as cluster:
        await cluster.launch("a", initial_cluster={})
        await cluster.stop()
        await cluster.launch("a")
        assert missing() == ["b, c"]

        await cluster.launch("b")
        await wait_until(lambda: missing() == ["c"], "only c is missing")
        await cluster.launch("c")
        await wait_until(lambda: not missing(), "no member is missing")

        await cluster.wait_for_status(lambda state: state.released, "the epoch is released")
        await cluster.request("remove", "c")
        await cluster.wait_for_voters("ab")
        assert not missing()
