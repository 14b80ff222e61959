"""Tests for the log when etcd is killed, paused, unreachable or replaced."""

import asyncio
import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.etcd.logs import writer
from tests.system.etcd.servers import EtcdServer, three
from tests.system.etcd.world import member, until
from waypost._server.engine.etcd import log
from waypost._server.engine.etcd.log_setup import find_epoch
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost.errors import CorruptData, TimedOut, Unavailable


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[list[EtcdServer]]:
    with contextlib.ExitStack() as ends:
        members = three(tmp_path)
        for each in members:
            ends.callback(each.stop)
        yield members


def _settings(*servers: EtcdServer) -> EtcdSettings:
    return EtcdSettings(endpoints=tuple(each.endpoint for each in servers), prefix="/test")


async def test_a_killed_etcd_that_comes_back_has_every_acknowledged_entry_once(
    server: EtcdServer,
) -> None:
    async with writer(_settings(server)) as a:
        for n in range(1, 101):
            a.log.append(b"%d" % n, n)
            if n == 50:
                await a.follower.count(20)
                server.kill()
                await asyncio.to_thread(server.start)
        await a.follower.until(
            lambda: len(a.follower.request_ids) + len(a.follower.refusals) == 100
        )
        live = list(a.follower.payloads)

        assert not set(a.follower.request_ids) & set(a.follower.refusals)
        assert all(isinstance(e, TimedOut) for e in a.follower.refusals.values())
        assert len(set(live)) == len(live), "no entry twice"
    async with writer(_settings(server)) as again:
        assert again.follower.payloads == live
        assert {b"%d" % n for n in a.follower.request_ids} <= set(again.follower.payloads)


async def test_without_a_majority_writes_and_linearizable_reads_fail_and_say_so(
    cluster: list[EtcdServer],
) -> None:
    async with writer(_settings(*cluster)) as a:
        await a.append(b"1", 1)
        cluster[1].kill()
        cluster[2].kill()
        a.log.append(b"2", 2)
        a.log.barrier(3)
        await a.follower.until(lambda: {2, 3} <= set(a.follower.refusals))

        assert isinstance(a.follower.refusals[2], TimedOut)
        assert "may still be applied" in str(a.follower.refusals[2])
        assert type(a.follower.refusals[3]) is Unavailable
        assert "majority" in str(a.follower.refusals[3])
        assert not a.log.is_writable
        assert a.follower.payloads == [b"1"], "what is known is still known"
        assert a.follower.end is None

        cluster[1].start(wait=False)
        await asyncio.to_thread(cluster[1].wait)
        await a.append(b"4", 4)
        assert a.follower.request_ids == [1, 4]
        await until(lambda: a.log.is_writable)  # the watch may tell it before the answer does
        assert a.follower.payloads in ([b"1", b"4"], [b"1", b"2", b"4"])


async def test_slow_etcd_is_not_reported_as_lost_quorum(
    settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with member(settings) as a:
        node, part = a.node, a.part
        await until(lambda: part.node_leases.guard is not None)
        monkeypatch.setattr(part.client, "snapshot_of", lambda _: asyncio.Event().wait())

        await until(lambda: node.age_ms > CUT_OFF_MS and node.is_ready()[0])
        await node.freshness.require_majority()

        with monkeypatch.context() as hung:
            hung.setattr(log, "HUNG_NS", CUT_OFF_MS * 1_000_000 // 2)
            assert node.is_cut_off
        with monkeypatch.context() as without_lease:
            without_lease.delitem(part.node_leases.alive, node.name)
            assert node.is_cut_off


async def test_a_member_that_stands_still_is_left_for_another(cluster: list[EtcdServer]) -> None:
    async with writer(_settings(*cluster)) as a:
        await a.append(b"1", 1)
        cluster[0].pause_process()
        try:
            for n in range(2, 10):
                await a.append(b"%d" % n, n)
            a.log.barrier(99)
            await a.follower.until(lambda: 99 in a.follower.passed)
            assert a.follower.request_ids == list(range(1, 10))
            assert a.follower.payloads == [b"%d" % n for n in range(1, 10)]
        finally:
            cluster[0].go_on()


async def test_an_etcd_that_was_swapped_is_refused(server: EtcdServer, tmp_path: Path) -> None:
    settings = _settings(server)
    async with writer(settings) as a:
        await a.append(b"1", 1)
        server.kill()
        shutil.rmtree(server.directory)
        server.cluster = server.cluster.replace("m0", "m9")
        server.name = "m9"  # another cluster, with an id of its own, at the same address
        server.options = ("--initial-cluster-token=another",)
        await asyncio.to_thread(server.start)
        a.log.barrier(2)
        await a.follower.until(lambda: a.follower.end)

        assert isinstance(a.follower.end, CorruptData)
        assert "replaced or restored" in str(a.follower.end)


async def test_a_restored_etcd_is_refused_until_the_loss_is_accepted(
    server: EtcdServer, tmp_path: Path
) -> None:
    settings = _settings(server)
    async with writer(settings) as a:
        await a.append(b"1", 1)
        backup = tmp_path / "backup"
        server.ctl("snapshot", "save", str(backup))
        await a.append(b"2", 2)
    await asyncio.to_thread(server.restore, backup, "--initial-cluster-token=restored")

    with pytest.raises(CorruptData, match="accept-data-loss"):
        async with writer(settings):
            pass
    client = EtcdClient(settings)
    await find_epoch(client, settings.prefix, accept_restored=True)
    client.close()
    async with writer(settings) as a:
        assert a.follower.payloads == [b"1"]


async def test_the_prefix_of_something_else_is_refused(server: EtcdServer) -> None:
    server.ctl("put", "/test/current", "some other program's")

    with pytest.raises(CorruptData, match="Choose another prefix"):
        async with writer(_settings(server)):
            pass


async def test_an_etcd_that_is_not_there_is_told_by_its_address(server: EtcdServer) -> None:
    server.kill()

    with pytest.raises(TimedOut, match=server.endpoint):
        async with writer(_settings(server)):
            pass


async def test_idle_node_reports_rejected_credentials_until_they_are_restored(
    server: EtcdServer,
) -> None:
    grant = "role grant-permission app --prefix=true readwrite /waypost"
    for command in (
        *("user add root:root", "user grant-role root root", "user add app:app", "role add app"),
        *(grant, "user grant-role app app", "auth enable"),
    ):
        server.ctl(*command.split())
    async with member(EtcdSettings(endpoints=(server.endpoint,), user="app", password="app")) as a:
        server.ctl("--user=root:root", "user", "revoke-role", "app", "app")
        await until(
            lambda: any("credentials" in each.message for each in a.node.problems.current())
        )
        assert not a.node.is_ready()[0]

        server.ctl("--user=root:root", "user", "grant-role", "app", "app")
        await until(lambda: not a.node.problems.current())
        await a.register(1)
        assert a.failures == []
