"""Tests for joining and leaving a secured cluster, and for rotating its secret."""

import asyncio
import contextlib
import os
import secrets
import shutil
import threading
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.support.clusters import Cluster
from tests.support.secured import administer, allow, connected, connection_string_for
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.native import admin_wire, wire
from waypost._base.protocol.native.commands import RotateSecret
from waypost._base.protocol.native.frames import encode_frame
from waypost._base.protocol.versions import NEWEST, Build
from waypost._client.admin import read_status, request_access, request_cluster
from waypost._consensus.core.epoch import Peer
from waypost._consensus.core.settings import LAN
from waypost._consensus.epochs.peer_messages import EpochKnown, encode_message
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.cluster.peer_calls import STAGE
from waypost._server.cluster.restore import restore
from waypost._server.pki.cluster_secret import (
    ClusterSecret,
    generate_cluster_secret,
    generate_invite,
)
from waypost._server.pki.node_keys import NodeKeys, secret_path
from waypost._server.registry.writes.forwarding import Forwarding
from waypost._server.transport import peer_frames
from waypost._server.transport.peer_frames import (
    MEMBER,
    PEER_HELLO,
    PEER_VERSION,
    PEER_WELCOME,
    PeerHello,
)
from waypost.errors import Denied, Rejected, Unauthenticated, Unavailable, WaypostError
from waypost.model import Instance


def secret(cluster: Cluster) -> dict[str, str]:
    """Return the option that gives a node the cluster's first secret."""
    file = cluster.directory / "secret"
    if not file.exists():
        file.write_text(generate_cluster_secret())
    return {"secret_file": str(file)}


async def invite(cluster: Cluster, name: str = "") -> dict[str, object]:
    """Create an invite, and return the options of a node that joins with it."""
    invite = generate_invite()
    await administer(cluster.up["a"], "invite", name, sha256=sha256_of(invite))
    connection_string = parse_connection_string(connection_string_for(cluster.up["a"], invite))
    return {
        "invite": connection_string,
        "seeds": (cluster.addresses["a"],),
        "must_be_secured": True,
    }


def hello(cluster: Cluster) -> bytes:
    cluster_id = cluster.up["a"].node.cluster
    nid = 1 + secrets.randbits(31)
    return peer_frames.encode(
        PeerHello(
            PEER_VERSION, cluster_id, int(cluster_id, 16), nid, "x", 1, "", Build("test", NEWEST)
        )
    )


async def is_accepted(cluster: Cluster, keys: NodeKeys | None = None) -> bool:
    """Return True if a new node with these keys, or with none, is accepted as a peer."""
    tls = None if keys is None else keys.tls.dial_arguments["ssl"]
    if tls is not None:
        tls.verify_mode = 0  # An attacker does not verify the server.
    with contextlib.suppress(OSError, EOFError):
        address = split_host_port(cluster.addresses["a"])
        reader, writer = await asyncio.open_connection(*address, ssl=tls)
        with contextlib.closing(writer):
            writer.write(encode_frame(PEER_HELLO, 1, hello(cluster)))
            *_length, kind = await reader.readexactly(5)
            return kind == PEER_WELCOME
    return False


async def wait_for_links(cluster: Cluster) -> None:
    """Wait until every node has a link to every other one with the current secret."""

    def is_connected() -> bool:
        for each in cluster.up.values():
            peers, fingerprint = each.node.peers.peers, cluster.up["a"].node.fingerprint
            links = [link for link in peers._links.values() if link.is_up]
            if (
                sum(link.credentials.fingerprint == fingerprint for link in links)
                < len(cluster.up) - 1
            ):
                return False
        return True

    await wait_until(is_connected, "every node is connected to all others")


@contextlib.asynccontextmanager
async def writing(cluster: Cluster) -> AsyncIterator[None]:
    """Write at every node during the block. Without origins, a lost frame fails a write."""
    is_stopped = False

    async def write(name: str) -> None:
        instance = Instance("load", name, "127.1.0.1", 80)
        while not is_stopped:
            await cluster.up[name].registry.register(instance, ttl_ms=0)

    async with asyncio.TaskGroup() as group:
        for name in cluster.up:
            group.create_task(write(name))
        yield
        await wait_for_links(cluster)
        is_stopped = True


