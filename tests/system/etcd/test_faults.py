"""Tests for the log when etcd is killed, paused, unreachable or replaced."""

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from tests.support.etcd import USER, EtcdServer, enable_auth
from tests.support.waiting import wait_until
from tests.system.etcd.logs import LossyClient, Writer, writer
from tests.system.etcd.nodes import diskless
from waypost._server.engine.etcd import log
from waypost._server.engine.etcd.preflight import preflight
from waypost._server.etcd_client import client as etcd_client
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost.errors import CorruptData, TimedOut, Unavailable


def _settings(*servers: EtcdServer) -> EtcdSettings:
    return replace(servers[0].settings(), endpoints=tuple(server.endpoint for server in servers))


def _retry_for(node: Writer, seconds: float) -> None:
    node.log.writer.write_s = seconds
    node.client.read_s = seconds


async def test_acknowledged_entries_survive_a_crash_of_etcd(
    server: EtcdServer,
) -> None:
    async with writer(_settings(server)) as a:
        for n in range(1, 101):
            a.log.append(b"%d" % n, n)
            if n == 50:
                await a.recorder.wait_for(20)
                server.kill()
                await asyncio.to_thread(server.start)
        await wait_until(lambda: len(a.recorder.request_ids) + len(a.recorder.refusals) == 100)
        live = list(a.recorder.payloads)

        assert not set(a.recorder.request_ids) & set(a.recorder.refusals)
        assert all(isinstance(e, TimedOut) for e in a.recorder.refusals.values())
        assert len(set(live)) == len(live), "an entry was delivered twice"
    async with writer(_settings(server)) as again:
        stored = again.recorder.payloads
        assert stored[: len(live)] == live
        # A write that timed out may still have been applied.
        assert set(stored[len(live) :]) <= {b"%d" % n for n in a.recorder.refusals}
        assert len(set(stored)) == len(stored), "an entry was stored twice"
        assert {b"%d" % n for n in a.recorder.request_ids} <= set(stored)


async def test_writes_and_barriers_fail_without_an_etcd_quorum(
    members: list[EtcdServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "RESPONSE_TIMEOUT_S", 60)
    async with writer(_settings(*members)) as a:
        a.log.writer.write_s = 60  # A busy machine can cause elections.
        await a.append(b"1", 1)
        members[1].kill()
        members[2].kill()
        _retry_for(a, 0)
        a.log.append(b"2", 2)
        a.log.barrier(3)
        await wait_until(lambda: {2, 3} <= set(a.recorder.refusals))

        assert isinstance(a.recorder.refusals[2], TimedOut)
        assert "may still be applied" in str(a.recorder.refusals[2])
        assert type(a.recorder.refusals[3]) is Unavailable
        assert "majority" in str(a.recorder.refusals[3])
        assert not a.log.is_writable
        assert a.recorder.payloads == [b"1"]
        assert a.recorder.end is None

        await asyncio.to_thread(members[1].start)
        _retry_for(a, 60)
        await a.append(b"4", 4)
        assert a.recorder.request_ids == [1, 4]
        await wait_until(lambda: a.log.is_writable)  # The watch may be ahead of the response.
        assert a.recorder.payloads in ([b"1", b"4"], [b"1", b"2", b"4"])


async def test_slow_etcd_is_not_reported_as_lost_quorum(
    settings: EtcdSettings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with diskless(settings) as a:
        node, epoch = a.node, a.epoch
        await wait_until(lambda: epoch.node_leases.guard is not None)
        monkeypatch.setattr(epoch.client, "snapshot_of", lambda _: asyncio.Event().wait())

        await wait_until(lambda: node.age_ms > CUT_OFF_MS and node.is_ready()[0])
        await node.freshness.require_majority()

        with monkeypatch.context() as hung:
            hung.setattr(log, "HUNG_NS", CUT_OFF_MS * 1_000_000 // 2)
            assert node.is_cut_off
        with monkeypatch.context() as without_lease:
            without_lease.delitem(epoch.node_leases.alive, node.name)
            assert node.is_cut_off


async def test_client_fails_over_from_a_paused_etcd_member(
    members: list[EtcdServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with writer(_settings(*members)) as a:
        # If the paused member was the leader, the attempts during the election time out too. On a
        # busy machine, that can outlast the writer's retries and the log's timeout.
        _retry_for(a, 60)
        monkeypatch.setattr(log, "RESPONSE_TIMEOUT_S", 60)
        await a.append(b"1", 1)
        members[0].pause()
        try:
            for n in range(2, 10):
                await a.append(b"%d" % n, n)
            a.log.barrier(99)
            await wait_until(lambda: 99 in a.recorder.passed)
            assert a.recorder.request_ids == list(range(1, 10))
            assert a.recorder.payloads == [b"%d" % n for n in range(1, 10)]
        finally:
            members[0].resume()


async def test_single_timeout_does_not_fail_the_preflight(settings: EtcdSettings) -> None:
    with closing(LossyClient(settings)) as client:
        client.losses = 1

        assert await preflight(client, settings.prefix) == []


async def test_replaced_etcd_is_refused(server: EtcdServer, tmp_path: Path) -> None:
    settings = _settings(server)
    async with writer(settings) as a:
        await a.append(b"1", 1)
        server.kill()
        shutil.rmtree(server.directory)
        server.cluster = server.cluster.replace("m0", "m9")
        server.name = "m9"  # This gives a different cluster id at the same address.
        server.options = ("--initial-cluster-token=another",)
        await asyncio.to_thread(server.start)
        a.log.barrier(2)
        await wait_until(lambda: a.recorder.end)

        assert isinstance(a.recorder.end, CorruptData)
        assert "replaced or restored" in str(a.recorder.end)


async def test_restored_etcd_with_another_id_is_refused(server: EtcdServer, tmp_path: Path) -> None:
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


async def test_prefix_of_another_program_is_refused(server: EtcdServer) -> None:
    server.ctl("put", "/waypost/current", "some other program's")

    with pytest.raises(CorruptData, match="Choose another prefix"):
        async with writer(_settings(server)):
            pass


async def test_error_names_the_unreachable_endpoint(
    server: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(etcd_client, "READ_S", 0)
    server.kill()

    with pytest.raises(TimedOut, match=server.endpoint):
        async with writer(_settings(server)):
            pass


async def test_idle_node_reports_rejected_credentials_until_they_are_restored(
    server: EtcdServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "PROBE_S", 0.2)
    enable_auth(server)
    async with diskless(server.settings()) as a:
        server.ctl("user", "revoke-role", USER, "waypost")
        await wait_until(
            lambda: any("credentials" in each.message for each in a.node.problems.current())
        )
        assert not a.node.is_ready()[0]

        server.ctl("user", "grant-role", USER, "waypost")
        await wait_until(lambda: not a.node.problems.current())
        await a.add(1)
        assert a.fatal_errors == []
