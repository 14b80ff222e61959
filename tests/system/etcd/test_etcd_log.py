"""The etcd log delivers each entry once and in one order, and completes each request once."""

import asyncio

import pytest

from tests.system.etcd.logs import Forgetful, Holding, opened, writer
from tests.system.etcd.servers import EtcdServer
from tests.system.etcd.world import until
from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL
from waypost._server.engine.etcd.layout import BATCH_BYTES_MAX
from waypost._server.engine.etcd.snapshots import write_snapshot
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost.errors import CorruptData, Invalid, Superseded, TimedOut, Unavailable


async def test_two_writers_hear_all_entries_in_the_same_order(settings: EtcdSettings) -> None:
    async with writer(settings, "a") as a, writer(settings, "b") as b:
        for n in range(1, 51):
            a.log.append(b"a%d" % n, n)
            b.log.append(b"b%d" % n, n)
        await a.follower.count(100)
        await b.follower.count(100)

        assert a.follower.payloads == b.follower.payloads
        assert [index for index, *_ in a.follower.entries] == list(range(1, 101))
        for each, letter in ((a, b"a"), (b, b"b")):
            own = [p for p in each.follower.payloads if p.startswith(letter)]
            assert own == [letter + b"%d" % n for n in range(1, 51)], "its own order is kept"
            assert each.follower.request_ids == list(range(1, 51))
            assert not each.follower.refusals


async def test_a_barrier_is_passed_only_when_all_before_it_is_handed_over(
    settings: EtcdSettings,
) -> None:
    async with writer(settings, "a") as a, writer(settings, "b") as b:
        for n in range(1, 30):
            await a.append(b"%d" % n, n)
            b.log.barrier(n)
            await b.follower.until(lambda n=n: n in b.follower.passed)
            assert len(b.follower.entries) >= n


async def test_an_answer_that_the_watch_has_overtaken_is_no_sign_of_a_restored_etcd(
    settings: EtcdSettings,
) -> None:
    client = Holding(settings)
    async with writer(settings, "a", client) as a, writer(settings, "b") as b:
        await a.append(b"1", 1)
        client.hold()
        a.log.barrier(1)
        await client.held.wait()
        await b.append(b"2", 1)
        await a.follower.count(2)
        client.let_go()
        await a.follower.until(lambda: 1 in a.follower.passed or a.follower.end)

        assert a.follower.end is None
        assert not a.follower.refusals


async def test_a_read_that_is_given_up_does_not_unsay_what_was_written_meanwhile(
    settings: EtcdSettings,
) -> None:
    client = Holding(settings)
    async with writer(settings, "a", client) as a:
        client.is_lost = True
        for is_written in (False, True):
            client.hold()
            a.log.barrier(1)
            await client.held.wait()
            if is_written:
                await a.append(b"1", 2)
                await until(lambda: not a.log.is_busy)
            client.let_go()
            await a.follower.until(lambda: 1 in a.follower.refusals)
            assert a.log.is_writable == is_written

            client.held.clear()
            a.follower.refusals.clear()


async def test_a_lost_answer_is_not_a_second_entry(settings: EtcdSettings) -> None:
    client = Forgetful(settings)
    async with writer(settings, "a", client) as a:
        for n in range(1, 21):
            client.losses = n % 4
            await a.append(b"%d" % n, n)
        client.losses = 0

        assert a.follower.payloads == [b"%d" % n for n in range(1, 21)]
        assert a.follower.request_ids == list(range(1, 21))
    async with writer(settings, "a") as again:
        assert again.follower.payloads == [b"%d" % n for n in range(1, 21)]


async def test_single_timeout_of_a_write_is_not_reported(settings: EtcdSettings) -> None:
    client = Forgetful(settings)
    async with writer(settings, "a", client) as a:
        client.losses = 2
        a.log.append(b"1", 1)
        while client.losses:
            await asyncio.sleep(0.001)

        assert not list(a.log.problems())