async def try_to_replace(cluster: Cluster, old: str, new: str) -> bool:
    with contextlib.suppress(WaypostError, OSError, EOFError):  # The learner has not caught up yet.
        await cluster.request("replace", old, new)
        return True
    return False


@pytest.mark.virtual_time
async def test_invite_admits_one_machine_with_one_name(tmp_path: Path) -> None:
    async with Cluster(tmp_path, "", spares="abcd") as cluster:
        await cluster.launch("a", must_be_secured=True)
        for_any, for_d = await invite(cluster), await invite(cluster, "d")
        await cluster.launch("b", **for_any)
        await cluster.wait_for_voters("ab")

        with pytest.raises(Rejected, match="already used by another machine"):
            await cluster.launch("c", **for_any)
        with pytest.raises(Rejected, match="for a node named 'd'"):
            await cluster.launch("c", **for_d)
        with pytest.raises(Rejected, match="unknown or has expired"):
            await cluster.launch(
                "c", **for_d | {"invite": replace(for_d["invite"], token=generate_invite())}
            )
        assert not secret_path(tmp_path / "c").exists()

        await cluster.stop("b")
        await cluster.launch("b", **for_any)  # A restart may repeat the spent invite.
        await cluster.wait_for_status(
            lambda state: [m.admitted_by for m in state.members] == ["secret", "invite"],
            "b is admitted by its invite",
        )


