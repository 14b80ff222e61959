"""The etcd log delivers each entry once and in one order, and completes each request once."""

import asyncio

import httpx
import pytest

from tests.support.etcd import EtcdServer
from tests.support.waiting import wait_until
from tests.system.etcd.logs import DelayingClient, LossyClient, open_writer, writer
from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL
from waypost._server.engine.etcd import log
from waypost._server.engine.etcd.expirer import write_snapshot
from waypost._server.engine.etcd.layout import BATCH_BYTES_MAX
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import CorruptData, Invalid, Superseded, TimedOut, Unavailable


async def test_two_writers_receive_all_entries_in_one_order(settings: EtcdSettings) -> None:
    async with writer(settings, "a") as a, writer(settings, "b") as b:
        for n in range(1, 51):
            a.log.append(b"a%d" % n, n)
            b.log.append(b"b%d" % n, n)
        await a.recorder.wait_for(100)
        await b.recorder.wait_for(100)

        assert a.recorder.payloads == b.recorder.payloads
        assert [index for index, *_ in a.recorder.entries] == list(range(1, 101))
        for each, letter in ((a, b"a"), (b, b"b")):
            own = [p for p in each.recorder.payloads if p.startswith(letter)]
            assert own == [letter + b"%d" % n for n in range(1, 51)]
            assert each.recorder.request_ids == list(range(1, 51))
            assert not each.recorder.refusals


async def test_barrier_waits_for_all_earlier_entries(
    settings: EtcdSettings,
) -> None:
    async with writer(settings, "a") as a, writer(settings, "b") as b:
        for n in range(1, 30):
            await a.append(b"%d" % n, n)
            b.log.barrier(n)
            await wait_until(lambda n=n: n in b.recorder.passed)
            assert len(b.recorder.entries) >= n


async def test_read_overtaken_by_the_watch_is_not_a_restore(
    settings: EtcdSettings,
) -> None:
    client = DelayingClient(settings)
    async with writer(settings, "a", client) as a, writer(settings, "b") as b:
        await a.append(b"1", 1)
        client.hold()
        a.log.barrier(1)
        await client.held.wait()
        await b.append(b"2", 1)
        await a.recorder.wait_for(2)
        client.release()
        await wait_until(lambda: 1 in a.recorder.passed or a.recorder.end)

        assert a.recorder.end is None
        assert not a.recorder.refusals