async def test_a_start_that_was_not_answered_may_be_tried_again(settings: EtcdSettings) -> None:
    async with writer(settings, "a") as a:
        for n in range(1, 4):
            await a.append(b"%d" % n, n)
        client = Forgetful(settings)
        b = await opened(settings, "b", client)
        client.losses = 4
        with pytest.raises(TimedOut):
            await b.start()
        await b.start()
        await b.append(b"4", 4)

        assert b.follower.payloads[-4:] == [b"1", b"2", b"3", b"4"]
        await b.log.stop()
        client.close()


async def test_an_answer_lost_for_good_is_told_as_unknown_and_the_next_entry_goes_on(
    settings: EtcdSettings,
) -> None:
    client = Forgetful(settings)
    async with writer(settings, "a", client) as a:
        client.losses = 1
        a.log.writer.write_s = 0.0
        a.log.append(b"1", 1)
        await a.follower.count(1)
        await until(lambda: not a.log.is_busy)
        await a.append(b"2", 2)

        assert a.follower.payloads == [b"1", b"2"]
        completed = set(a.follower.request_ids) | set(a.follower.refusals)
        assert completed == {1, 2}
        assert not set(a.follower.request_ids) & set(a.follower.refusals), "one answer each"
        assert all(isinstance(e, TimedOut) for e in a.follower.refusals.values())


async def test_nothing_enters_after_a_seal(settings: EtcdSettings) -> None:
    async with writer(settings, "a") as a, writer(settings, "b") as b:
        await a.append(b"1", 1)
        a.log.append(b"the next epoch", 2, kind=KIND_SEAL)
        for n in range(3, 20):
            a.log.append(b"after %d" % n, n)
            b.log.append(b"after %d" % n, n)
        await a.follower.until(lambda: len(a.follower.request_ids) + len(a.follower.refusals) == 19)
        await b.follower.until(lambda: b.log.is_sealed)
        await b.follower.until(lambda: len(b.follower.request_ids) + len(b.follower.refusals) == 17)

        assert a.follower.payloads == b.follower.payloads
        assert a.follower.entries[-1][1] == KIND_SEAL
        assert [kind for _, kind, *_ in a.follower.entries[:-1]] == [KIND_BATCH] * (
            len(a.follower.entries) - 1
        )
        assert set(a.follower.refusals) == set(range(3, 20))
        assert all(type(e) is Unavailable for e in a.follower.refusals.values())
        a.log.append(b"too late", 99)
        assert 99 in a.follower.refusals

    async with writer(settings, "c") as c:
        assert c.log.is_sealed
        assert c.follower.payloads[-1] == b"the next epoch"


async def test_a_process_that_was_replaced_by_one_of_its_name_writes_no_more(
    settings: EtcdSettings,
) -> None:
    async with writer(settings, "a") as old:
        await old.append(b"1", 1)
        async with writer(settings, "a") as new:
            old.log.append(b"2", 2)
            await old.follower.until(lambda: old.follower.end)
            await new.append(b"3", 3)

            assert isinstance(old.follower.end, Superseded)
            assert new.follower.payloads == [b"1", b"3"]


async def test_a_process_that_was_replaced_finds_out_without_writing(
    settings: EtcdSettings,
) -> None:
    async with writer(settings, "a") as old, writer(settings, "a") as new:
        await old.follower.until(lambda: old.follower.end, 5.0)

        assert isinstance(old.follower.end, Superseded)
        assert new.follower.end is None


