"""Diskless nodes find and authenticate each other. The contract tests cover the links' users."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.support.fleets import enforce, fleet, rebalance_quickly, wait_until_spread
from tests.support.native_peer import Peer
from tests.support.ports import free_port
from tests.support.processes import Cli
from tests.support.secured import administer, allow
from tests.support.waiting import wait_until
from tests.system.etcd.nodes import EtcdNode, credentials_of, diskless, running
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native import admin_wire
from waypost._base.protocol.native.commands import Register, encode_part
from waypost._base.protocol.native.frames import encode_frame
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.peer_nodes import Cluster
from waypost._server.engine.etcd.registry_setup import create_registry
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.transport import peer_frames
from waypost._server.transport.peers import Peers
from waypost.errors import Invalid, Rejected
from waypost.model import Instance


@pytest.fixture
async def secret(settings: EtcdSettings, tmp_path: Path) -> AsyncIterator[str]:
    """Create the registry, and return the path of a secret file."""
    (tmp_path / "secret").write_text(generate_cluster_secret())
    with closing(EtcdClient(settings)) as client:
        await create_registry(client, settings.prefix)
        yield str(tmp_path / "secret")


def links_of(server: EtcdNode) -> Peers:
    assert isinstance(server.node.peers, Cluster)
    return server.node.peers.peers


async def wait_until_linked(a: EtcdNode, b: EtcdNode) -> None:
    for one, other in ((a, b), (b, a)):
        await wait_until(lambda one=one, other=other: links_of(one).is_up(links_of(other).me.nid))
        await wait_until(lambda one=one, other=other: other.node.name in one.members)


def unreachable(server: EtcdNode) -> list[str]:
    return [each.subject for each in server.node.problems.current() if each.kind == "MemberDown"]


async def send_hello(server: EtcdNode, **fields: object) -> Peer:
    """Connect as another node of the same cluster, without TLS."""
    hello = replace(links_of(server).me, nid=7, name="x", address="", **fields)
    peer = await Peer.connect(server.host_and_port("native"))
    peer.raw(encode_frame(peer_frames.PEER_HELLO, 0, peer_frames.encode(hello)))
    return peer


async def test_clients_spread_to_a_new_node_and_survive_the_loss_of_their_first(
    settings: EtcdSettings, secret: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    rebalance_quickly(monkeypatch)
    async with (
        diskless(settings, "a", secret_file=secret) as a,
        diskless(settings, "b", secret_file=secret) as b,
    ):
        await wait_until_linked(a, b)
        async with (
            fleet(a, await enforce(a)),
            diskless(settings, "c", secret_file=secret) as c,
        ):
            await wait_until_spread([a, b, c])

            await a.kill()

            await wait_until_spread([b, c])


async def test_restarted_node_is_linked_at_its_new_address_with_its_new_key(
    settings: EtcdSettings, secret: str
) -> None:
    async with diskless(settings, "a", secret_file=secret) as a:
        for _ in range(3):
            async with diskless(settings, "b", secret_file=secret) as b:
                await wait_until_linked(a, b)
                assert links_of(a).is_verified(links_of(b).me.nid)
                assert a.node.native_addresses == (a.native_address, b.native_address)
                await a.node.peers.security.trusted_nodes.record_nodes()
                await b.kill()

        # Neither the log nor the node keeps anything for each of the earlier processes.
        assert not a.node.catalog.trust.admitted
        assert len(links_of(a)._inbound.last_contact_ns) <= 1


async def test_unreachable_node_is_a_problem_until_it_has_left(settings: EtcdSettings) -> None:
    wrong_address = f"127.0.0.1:{free_port()}"
    async with diskless(settings, "a") as a:
        async with diskless(settings, "b", address=wrong_address) as b:
            await wait_until(lambda: unreachable(a) == [f"b at {wrong_address}"])
            await wait_until(lambda: unreachable(b))
            await b.add(1)
            assert await a.state() == {"o-1": "1"}

        await wait_until(lambda: a.members == ("a",) and not unreachable(a))


async def test_status_shows_a_one_way_link_as_unreachable(
    settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with diskless(settings, "a") as a, diskless(settings, "b") as b:
        await wait_until_linked(a, b)
        monkeypatch.setattr(Peers, "is_up", lambda *_: False)

        _, view = (await a.registry.admin.cluster(admin_wire.ClusterRequest("status"))).members

        assert (view.role, view.last_contact_ms) == ("away", admin_wire.UNREACHABLE)


async def test_nodes_without_a_link_do_not_run_the_same_check(settings: EtcdSettings) -> None:
    """Otherwise a node expires the TTL checks that are renewed at the other node."""
    async with (
        diskless(settings, "a") as a,
        diskless(settings, "b", address=f"127.0.0.1:{free_port()}") as b,
    ):
        await wait_until(lambda: unreachable(a) and unreachable(b))
        for n in range(20):
            await a.add(n)
            await a.features.checks.put("orders", f"o-{n}", Check("c", ttl_ms=600_000))
        runners = a.features.check_runner, b.features.check_runner
        await wait_until(lambda: all(len(each._roster.entries) == 20 for each in runners))

        assert sum(each.mine for each in runners) == 20


@pytest.mark.parametrize("name", ["a", "b"])
async def test_secret_changes_only_while_no_node_runs(
    settings: EtcdSettings, secret: str, tmp_path: Path, name: str
) -> None:
    other = tmp_path / "other"
    other.write_text(generate_cluster_secret())
    async with diskless(settings, "a", secret_file=secret) as a:
        await administer(a, "enforce", anyway=True)
        await wait_until(lambda: a.epoch.is_expirer)

        with pytest.raises(Invalid, match="different cluster secret than the running node a"):
            async with diskless(settings, name, secret_file=str(other)):
                pass
        with pytest.raises(Invalid, match="does not have the cluster secret"):
            async with diskless(settings, name):
                pass
        await allow(a, "orders")
        assert not a.fatal_errors

    async with (
        diskless(settings, "a", secret_file=str(other)) as a,
        diskless(settings, "b", secret_file=str(other)) as b,
    ):
        await wait_until_linked(a, b)


async def test_diskless_node_needs_the_secret_of_stopped_members(
    settings: EtcdSettings, tmp_path: Path
) -> None:
    right, wrong = tmp_path / "right", tmp_path / "wrong"
    for path in (right, wrong):
        path.write_text(generate_cluster_secret())
    config = NodeConfig(
        name="a",
        data_dir=str(tmp_path / "a"),
        secret_file=str(right),
        must_be_secured=True,
        etcd=credentials_of(settings),
    )
    where = {"endpoints": settings.endpoints[0], "prefix": settings.prefix, "anyway": "yes"}
    async with running(config) as a:
        await a.registry.admin.cluster(
            admin_wire.ClusterRequest("switch", engine="etcd", settings=where)
        )
        await allow(a, "orders")

    with pytest.raises(Invalid, match="different cluster secret than the members"):
        async with diskless(settings, "b", secret_file=str(wrong)):
            pass
    async with diskless(settings, "b", secret_file=str(right)) as b:
        assert b.node.catalog.mode == "enforced"


async def test_comparison_of_audit_logs_skips_a_diskless_node(
    settings: EtcdSettings, tmp_path: Path
) -> None:
    secret = tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    config = NodeConfig(
        name="a",
        data_dir=str(tmp_path / "a"),
        secret_file=str(secret),
        must_be_secured=True,
        etcd=credentials_of(settings),
    )
    where = {"endpoints": settings.endpoints[0], "prefix": settings.prefix, "anyway": "yes"}
    command = ("audit", "--compare", "--secret-file", str(secret), "--server")
    async with running(config) as a:
        await a.registry.admin.cluster(
            admin_wire.ClusterRequest("switch", engine="etcd", settings=where)
        )
        async with diskless(settings, "b", secret_file=str(secret)) as b:
            await wait_until_linked(a, b)

            result = await asyncio.to_thread(Cli(tmp_path).spawn, *command, a.native_address)

    assert result.code == 0, result.err
    assert result.json["differing"] == {"a": []}
    assert list(result.json["skipped"]) == ["b"]


async def test_comparison_fails_if_no_node_has_an_audit_log(
    settings: EtcdSettings, secret: str, tmp_path: Path
) -> None:
    command = ("audit", "--compare", "--secret-file", secret, "--server")
    async with diskless(settings, "a", secret_file=secret) as a:
        result = await asyncio.to_thread(Cli(tmp_path).spawn, *command, a.native_address)

    assert result.code == 4
    assert "No reachable node has an audit log" in result.err


@pytest.mark.parametrize(("first", "second"), [("192.0.2.1:1", ""), ("", "192.0.2.1:1")])
async def test_loopback_and_other_addresses_do_not_mix(
    settings: EtcdSettings, first: str, second: str
) -> None:
    async with diskless(settings, "a", address=first) as a:
        await wait_until(lambda: a.epoch.is_expirer)

        with pytest.raises(Invalid, match="Use --host or --advertise"):
            async with diskless(settings, "b", address=second):
                pass


async def test_peer_needs_the_secret_and_the_key_that_etcd_lists(
    settings: EtcdSettings, secret: str
) -> None:
    async with (
        diskless(settings, "a", secret_file=secret) as a,
        diskless(settings, "b", secret_file=secret) as b,
    ):
        await wait_until_linked(a, b)

        with closing(await send_hello(a)) as peer:
            assert (await peer.fault(0)).field == "secret"
        with pytest.raises(Invalid, match="does not match the key of node b"):
            a.node.peers.validate_peer(links_of(b).me.nid, b"another key")


@pytest.mark.parametrize("has_disk", [False, True])
async def test_diskless_node_ignores_forwarded_writes(
    settings: EtcdSettings, has_disk: bool
) -> None:
    write = encode_part([Register(Instance("orders", "forged", "127.1.0.1", 80))])
    forward = peer_frames.encode(peer_frames.Forward(1, [write], []))
    async with diskless(settings) as a:
        with closing(await send_hello(a, has_disk=has_disk)) as peer:
            await peer.receive(peer_frames.PEER_WELCOME, 0)
            welcomed_ns = links_of(a).last_contact_ns(7)
            peer.raw(encode_frame(peer_frames.FORWARD, 0, forward))
            await wait_until(lambda: links_of(a).last_contact_ns(7) > welcomed_ns)
            await a.add(1)

        assert a.local() == {"o-1": "1"}


async def test_node_without_the_secret_cannot_serve_a_secured_registry(
    settings: EtcdSettings, secret: str
) -> None:
    async with diskless(settings, "a", secret_file=secret) as a, diskless(settings, "b") as b:
        await administer(a, "enforce", anyway=True)

        await wait_until(lambda: b.fatal_errors)
        assert "--secret-file" in str(b.fatal_errors[0])
        with pytest.raises(Invalid, match="Start the node with --secret-file"):
            async with diskless(settings, "c"):
                pass


async def test_registry_without_a_secret_cannot_require_tokens(settings: EtcdSettings) -> None:
    async with diskless(settings) as a:
        with pytest.raises(Rejected, match="do not authenticate each other"):
            await administer(a, "enforce", anyway=True)
        with pytest.raises(Rejected, match=r"diskless nodes \(a\).*--secret-file"):
            await administer(a, "secure", anyway=True)


async def test_operations_that_need_a_disk_are_rejected(
    settings: EtcdSettings, secret: str
) -> None:
    async with diskless(settings, secret_file=secret) as a:
        await administer(a, "secure", anyway=True)

        with pytest.raises(Rejected, match="cannot be stored on the diskless nodes"):
            await administer(a, "rotate-secret")
        with pytest.raises(Invalid, match="no node can join through it"):
            await administer(a, "invite", sha256=bytes(32))
        with pytest.raises(Rejected, match="start or stop it"):
            await a.registry.admin.cluster(admin_wire.ClusterRequest("remove", "a"))
