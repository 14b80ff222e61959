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

from tests.support.secured import administer, allow, connected, connection_string_for
from tests.support.waiting import wait_until
from tests.unit.server.cluster.nodes import World, scenario
from tests.unit.server.cluster.test_peer_credentials import secret, send_first_frame
from waypost._client.admin import read_status, request_access, request_cluster
from waypost._consensus.core.epoch import Peer
from waypost._consensus.core.settings import LAN
from waypost._consensus.epochs.peer_messages import EpochKnown, encode_message
from waypost._protocol import wire
from waypost._protocol.commands import RotateSecret
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.frames import encode_frame
from waypost._protocol.identities import sha256_of
from waypost._protocol.versions import NEWEST, Build
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.cluster.peer_calls import STAGE
from waypost._server.cluster.restore import restore
from waypost._server.pki.cluster_secret import (
    ClusterSecret,
    generate_cluster_secret,
    generate_invite,
)
from waypost._server.pki.node_keys import NodeKeys, secret_path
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


async def invite(world: World, name: str = "") -> dict[str, object]:
    """Create an invite, and return the options of a node that joins with it."""
    invite = generate_invite()
    await administer(world.up["a"], "invite", name, sha256=sha256_of(invite))
    connection_string = parse_connection_string(connection_string_for(world.up["a"], invite))
    return {"invite": connection_string, "seeds": (world.line["a"],), "must_be_secured": True}


def hello(world: World) -> bytes:
    cluster = world.up["a"].node.cluster
    nid = 1 + secrets.randbits(31)
    return peer_frames.encode(
        PeerHello(PEER_VERSION, cluster, int(cluster, 16), nid, "x", 1, "", Build("test", NEWEST))
    )


async def is_accepted(world: World, keys: NodeKeys | None = None) -> bool:
    """Return True if a new node with these keys, or with none, is accepted as a peer."""
    tls = None if keys is None else keys.dials["ssl"]
    if tls is not None:
        tls.verify_mode = 0  # An attacker does not verify the server.
    with contextlib.suppress(OSError, AssertionError):
        return (await send_first_frame(world.line["a"], PEER_HELLO, hello(world), tls))[
            0
        ] == PEER_WELCOME
    return False


async def wait_for_links(world: World) -> None:
    """Wait until every node has a link to every other one with the current secret."""

    def is_connected() -> bool:
        for each in world.up.values():
            peers, fingerprint = each.node.peers.peers, world.up["a"].node.fingerprint
            links = [link for link in peers._links.values() if link.is_up]
            if (
                sum(link.credentials.fingerprint == fingerprint for link in links)
                < len(world.up) - 1
            ):
                return False
        return True

    await wait_until(is_connected, "every node is connected to all others")


@contextlib.asynccontextmanager
async def writing(world: World) -> AsyncIterator[None]:
    """Write at every node during the block. Without origins, a lost frame fails a write."""
    is_stopped = False

    async def write(name: str) -> None:
        instance = Instance("load", name, "127.1.0.1", 80)
        while not is_stopped:
            await world.up[name].registry.register(instance, ttl_ms=0)

    with pytest.MonkeyPatch.context() as patch:
        for limit in ("CONNECT_S", "REPLACE_S"):  # A busy machine stalls for longer than these.
            patch.setattr(f"waypost._server.transport.peers.{limit}", 3.0)
        async with asyncio.TaskGroup() as group:
            for name in world.up:
                group.create_task(write(name))
            yield
            await wait_for_links(world)
            is_stopped = True


async def try_to_replace(world: World, old: str, new: str) -> bool:
    with contextlib.suppress(WaypostError, OSError, EOFError):  # The learner has not caught up yet.
        await world.request("replace", old, new)
        return True
    return False


LONG_ELECTIONS = {"settings": replace(LAN, election=5_000_000_000)}
"""An election on a busy machine would also fail a write without an origin."""