async def test_failed_read_does_not_override_a_later_write(
    settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The periodic requests must neither take the read's place nor change the result.
    monkeypatch.setattr(log, "FRESH_S", 3_600)
    monkeypatch.setattr(log, "PROBE_S", 3_600)
    client = DelayingClient(settings)
    async with writer(settings, "a", client) as a:
        client.is_lost = True
        for is_written in (False, True):
            client.hold()
            a.log.barrier(1)
            await client.held.wait()
            if is_written:
                await a.append(b"1", 2)
                await wait_until(lambda: not a.log.is_busy)
            client.release()
            await wait_until(lambda: 1 in a.recorder.refusals)
            assert a.log.is_writable == is_written

            client.held.clear()
            a.recorder.refusals.clear()


async def test_lost_response_does_not_duplicate_an_entry(settings: EtcdSettings) -> None:
    client = LossyClient(settings)
    async with writer(settings, "a", client) as a:
        for n in range(1, 21):
            client.losses = n % 4
            await a.append(b"%d" % n, n)
        client.losses = 0

        assert a.recorder.payloads == [b"%d" % n for n in range(1, 21)]
        assert a.recorder.request_ids == list(range(1, 21))
    async with writer(settings, "a") as again:
        assert again.recorder.payloads == [b"%d" % n for n in range(1, 21)]


async def test_single_timeout_of_a_write_is_not_reported(settings: EtcdSettings) -> None:
    client = LossyClient(settings)
    async with writer(settings, "a", client) as a:
        client.losses = 2
        a.log.append(b"1", 1)
        await wait_until(lambda: not client.losses)

        assert not list(a.log.problems())


async def test_start_can_be_retried_after_a_timeout(settings: EtcdSettings) -> None:
    async with writer(settings, "a") as a:
        for n in range(1, 4):
            await a.append(b"%d" % n, n)
        client = LossyClient(settings)
        b = await open_writer(settings, "b", client)
        client.losses = 4
        with pytest.raises(TimedOut):
            await b.start()
        await b.start()
        await b.append(b"4", 4)

        assert b.recorder.payloads[-4:] == [b"1", b"2", b"3", b"4"]
        await b.log.stop()
        client.close()


async def test_append_continues_after_an_unknown_outcome(
    settings: EtcdSettings,
) -> None:
    client = LossyClient(settings)
    async with writer(settings, "a", client) as a:
        client.losses = 1
        a.log.writer.write_s = 0.0
        a.log.append(b"1", 1)
        await a.recorder.wait_for(1)
        await wait_until(lambda: not a.log.is_busy)
        await a.append(b"2", 2)

        assert a.recorder.payloads == [b"1", b"2"]
        completed = set(a.recorder.request_ids) | set(a.recorder.refusals)
        assert completed == {1, 2}
        assert not set(a.recorder.request_ids) & set(a.recorder.refusals), (
            "a request has two outcomes"
        )
        assert all(isinstance(e, TimedOut) for e in a.recorder.refusals.values())


async def test_no_entry_follows_a_seal(settings: EtcdSettings) -> None:
    async with writer(settings, "a") as a, writer(settings, "b") as b:
        await a.append(b"1", 1)
        a.log.append(b"the next epoch", 2, kind=KIND_SEAL)
        for n in range(3, 20):
            a.log.append(b"after %d" % n, n)
            b.log.append(b"after %d" % n, n)
        await wait_until(lambda: len(a.recorder.request_ids) + len(a.recorder.refusals) == 19)
        await wait_until(lambda: b.log.is_sealed)
        await wait_until(lambda: len(b.recorder.request_ids) + len(b.recorder.refusals) == 17)

        assert a.recorder.payloads == b.recorder.payloads
        assert a.recorder.entries[-1][1] == KIND_SEAL
        assert [kind for _, kind, *_ in a.recorder.entries[:-1]] == [KIND_BATCH] * (
            len(a.recorder.entries) - 1
        )
        assert set(a.recorder.refusals) == set(range(3, 20))
        assert all(type(e) is Unavailable for e in a.recorder.refusals.values())
        a.log.append(b"too late", 99)
        assert 99 in a.recorder.refusals

    async with writer(settings, "c") as c:
        assert c.log.is_sealed
        assert c.recorder.payloads[-1] == b"the next epoch"


async def test_superseded_process_cannot_write(
    settings: EtcdSettings,
) -> None:
    async with writer(settings, "a") as old:
        await old.append(b"1", 1)
        async with writer(settings, "a") as new:
            old.log.append(b"2", 2)
            await wait_until(lambda: old.recorder.end)
            await new.append(b"3", 3)

            assert isinstance(old.recorder.end, Superseded)
            assert new.recorder.payloads == [b"1", b"3"]


async def test_idle_process_detects_that_it_was_superseded(
    settings: EtcdSettings,
) -> None:
    async with writer(settings, "a") as old, writer(settings, "a") as new:
        await wait_until(lambda: old.recorder.end)

        assert isinstance(old.recorder.end, Superseded)
        assert new.recorder.end is None


async def test_batch_too_large_for_etcd_is_rejected(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        await a.append(bytes(BATCH_BYTES_MAX), 1)
        await a.append(bytes(BATCH_BYTES_MAX + 1), 2)

        assert a.recorder.request_ids == [1]
        assert isinstance(a.recorder.refusals[2], Invalid)
        assert str(BATCH_BYTES_MAX) in str(a.recorder.refusals[2])


async def test_start_reads_the_snapshot_and_later_entries(
    settings: EtcdSettings,
) -> None:
    async with writer(settings) as a:
        for n in range(1, 251):
            a.log.append(b"%d" % n, n)
        await a.recorder.wait_for(250)
        state = [b"state at 250" + bytes(2_500_000)]
        head = await write_snapshot(a.client, a.log.keys, a.log.index, a.log.position, state)
        assert head is not None
        assert head.chunks == 3
        await a.append(b"251", 251)
        left = await a.client.range(
            rpc.range_request(a.log.keys.log, a.log.keys.log_end, keys_only=True)
        )
        assert len(left.kvs) == 1, "the entries in the snapshot were not deleted"

    async with writer(settings) as again:
        assert again.recorder.restores == [(250, state[0])]
        assert again.recorder.entries == [(251, KIND_BATCH, b"251", 0)]
        await again.append(b"252", 1)
        assert again.recorder.entries[-1][0] == 252


async def test_older_snapshot_does_not_replace_a_newer_one(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        await a.append(b"1", 1)
        older = a.log.index, a.log.position
        await a.append(b"2", 2)
        newer = a.log.index, a.log.position

        assert await write_snapshot(a.client, a.log.keys, *newer, [b"newer"]) is not None
        assert await write_snapshot(a.client, a.log.keys, *older, [b"older"]) is None

    async with writer(settings) as again:
        assert again.recorder.restores == [(2, b"newer")]


async def test_compaction_of_etcd_loses_no_entry(etcd: EtcdServer, settings: EtcdSettings) -> None:
    reader_client = EtcdClient(settings)
    async with writer(settings, "a") as a:
        await a.append(b"1", 1)
        b = await open_writer(settings, "b", reader_client)
        for n in range(2, 12):
            await a.append(b"%d" % n, n)
        etcd.ctl("compact", str(etcd.revision))

        await b.start()  # Its watch starts at a compacted revision.
        await b.recorder.wait_for(11)

        assert b.recorder.payloads == a.recorder.payloads
        assert not b.recorder.restores
        await b.append(b"12", 12)
        await a.recorder.wait_for(12)
        await b.log.stop()
    reader_client.close()


async def test_compaction_beyond_a_snapshot_restores_the_state(
    etcd: EtcdServer, settings: EtcdSettings
) -> None:
    reader_client = EtcdClient(settings)
    async with writer(settings, "a") as a:
        await a.append(b"1", 1)
        b = await open_writer(settings, "b", reader_client)
        for n in range(2, 12):
            await a.append(b"%d" % n, n)
        await write_snapshot(a.client, a.log.keys, a.log.index, a.log.position, [b"eleven"])
        await a.append(b"12", 12)
        etcd.ctl("compact", str(etcd.revision))

        await b.start()
        await b.recorder.wait_for(2)

        assert b.recorder.restores == [(11, b"eleven")]
        assert b.recorder.entries[-1] == (12, KIND_BATCH, b"12", 0)
        await b.log.stop()
    reader_client.close()


async def test_decreased_head_version_is_fatal(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        for n in range(1, 5):
            await a.append(b"%d" % n, n)
        await a.client.delete(a.log.keys.head)
        await a.client.txn([], [rpc.put(a.log.keys.head, b"init")])
        a.log.barrier(9)
        await wait_until(lambda: a.recorder.end)

        assert isinstance(a.recorder.end, CorruptData)
        assert 9 not in a.recorder.passed


async def test_guarded_entry_is_appended_only_while_its_guard_holds(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        key = a.log.keys.expirer
        created = (await a.client.txn([], [rpc.put(key, b"x")])).header.revision
        a.log.append(b"1", 1, guard=(key, created))
        await a.recorder.wait_for(1)
        await a.client.delete(key)
        await a.client.txn([], [rpc.put(key, b"another")])
        a.log.append(b"2", 2, guard=(key, created))
        await wait_until(lambda: 2 in a.recorder.refusals)
        await a.append(b"3", 3)

        assert a.recorder.payloads == [b"1", b"3"]
        assert type(a.recorder.refusals[2]) is Unavailable


async def test_concurrent_barriers_all_complete_in_order(settings: EtcdSettings) -> None:
    async with writer(settings) as a:
        for n in range(1, 1001):
            a.log.barrier(n)
        await wait_until(lambda: len(a.recorder.passed) == 1000)

        assert a.recorder.passed == list(range(1, 1001))
        await asyncio.sleep(0)
        assert not a.recorder.refusals


async def test_reading_the_log_takes_linear_work(
    etcd: EtcdServer, settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The measure is the memory that etcd allocates, which does not depend on the load."""

    def allocated_bytes() -> float:
        metrics = httpx.get(f"{etcd.endpoint}/metrics", trust_env=False).text
        return float(metrics.split("\ngo_memstats_alloc_bytes_total ")[1].split()[0])

    monkeypatch.setattr("waypost._server.engine.etcd.log_reader._PAGE", 2)
    count, size = 200, 50_000
    async with writer(settings) as a:
        for n in range(1, count + 1):
            await a.append(bytes(size), n)

    before = allocated_bytes()
    async with writer(settings, "b") as b:
        await b.recorder.wait_for(count)

    # Loading the rest of the log for each page would take 50 times the log's size.
    assert allocated_bytes() - before < 15 * count * size
