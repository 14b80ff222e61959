"""A secured cluster grows by learners, which hold clients as the members do."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import waypost
from tests.support.clusters import Cluster
from tests.support.fleets import CLIENTS, enforce, fleet, wait_until_spread
from tests.support.secured import connected, connection_string_for
from tests.support.tcp import relay_to
from tests.support.waiting import wait_until
from waypost._base.protocol.native import wire
from waypost._server.cluster import peer_nodes
from waypost._server.cluster.client_counts import MISSING_NS, NEAR_NS
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_link import PeerLink
from waypost._server.transport.peers import Peers

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    (tmp_path / "secret").write_text(generate_cluster_secret())
    async with Cluster(tmp_path, spares="de", secret_file=str(tmp_path / "secret")) as cluster:
        await cluster.start()
        yield cluster


async def add_learners(cluster: Cluster, *names: str, **options: str) -> None:
    await cluster.start(*names, seeds=(cluster.addresses["a"],), follows_only=True, **options)


def links_of(cluster: Cluster, name: str) -> Peers:
    peers = cluster.up[name].node.peers
    assert isinstance(peers, peer_nodes.Cluster)
    return peers.peers


async def wait_until_offered(cluster: Cluster, by: str, learners: str) -> None:
    addresses = {cluster.addresses[name] for name in learners}
    clients = cluster.up[by].node.clients
    await wait_until(lambda: set(clients.learner_addresses) == addresses, f"{by} offers {learners}")


async def test_clients_spread_to_new_learners_and_survive_each_failure(cluster: Cluster) -> None:
    async with fleet(cluster.up["a"], await enforce(cluster.up["a"])):
        await wait_until_spread(cluster.up.values())
        await add_learners(cluster, "d", "e")
        await wait_until_spread(cluster.up.values())

        await cluster.kill("d")
        await wait_until_spread(cluster.up.values())
        await add_learners(cluster, "d")
        await wait_until_spread(cluster.up.values())

        await cluster.kill(await cluster.leader())
        await wait_until_spread(cluster.up.values())
        learner = cluster.up["e"].node

        async def drain_reaches_all() -> bool:
            drained = await learner.peers.all_seen("orders", learner.revision, 30_000)
            return drained.watchers - drained.unseen + len(learner.observers.watches) == CLIENTS

        await wait_until(drain_reaches_all, "a drain at a learner reaches the other nodes' clients")


async def test_connected_client_receives_the_address_of_a_new_learner(cluster: Cluster) -> None:
    async with connected(cluster.up["a"], await enforce(cluster.up["a"])) as client:
        await add_learners(cluster, "d")

        nodes = wire.decode_nodes(await client.receive(wire.NODES, 0))

        assert set(nodes) == {cluster.addresses[name] for name in "abcd"}


async def test_leases_on_a_lost_learner_count_from_its_last_message(cluster: Cluster) -> None:
    await add_learners(cluster, "d")
    leader = cluster.up[await cluster.leader()].node
    heard_ns = await wait_until(lambda: leader.peers.last_contact_ns("d"))

    await cluster.kill("d")

    await wait_until(lambda: "d" not in leader.peers.builds())
    assert leader.peers.last_contact_ns("d") >= heard_ns


async def test_drain_names_a_crashed_learner_but_not_a_stopped_one(cluster: Cluster) -> None:
    await add_learners(cluster, "d", "e")
    await wait_until_offered(cluster, "a", "de")
    node = cluster.up["a"].node

    await cluster.kill("d")
    await cluster.stop("e")

    async def names_only_the_crashed() -> bool:
        return (await node.peers.all_seen("orders", 0, 1_000)).unreached == ("d",)

    await wait_until(names_only_the_crashed)


async def test_drain_names_a_learner_that_only_other_members_reach(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = "c" if await cluster.leader() == "b" else "b"
    links, node = links_of(cluster, name), cluster.up[name].node
    accept = links.accept

    def accept_members(transport: asyncio.Transport, body: bytes) -> None:
        if peer_frames.decode_peer_hello(body).name == "d":
            transport.abort()
        else:
            accept(transport, body)

    monkeypatch.setattr(links, "accept", accept_members)
    await add_learners(cluster, "d")

    async def names_the_learner() -> bool:
        return (await node.peers.all_seen("orders", 0, 1_000)).unreached == ("d",)

    await wait_until(names_the_learner)
    await asyncio.sleep(MISSING_NS / 1e9)
    assert await names_the_learner()


async def test_drain_names_a_dead_member_only_until_its_clients_have_moved(
    cluster: Cluster,
) -> None:
    peers = cluster.up["a"].node.peers
    await asyncio.sleep(10)  # The time must count from the last contact, not from the start.
    await cluster.kill("c")

    await asyncio.sleep(MISSING_NS / 1e9 - 5)
    assert (await peers.all_seen("orders", 0, 1_000)).unreached == ("c",)
    await asyncio.sleep(10)
    assert (await peers.all_seen("orders", 0, 1_000)).unreached == ()


async def test_learner_renews_a_lease_that_another_learner_owns(cluster: Cluster) -> None:
    token = await enforce(cluster.up["a"])
    await add_learners(cluster, "d", "e")
    await wait_until_offered(cluster, "d", "de")
    await wait_until_offered(cluster, "e", "de")
    owner = cluster.up["d"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("waypost._client.link.channel.Channel.leave", lambda _: None)
        async with waypost.connect(connection_string_for(owner, token), cache_dir=None) as client:
            await client.register("orders", id="o-1", host="127.1.0.1", port=1, ttl=60)
            (session,) = owner.node.catalog.sessions.of_node("d")

            await cluster.up["e"].node.peers.forward_renewal("d", session.id)


async def test_learner_that_reaches_only_followers_gives_up_its_clients(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_learners(cluster, "d")
    async with fleet(cluster.up["d"], await enforce(cluster.up["a"])):
        await wait_until_spread(cluster.up.values())
        learner, send = links_of(cluster, "d"), PeerLink.send
        engine = cluster.up["d"].node.engine

        def send_unless_to_leader(link: PeerLink, kind: int, body: bytes) -> bool:
            is_cut = link._manager is learner and link.nid == engine.leader_nid
            return not is_cut and send(link, kind, body)

        monkeypatch.setattr(PeerLink, "send", send_unless_to_leader)

        await wait_until_spread(cluster.up[name] for name in "abc")
        await wait_until_offered(cluster, "a", "")


async def test_distant_learner_is_not_offered(cluster: Cluster) -> None:
    async with relay_to(cluster.addresses["d"]) as link:
        link.delay_s = NEAR_NS / 1e9
        await add_learners(cluster, "d", address=link.address)
        node = cluster.up["a"].node
        await wait_until(lambda: link.address in cluster.up["d"].node.client_addresses)
        await wait_until(lambda: "d" in node.peers.serving)
        await add_learners(cluster, "e")

        await wait_until_offered(cluster, "a", "e")
        await cluster.kill("d")