async def test_invite_admits_one_machine_with_one_name(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", must_be_secured=True)
        for_any, for_d = await invite(world), await invite(world, "d")
        await world.start("b", **for_any)
        await world.until_they_vote("ab")

        with pytest.raises(Rejected, match="already used by another machine"):
            await world.start("c", **for_any)
        with pytest.raises(Rejected, match="for a node named 'd'"):
            await world.start("c", **for_d)
        with pytest.raises(Rejected, match="unknown or has expired"):
            await world.start(
                "c", **for_d | {"invite": replace(for_d["invite"], token=generate_invite())}
            )
        assert not secret_path(tmp_path / "c").exists()

        await world.up.pop("b").stop()
        await world.start("b", **for_any)  # A restart may repeat the spent invite.
        await world.until(
            lambda state: [m.admitted_by for m in state.members] == ["secret", "invite"]
        )


async def test_removed_node_learns_only_of_its_removal(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c", **secret(world))
        await world.register("c", "before")
        await wait_for_links(world)
        removed = world.up["c"].node

        await request_cluster(
            connection_string_for(world.up["c"]), wire.ClusterRequest("remove", "c")
        )

        await wait_until(
            lambda: "was removed from the cluster in epoch 2" in removed.unready_reason,
            "c reports its removal",
        )
        await world.register("a", "after")
        assert not await is_accepted(world, removed.keys)
        assert set(removed.catalog.service("orders")) == {"before"}


async def test_rotation_fails_no_write_and_rejects_the_old_secret(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c", **secret(world), **LONG_ELECTIONS)
        await wait_for_links(world)
        a, token = world.up["a"], await allow(world.up["a"], "orders")
        old_connection_string, old_operator, attacker = (
            connection_string_for(a, token),
            connection_string_for(a),
            NodeKeys("", "x"),
        )
        attacker.use(a.node.keys.present)
        unused = await invite(world)

        async with writing(world):
            await administer(world.up["b"], "rotate-secret")
            await a.node.barrier()

        assert not await is_accepted(world, attacker)
        with pytest.raises(Unauthenticated):
            await read_status(old_operator)
        with pytest.raises(Rejected, match="unknown or has expired"):
            await world.start("d", **unused)
        assert (
            "used by orders at 127.0.0.1"
            in (await read_status(old_connection_string))[0].problems[0].message
        )

        await administer(a, "finish-rotation")
        with pytest.raises(Unavailable, match="does not match fingerprint"):
            await read_status(old_connection_string)
        await read_status(connection_string_for(a, token))
        await world.up.pop("c").stop()
        await world.start("c", **secret(world))  # Its file still has the old secret.
        await world.register("c", "after")
        attacker.use(a.node.keys.present)
        assert await is_accepted(world, attacker), "The new secret must be sufficient."


async def test_learner_gets_the_new_secret_only_if_named(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", must_be_secured=True)
        a, file = world.up["a"], str(secret_path(tmp_path / "a"))
        await world.start("b", "c", seeds=(world.line["a"],), secret_file=file, follows_only=True)
        named, attacker = world.up["b"].node, world.up["c"].node
        offered = ClusterSecret(generate_cluster_secret())
        with pytest.raises(Rejected, match="Only a member"):
            await attacker.peers.call("a", STAGE, wire.encode([offered.fingerprint, offered.text]))

        assert (await administer(a, "rotate-secret", learners=("b",))).sent_to == ["b"]

        await wait_until(lambda: named.fingerprint == a.node.fingerprint, "b has the new secret")
        await allow(world.up["b"], "orders")
        assert a.node.fingerprint not in [each.fingerprint for each in attacker.keys.trusted]


async def test_only_one_of_two_concurrent_rotations_succeeds(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c", **secret(world), **LONG_ELECTIONS)
        await wait_for_links(world)
        async with connected(
            world.up["a"], connection_string_for(world.up["a"]).partition("@")[0]
        ) as operator:
            for _ in range(2):
                operator.request(wire.ACCESS, wire.AccessRequest("rotate-secret"))
            frames = []
            with contextlib.suppress(EOFError):
                while True:
                    frames.append(await operator.frame())

        assert [frame[0] for frame in frames].count(wire.ALLOWED) == 1, frames
        await wait_for_links(world)
        assert world.up["a"].node.catalog.trust.fingerprint == world.up["c"].node.fingerprint


async def test_rotation_is_confirmed_despite_an_access_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", must_be_secured=True)
        a, flush = world.up["a"], NodeKeys.flush

        async def flush_during_access_change(keys: NodeKeys) -> None:
            for callback in list(a.node.on_new_access):
                callback()
            await flush(keys)

        monkeypatch.setattr(NodeKeys, "flush", flush_during_access_change)
        async with connected(a, connection_string_for(a).partition("@")[0]) as operator:
            operator.request(wire.ACCESS, wire.AccessRequest("rotate-secret"))

            assert (await operator.frame())[0] == wire.ALLOWED


async def test_replaying_an_old_reopening_does_not_open_a_node(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", must_be_secured=True)
        node, was_open = world.up["a"].node, list[bool]()
        node.on_new_access.append(lambda: was_open.append(node.peers.peers.takes_plain))
        present, old = node.catalog, load(dump(node.catalog))
        old.trust = replace(old.trust, is_reopened=True)

        node.restored(old)
        node.restored(present)

        assert was_open == [False, False]


async def test_rotation_can_exclude_a_stolen_member(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c", **secret(world), **LONG_ELECTIONS)
        await wait_for_links(world)
        await world.up.pop("c").stop()
        a = world.up["a"]
        with pytest.raises(Rejected, match="c cannot receive the secret"):
            await administer(a, "rotate-secret")

        await administer(a, "rotate-secret", without=("c",))

        assert not await is_accepted(world, NodeKeys(str(tmp_path / "c"), "c"))
        await world.register("b", "after")


async def test_member_that_missed_a_rotation_entry_rejoins(tmp_path: Path) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c", **secret(world), **LONG_ELECTIONS)
        await world.register("c", "before")
        new, a = ClusterSecret(generate_cluster_secret()), world.up["a"].node
        for each in world.up.values():
            await each.node.keys.stage(new)
        keys = tuple(each.node.keys.key_hash for each in world.up.values())
        await world.up.pop("c").stop()
        await world.up["a"].registry.write([RotateSecret(new.fingerprint, a.fingerprint, keys, 1)])

        await world.start("c", **secret(world))

        await world.holds_all("c")
        assert world.up["c"].node.fingerprint == new.fingerprint


async def test_cluster_is_secured_and_reopened_without_failures(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await world.start(
            "a", "b", "c", initial_cluster=secret(world)["initial_cluster"], **LONG_ELECTIONS
        )
        await wait_for_links(world)
        a = world.up["a"]
        async with connected(world.up["c"], "") as anonymous:
            async with writing(world):
                state = await request_access(world.line["a"], wire.AccessRequest("secure"))
            assert (state.mode, sorted(state.sent_to)) == ("mixed", ["b", "c"])
            assert not await is_accepted(world)
            await anonymous.register("orders", "before")
            with pytest.raises(Denied):
                await request_access(
                    world.line["a"], wire.AccessRequest("invite", sha256=b"x" * 32)
                )
            with pytest.raises(Denied):
                await request_cluster(world.line["a"], wire.ClusterRequest("remove", "c"))
            await world.up["c"].node.barrier()
            assert (
                await anonymous.fault(anonymous.request(wire.BACKUP, "default"))
            ).code == "denied"
            with pytest.raises(Rejected, match="connects to c over native without a token"):
                await administer(a, "enforce")
        await wait_until(
            lambda: not any(each.node.clients.connections for each in world.up.values()),
            "all client connections are closed",
        )

        assert (await administer(a, "enforce")).mode == "enforced"
        with pytest.raises(Unauthenticated):
            await read_status(world.line["a"])

        assert (await administer(a, "open")).mode == "mixed"
        assert not await is_accepted(world)
        assert (await administer(a, "open")).mode == "open"
        await world.start("d", seeds=(world.line["a"],))
        await world.until_they_vote("abcd")
        await world.holds_all("d")
        # A secret that is in use is never sent in plaintext.
        with pytest.raises(Rejected, match="secret is missing on d"):
            await administer(a, "secure")


async def test_cluster_is_secured_without_sending_the_secret(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c")
        await world.register("a", "before")
        for name in "abc":
            await world.up.pop(name).stop()
            await world.start(name, **secret(world))
            await world.holds_all(name)
            await wait_for_links(world)
            if name == "b":
                with pytest.raises(Rejected, match="secret is missing on c"):
                    await administer(world.up["a"], "secure", sends_secret=False)

        state = await administer(world.up["a"], "secure", sends_secret=False)

        assert (state.mode, state.sent_to) == ("mixed", [])
        await wait_for_links(world)
        assert secret_path(tmp_path / "c").read_text() == (tmp_path / "secret").read_text()


async def test_member_rejoins_after_all_others_were_replaced(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", "b", "c", **secret(world))
        await world.register("c", "before")
        await world.up.pop("c").stop()
        for old, new in ("ad", "be"):
            file = secret(world)["secret_file"]
            await world.start(new, seeds=(world.line[old],), secret_file=file, follows_only=True)
            await world.holds_all(new)
            await wait_until(partial(try_to_replace, world, old, new), f"{new} replaces {old}")
            await world.up.pop(old).stop()

        await world.start("c", **secret(world))

        await world.holds_all("c")
        await world.up.pop("d").stop()
        await world.register("c", "with-its-vote")


@pytest.mark.parametrize("is_secured", [False, True])
async def test_forged_epoch_is_accepted_only_by_an_open_registry(
    tmp_path: Path, is_secured: bool
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", must_be_secured=is_secured)
        engine = world.up["a"].node.engine
        epoch, first = engine.member_status.epoch, engine.member_status.last + 5
        forged = replace(epoch, number=2, engine="raft", members={5: Peer("x", "")}, first=first)

        async with connected(world.up["a"]) as unauthenticated:
            unauthenticated.raw(encode_frame(PEER_HELLO, 0, hello(world)))
            await unauthenticated.frame()
            unauthenticated.raw(encode_frame(MEMBER, 0, encode_message(EpochKnown(forged, True))))
            if is_secured:
                assert await unauthenticated.receives_eof()
                await allow(world.up["a"], "orders")
            await wait_until(
                lambda: engine.member_status.epoch.number == (1 if is_secured else 2),
                "the node is in the expected epoch",
            )


async def test_restore_keeps_tokens_valid_only_with_the_secret(
    tmp_path: Path,
) -> None:
    async with scenario(tmp_path) as world:
        await world.start("a", must_be_secured=True)
        connection_string = connection_string_for(
            world.up["a"], await allow(world.up["a"], "orders")
        )
        unused, text = await invite(world), secret_path(tmp_path / "a").read_text()
        _, chunks = await world.up["a"].registry.backup("linearizable")
        (tmp_path / "backup").write_bytes(b"".join(chunks))

        async def restored(**options: object) -> list[str]:
            await world.stop()
            shutil.rmtree(tmp_path / "a")
            done = restore(tmp_path / "backup", tmp_path / "a", name="a", **options)
            await world.start("a", must_be_secured=True)
            return done.identities

        assert await restored(secret=text) == ["orders"]
        await read_status(connection_string)
        with pytest.raises(Rejected, match="unknown or has expired"):
            await world.start("b", **unused)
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

    async with scenario(tmp_path) as world:
        await world.start(
            "a", "b", "c", initial_cluster=secret(world)["initial_cluster"], **LONG_ELECTIONS
        )
        await wait_for_links(world)
        monkeypatch.setattr(os, "fsync", record)

        await request_access(world.line["a"], wire.AccessRequest("secure"))
        await wait_for_links(world)
        await administer(world.up["a"], "rotate-secret")
        new = world.up["a"].node.fingerprint

        assert NodeKeys(str(tmp_path / "a"), "a").fingerprint == new
        await wait_until(
            lambda: all(each.node.fingerprint == new for each in world.up.values()),
            "every node has the new secret",
        )
    assert {NodeKeys(str(tmp_path / name), name).fingerprint for name in "bc"} == {new}
    assert threads
    assert threading.current_thread() not in threads