async def test_batch_too_large_for_etcd_is_rejected(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        await a.append(bytes(BATCH_BYTES_MAX), 1)
        await a.append(bytes(BATCH_BYTES_MAX + 1), 2)

        assert a.follower.request_ids == [1]
        assert isinstance(a.follower.refusals[2], Invalid)
        assert str(BATCH_BYTES_MAX) in str(a.follower.refusals[2])


async def test_a_start_after_a_snapshot_reads_it_and_what_came_after(
    settings: EtcdSettings,
) -> None:
    async with writer(settings) as a:
        for n in range(1, 251):
            a.log.append(b"%d" % n, n)
        await a.follower.count(250)
        state = [b"state at 250" + bytes(2_500_000)]
        head = await write_snapshot(a.client, a.log.keys, a.log.index, a.log.position, state)
        assert head is not None
        assert head.chunks == 3
        await a.append(b"251", 251)
        left = await a.client.range(
            rpc.range_request(a.log.keys.log, a.log.keys.log_end, keys_only=True)
        )
        assert len(left.kvs) == 1, "what the snapshot holds is deleted"

    async with writer(settings) as again:
        assert again.follower.restores == [(250, state[0])]
        assert again.follower.entries == [(251, KIND_BATCH, b"251", 0)]
        await again.append(b"252", 1)
        assert again.follower.entries[-1][0] == 252


async def test_the_newer_of_two_snapshots_stays(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        await a.append(b"1", 1)
        older = a.log.index, a.log.position
        await a.append(b"2", 2)
        newer = a.log.index, a.log.position

        assert await write_snapshot(a.client, a.log.keys, *newer, [b"newer"]) is not None
        assert await write_snapshot(a.client, a.log.keys, *older, [b"older"]) is None

    async with writer(settings) as again:
        assert again.follower.restores == [(2, b"newer")]


async def test_compaction_by_others_costs_no_entry(
    etcd: EtcdServer, settings: EtcdSettings
) -> None:
    reader_client = EtcdClient(settings)
    async with writer(settings, "a") as a:
        await a.append(b"1", 1)
        b = await opened(settings, "b", reader_client)
        for n in range(2, 12):
            await a.append(b"%d" % n, n)
        etcd.ctl("compact", str(etcd.revision))

        await b.start()  # its watch is to begin where etcd has nothing left
        await b.follower.count(11)

        assert b.follower.payloads == a.follower.payloads
        assert not b.follower.restores
        await b.append(b"12", 12)
        await a.follower.count(12)
        await b.log.stop()
    reader_client.close()


async def test_compaction_beyond_a_snapshot_restores_the_state(
    etcd: EtcdServer, settings: EtcdSettings
) -> None:
    reader_client = EtcdClient(settings)
    async with writer(settings, "a") as a:
        await a.append(b"1", 1)
        b = await opened(settings, "b", reader_client)
        for n in range(2, 12):
            await a.append(b"%d" % n, n)
        await write_snapshot(a.client, a.log.keys, a.log.index, a.log.position, [b"eleven"])
        await a.append(b"12", 12)
        etcd.ctl("compact", str(etcd.revision))

        await b.start()
        await b.follower.count(2)

        assert b.follower.restores == [(11, b"eleven")]
        assert b.follower.entries[-1] == (12, KIND_BATCH, b"12", 0)
        await b.log.stop()
    reader_client.close()


async def test_a_head_that_went_back_ends_the_node(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        for n in range(1, 5):
            await a.append(b"%d" % n, n)
        await a.client.delete(a.log.keys.head)
        await a.client.txn([], [rpc.put(a.log.keys.head, b"init")])
        a.log.barrier(9)
        await a.follower.until(lambda: a.follower.end)

        assert isinstance(a.follower.end, CorruptData)
        assert 9 not in a.follower.passed


async def test_a_guarded_entry_enters_only_while_its_guard_holds(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        key = a.log.keys.expirer
        made = (await a.client.txn([], [rpc.put(key, b"x")])).header.revision
        a.log.append(b"1", 1, guard=(key, made))
        await a.follower.count(1)
        await a.client.delete(key)
        await a.client.txn([], [rpc.put(key, b"another")])
        a.log.append(b"2", 2, guard=(key, made))
        await a.follower.until(lambda: 2 in a.follower.refusals)
        await a.append(b"3", 3)

        assert a.follower.payloads == [b"1", b"3"]
        assert type(a.follower.refusals[2]) is Unavailable


async def test_many_barriers_at_once_are_all_passed(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        for n in range(1, 1001):
            a.log.barrier(n)
        await a.follower.until(lambda: len(a.follower.passed) == 1000)

        assert a.follower.passed == list(range(1, 1001))
        await asyncio.sleep(0)
        assert not a.follower.refusals
