"""An etcd epoch continues the log of the previous epoch, and hands it over to the next."""

import asyncio

import pytest

from tests.system.etcd.logs import EntryRecorder
from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL
from waypost._consensus.core.entry import Ballot
from waypost._consensus.core.epoch import (
    Epoch,
    Peer,
    Proposed,
    after,
    decode_proposed,
    encode_proposed,
)
from waypost._server.engine.etcd.layout import ballot_in, keys_of
from waypost._server.engine.etcd.log import EtcdLog
from waypost._server.engine.etcd.log_setup import LogOpener, clear
from waypost._server.engine.etcd.registry_setup import find_epoch
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import CorruptData, Invalid, Unavailable

MEMBERS = {7: Peer("a", "127.0.0.1:1"), 8: Peer("b", "127.0.0.1:2")}
EPOCH = Epoch(0xABC, 4, "etcd", MEMBERS, 1_001, 7, Ballot(3, 2, 7), MEMBERS)
STATE = [b"the state at index 1000", bytes(1_500_000)]
CLUSTER = "00000000000000ab"


async def _log(
    client: EtcdClient, root: str, epoch: Epoch, name: str
) -> tuple[EtcdLog, EntryRecorder]:
    await LogOpener(client, root, CLUSTER, epoch, name, lambda: STATE, is_member=True).open()
    found = await LogOpener(
        client, root, CLUSTER, epoch, name, lambda: STATE, local_version=0
    ).open()
    assert b"".join(found.chunks) == b"".join(STATE)
    recorder = EntryRecorder()
    log = EtcdLog(client, keys_of(root, CLUSTER, epoch), name, recorder)
    await log.start(found)
    assert recorder.restores == [(1_000, b"".join(STATE))]
    return log, recorder


async def test_indexes_continue_across_epochs(
    settings: EtcdSettings,
) -> None:
    client = EtcdClient(settings)
    (a, recorder), (b, _) = await asyncio.gather(
        *(_log(client, settings.prefix, EPOCH, name) for name in "ab")
    )
    a.append(b"first", 1)
    a.append(encode_proposed(Proposed(5, "raft", MEMBERS, 7)), 2, kind=KIND_SEAL)
    await recorder.wait_for(2)
    (first, seal) = recorder.entries

    assert first == (1_001, KIND_BATCH, b"first", 1)
    assert (seal[0], seal[1], seal[3]) == (1_002, KIND_SEAL, 2)
    following = after(EPOCH, seal[0], ballot_in(EPOCH), decode_proposed(seal[2]))
    assert (following.first, following.engine, following.number) == (1_003, "raft", 5)
    for log in (a, b):
        await log.stop()
    client.close()


async def test_member_with_a_different_state_is_rejected(settings: EtcdSettings) -> None:
    client = EtcdClient(settings)
    await LogOpener(
        client, settings.prefix, CLUSTER, EPOCH, "a", lambda: STATE, is_member=True
    ).open()

    with pytest.raises(CorruptData, match="diverged"):
        await LogOpener(
            client, settings.prefix, CLUSTER, EPOCH, "b", lambda: [b"other"], is_member=True
        ).open()
    client.close()


def test_different_seal_gives_a_different_key_prefix() -> None:
    forked = Epoch(0xABC, 4, "etcd", MEMBERS, 1_001, 7, Ballot(3, 9, 8), MEMBERS)

    assert keys_of("/x", CLUSTER, EPOCH).prefix != keys_of("/x", CLUSTER, forked).prefix


async def test_prefix_of_another_registry_is_refused(settings: EtcdSettings) -> None:
    client = EtcdClient(settings)
    await find_epoch(client, settings.prefix, may_create=True)

    with pytest.raises(Invalid, match="used by another registry"):
        await LogOpener(client, settings.prefix, CLUSTER, EPOCH, "a", lambda: STATE).open()
    client.close()


async def test_cleared_epoch_keeps_only_init_and_seal(settings: EtcdSettings) -> None:
    client = EtcdClient(settings)
    log, recorder = await _log(client, settings.prefix, EPOCH, "a")
    for n in range(1, 20):
        log.append(b"%d" % n, n)
    log.append(b"the next", 20, kind=KIND_SEAL)
    await recorder.wait_for(20)
    await log.stop()

    await clear(client, log.keys)

    prefix = log.keys.prefix.encode()
    left = await client.range(rpc.range_request(prefix + b"/", prefix + b"0", keys_only=True))
    assert [kv.key for kv in left.kvs] == [log.keys.init, log.keys.seal]
    with pytest.raises(Unavailable, match="has switched from the etcd log"):
        await LogOpener(client, settings.prefix, CLUSTER, EPOCH, "late", lambda: STATE).open()
    client.close()