@pytest.mark.virtual_time
async def test_removed_node_learns_only_of_its_removal(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch(**secret(cluster))
        await cluster.register("c", "before")
        await wait_for_links(cluster)
        removed = cluster.up["c"].node

        await request_cluster(
            connection_string_for(cluster.up["c"]), admin_wire.ClusterRequest("remove", "c")
        )

        await wait_until(
            lambda: "was removed from the cluster in epoch 2" in removed.unready_reason,
            "c reports its removal",
        )
        await cluster.register("a", "after")
        assert not await is_accepted(cluster, removed.keys)
        assert set(removed.catalog.service("orders")) == {"before"}


@pytest.mark.virtual_time
async def test_rotation_fails_no_write_and_rejects_the_old_secret(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch(**secret(cluster))
        await wait_for_links(cluster)
        a, token = cluster.up["a"], await allow(cluster.up["a"], "orders")
        old_connection_string, old_operator, attacker = (
            connection_string_for(a, token),
            connection_string_for(a),
            NodeKeys("", "x"),
        )
        attacker.use(a.node.keys.present)
        unused = await invite(cluster)

        async with writing(cluster):
            await administer(cluster.up["b"], "rotate-secret")
            await a.node.barrier()

        assert not await is_accepted(cluster, attacker)
        with pytest.raises(Unauthenticated):
            await read_status(old_operator)
        with pytest.raises(Rejected, match="unknown or has expired"):
            await cluster.launch("d", **unused)
        problems = (await read_status(old_connection_string))[0].problems
        assert any("client orders at 127.0.0.1" in each.message for each in problems), problems

        await administer(a, "finish-rotation")
        with pytest.raises(Unavailable, match="does not match fingerprint"):
            await read_status(old_connection_string)
        await read_status(connection_string_for(a, token))
        await cluster.stop("c")
        await cluster.launch("c", **secret(cluster))  # Its file still has the old secret.
        await cluster.register("c", "after")
        attacker.use(a.node.keys.present)
        assert await is_accepted(cluster, attacker), "The new secret must be sufficient."


@pytest.mark.virtual_time
async def test_learner_gets_the_new_secret_only_if_named(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, "", spares="abcd") as cluster:
        await cluster.launch("a", must_be_secured=True)
        a, file = cluster.up["a"], str(secret_path(tmp_path / "a"))
        await cluster.launch(
            "b", "c", seeds=(cluster.addresses["a"],), secret_file=file, follows_only=True
        )
        named, attacker = cluster.up["b"].node, cluster.up["c"].node
        offered = ClusterSecret(generate_cluster_secret())
        with pytest.raises(Rejected, match="Only a member"):
            await attacker.peers.call("a", STAGE, wire.encode([offered.fingerprint, offered.text]))

        assert (await administer(a, "rotate-secret", learners=("b",))).sent_to == ["b"]

        await wait_until(lambda: named.fingerprint == a.node.fingerprint, "b has the new secret")
        await allow(cluster.up["b"], "orders")
        assert a.node.fingerprint not in [each.fingerprint for each in attacker.keys.trusted]


@pytest.mark.virtual_time
async def test_learner_cannot_send_a_secret_to_another_learner(tmp_path: Path) -> None:
    async with Cluster(tmp_path, "", spares="abc") as cluster:
        await cluster.launch("a", must_be_secured=True)
        file = str(secret_path(tmp_path / "a"))
        await cluster.launch(
            "b", "c", seeds=(cluster.addresses["a"],), secret_file=file, follows_only=True
        )
        victim, attacker = cluster.up["b"].node, cluster.up["c"].node
        offered = ClusterSecret(generate_cluster_secret())
        stage = wire.encode([offered.fingerprint, offered.text])

        async def is_refused() -> bool:
            with pytest.raises((Rejected, Unavailable)) as caught:
                await attacker.peers.call("b", STAGE, stage)
            return "Only a member" in caught.value.message

        await wait_until(is_refused, "the learners are connected, and the secret is refused")

        await victim.barrier()
        assert not victim.keys.staged


@pytest.mark.virtual_time
async def test_only_one_of_two_concurrent_rotations_succeeds(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch(**secret(cluster))
        await wait_for_links(cluster)
        async with connected(
            cluster.up["a"], connection_string_for(cluster.up["a"]).partition("@")[0]
        ) as operator:
            for _ in range(2):
                operator.request(wire.ACCESS, admin_wire.AccessRequest("rotate-secret"))
            frames = []
            with contextlib.suppress(EOFError):
                while True:
                    frames.append(await operator.frame())

        assert [frame[0] for frame in frames].count(wire.ALLOWED) == 1, frames
        await wait_for_links(cluster)
        assert cluster.up["a"].node.catalog.trust.fingerprint == cluster.up["c"].node.fingerprint


@pytest.mark.virtual_time
async def test_change_of_settings_is_applied_once_if_the_leader_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path) as cluster:
        await cluster.start(**secret(cluster))
        leader = await cluster.leader()
        follower = next(server for name, server in cluster.up.items() if name != leader)
        await allow(follower, "orders")
        identities = follower.node.catalog.identities

        with monkeypatch.context() as patch:
            patch.setattr(Forwarding, "forwarded", lambda *_: None)  # Lose the leader's response.
            rotation = asyncio.create_task(
                administer(follower, "rotate", "orders", sha256=sha256_of("new"), ms=60_000)
            )
            await wait_until(lambda: len(identities.by_name["orders"].credentials) == 2)
            applied = identities.by_name["orders"]
            await cluster.kill(leader)
        await rotation

        assert identities.by_name["orders"] == applied


@pytest.mark.virtual_time
async def test_rotation_is_confirmed_despite_an_access_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, "", spares="abcd") as cluster:
        await cluster.launch("a", must_be_secured=True)
        a, flush = cluster.up["a"], NodeKeys.flush

        async def flush_during_access_change(keys: NodeKeys) -> None:
            for callback in list(a.node.on_new_access):
                callback()
            await flush(keys)

        monkeypatch.setattr(NodeKeys, "flush", flush_during_access_change)
        async with connected(a, connection_string_for(a).partition("@")[0]) as operator:
            operator.request(wire.ACCESS, admin_wire.AccessRequest("rotate-secret"))

            assert (await operator.frame())[0] == wire.ALLOWED


@pytest.mark.virtual_time
async def test_replaying_an_old_reopening_does_not_open_a_node(tmp_path: Path) -> None:
    async with Cluster(tmp_path, "", spares="abcd") as cluster:
        await cluster.launch("a", must_be_secured=True)
        node, was_open = cluster.up["a"].node, list[bool]()
        node.on_new_access.append(lambda: was_open.append(node.peers.takes_plain))
        present, old = node.catalog, load(dump(node.catalog))
        old.trust = replace(old.trust, is_reopened=True)

        node.restored(old)
        node.restored(present)

        assert was_open == [False, False]


@pytest.mark.virtual_time
async def test_rotation_can_exclude_a_stolen_member(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch(**secret(cluster))
        await wait_for_links(cluster)
        await cluster.stop("c")
        a = cluster.up["a"]
        with pytest.raises(Rejected, match="c cannot receive the secret"):
            await administer(a, "rotate-secret")

        await administer(a, "rotate-secret", without=("c",))

        assert not await is_accepted(cluster, NodeKeys(str(tmp_path / "c"), "c"))
        await cluster.register("b", "after")


@pytest.mark.virtual_time
async def test_member_that_missed_a_rotation_entry_rejoins(tmp_path: Path) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch(**secret(cluster))
        await cluster.register("c", "before")
        new, a = ClusterSecret(generate_cluster_secret()), cluster.up["a"].node
        for each in cluster.up.values():
            await each.node.keys.stage(new)
        keys = tuple(each.node.keys.key_hash for each in cluster.up.values())
        await cluster.stop("c")
        await cluster.up["a"].registry.write(
            [RotateSecret(new.fingerprint, a.fingerprint, keys, 1)]
        )

        await cluster.launch("c", **secret(cluster))

        await cluster.assert_has("c", "before")
        assert cluster.up["c"].node.fingerprint == new.fingerprint


@pytest.mark.virtual_time
async def test_cluster_is_secured_and_reopened_without_failures(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch()
        await wait_for_links(cluster)
        a = cluster.up["a"]
        async with connected(cluster.up["c"], "") as anonymous:
            async with writing(cluster):
                state = await request_access(
                    cluster.addresses["a"], admin_wire.AccessRequest("secure")
                )
            assert (state.mode, sorted(state.sent_to)) == ("mixed", ["b", "c"])
            assert not await is_accepted(cluster)
            await anonymous.register("orders", "before")
            with pytest.raises(Denied):
                await request_access(
                    cluster.addresses["a"], admin_wire.AccessRequest("invite", sha256=b"x" * 32)
                )
            with pytest.raises(Denied):
                await request_cluster(
                    cluster.addresses["a"], admin_wire.ClusterRequest("remove", "c")
                )
            await cluster.up["c"].node.barrier()
            assert (
                await anonymous.fault(anonymous.request(wire.BACKUP, "default"))
            ).code == "denied"
            with pytest.raises(Rejected, match="connects to c over native without a token"):
                await administer(a, "enforce")
        await wait_until(
            lambda: not any(each.node.clients.connections for each in cluster.up.values()),
            "all client connections are closed",
        )

        assert (await administer(a, "enforce")).mode == "enforced"
        with pytest.raises(Unauthenticated):
            await read_status(cluster.addresses["a"])

        assert (await administer(a, "open")).mode == "mixed"
        assert not await is_accepted(cluster)
        assert (await administer(a, "open")).mode == "open"
        await cluster.launch("d", seeds=(cluster.addresses["a"],))
        await cluster.wait_for_voters("abcd")
        await cluster.assert_has("d", "before")
        # A secret that is in use is never sent in plaintext.
        with pytest.raises(Rejected, match="secret is missing on d"):
            await administer(a, "secure")


@pytest.mark.virtual_time
async def test_cluster_is_secured_without_sending_the_secret(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch()
        await cluster.register("a", "before")
        for name in "abc":
            await cluster.stop(name)
            await cluster.launch(name, **secret(cluster))
            await cluster.assert_has(name, "before")
            await wait_for_links(cluster)
            if name == "b":
                with pytest.raises(Rejected, match="secret is missing on c"):
                    await administer(cluster.up["a"], "secure", sends_secret=False)

        state = await administer(cluster.up["a"], "secure", sends_secret=False)

        assert (state.mode, state.sent_to) == ("mixed", [])
        await wait_for_links(cluster)
        assert secret_path(tmp_path / "c").read_text() == (tmp_path / "secret").read_text()


@pytest.mark.virtual_time
async def test_member_rejoins_after_all_others_were_replaced(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, spares="de") as cluster:
        await cluster.launch(**secret(cluster))
        await cluster.register("c", "before")
        await cluster.stop("c")
        for old, new in ("ad", "be"):
            file = secret(cluster)["secret_file"]
            await cluster.launch(
                new, seeds=(cluster.addresses[old],), secret_file=file, follows_only=True
            )
            await cluster.assert_has(new, "before")
            await wait_until(partial(try_to_replace, cluster, old, new), f"{new} replaces {old}")
            await cluster.stop(old)

        await cluster.launch("c", **secret(cluster))

        await cluster.assert_has("c", "before")
        await cluster.stop("d")
        await cluster.register("c", "with-its-vote")


@pytest.mark.parametrize("is_secured", [False, True])
@pytest.mark.virtual_time
async def test_forged_epoch_is_accepted_only_by_an_open_registry(
    tmp_path: Path, is_secured: bool
) -> None:
    async with Cluster(tmp_path, "", spares="abcd") as cluster:
        await cluster.launch("a", must_be_secured=is_secured)
        engine = cluster.up["a"].node.engine
        epoch, first = engine.member_status.epoch, engine.member_status.last + 5
        forged = replace(epoch, number=2, engine="raft", members={5: Peer("x", "")}, first=first)

        async with connected(cluster.up["a"]) as unauthenticated:
            unauthenticated.raw(encode_frame(PEER_HELLO, 0, hello(cluster)))
            await unauthenticated.frame()
            unauthenticated.raw(encode_frame(MEMBER, 0, encode_message(EpochKnown(forged, True))))
            if is_secured:
                assert await unauthenticated.receives_eof()
                await allow(cluster.up["a"], "orders")
            await wait_until(
                lambda: engine.member_status.epoch.number == (1 if is_secured else 2),
                "the node is in the expected epoch",
            )


@pytest.mark.virtual_time
async def test_restore_keeps_tokens_valid_only_with_the_secret(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, "", spares="abcd") as cluster:
        await cluster.launch("a", must_be_secured=True)
        connection_string = connection_string_for(
            cluster.up["a"], await allow(cluster.up["a"], "orders")
        )
        unused, text = await invite(cluster), secret_path(tmp_path / "a").read_text()
        _, chunks = await cluster.up["a"].registry.admin.backup("linearizable")
        (tmp_path / "backup").write_bytes(b"".join(chunks))

        async def restored(**options: object) -> list[str]:
            await cluster.stop()
            shutil.rmtree(tmp_path / "a")
            done = restore(tmp_path / "backup", tmp_path / "a", name="a", **options)
            await cluster.launch("a", must_be_secured=True)
            return done.identities

        assert await restored(secret=text) == ["orders"]
        await read_status(connection_string)
        with pytest.raises(Rejected, match="unknown or has expired"):
            await cluster.launch("b", **unused)
        await restored()
        with pytest.raises(Unavailable, match="does not match fingerprint"):
            await read_status(connection_string)
        assert await restored(secret=text, revoke_all=True) == []
        with pytest.raises(Unauthenticated):
            await read_status(connection_string)


async def test_keys_are_never_synced_on_the_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads, fsync = set[threading.Thread](), os.fsync

    def record(file: int) -> None:
        threads.add(threading.current_thread())
        fsync(file)

    async with Cluster(tmp_path, spares="de") as cluster:
        # This test needs real threads, and a busy machine must not cause an election.
        await cluster.launch(settings=replace(LAN, election=5_000_000_000))
        await wait_for_links(cluster)
        monkeypatch.setattr(os, "fsync", record)

        await request_access(cluster.addresses["a"], admin_wire.AccessRequest("secure"))
        await wait_for_links(cluster)
        await administer(cluster.up["a"], "rotate-secret")
        new = cluster.up["a"].node.fingerprint

        assert NodeKeys(str(tmp_path / "a"), "a").fingerprint == new
        await wait_until(
            lambda: all(each.node.fingerprint == new for each in cluster.up.values()),
            "every node has the new secret",
        )
    assert {NodeKeys(str(tmp_path / name), name).fingerprint for name in "bc"} == {new}
    assert threads
    assert threading.current_thread() not in threads
