"""Nodes refuse an etcd that was restored or emptied, even if it has kept its cluster id."""

import asyncio
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.etcd import EtcdServer, enable_auth
from tests.support.waiting import wait_until
from tests.system.etcd.nodes import credentials_of, diskless, running
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._base.protocol.routing.unconfirmed import is_unconfirmed
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.engine.etcd.recovery import accept_restore
from waypost._server.engine.etcd.registry_setup import create_registry, init_registry
from waypost._server.engine.etcd.restores import read_registry_id
from waypost._server.etcd_client import channels as etcd_channels
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost.errors import CorruptData, Invalid, WaypostError
from waypost.model import Instance


async def accept_loss(settings: EtcdSettings) -> None:
    async with diskless(settings, "once", accept_data_loss=True):
        pass


async def test_newly_started_diskless_node_detects_a_restore(
    server: EtcdServer, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    settings, ids = server.settings(), set[str]()
    for turn in range(2):  # The second backup is taken from an etcd that was itself restored.
        async with diskless(settings) as a:
            assert set(a.local()) == ({"o-0"} if turn else set())
            ids.add(a.node.cluster)
            await a.add(turn)
            server.ctl("snapshot", "save", str(tmp_path / "backup"))
            await a.add(9)
        await asyncio.to_thread(server.restore, tmp_path / "backup")

        for evidence in ("Raft log has started over", "another node has detected"):
            with pytest.raises(CorruptData, match=f"{evidence}.*--accept-data-loss"):
                async with diskless(settings):
                    pass
        with closing(EtcdClient(settings)) as client, pytest.raises(CorruptData, match="restored"):
            await init_registry(client, settings.prefix)
        await accept_loss(settings)
        assert caplog.text.count("revoke them again") == turn + 1

    async with diskless(settings) as a:
        assert set(a.local()) == {"o-0", "o-1"}
        assert len(ids | {a.node.cluster}) == 3


async def test_backup_that_is_restored_twice_reuses_no_revision(
    server: EtcdServer, tmp_path: Path
) -> None:
    settings = server.settings()
    async with diskless(settings) as a:
        await a.add(1)
        server.ctl("snapshot", "save", str(tmp_path / "backup"))
        seen = max([await a.add(number) for number in range(2, 9)])

    for token in ("first", "second"):  # Each token gives etcd another cluster id.
        option = f"--initial-cluster-token={token}"
        await asyncio.to_thread(server.restore, tmp_path / "backup", option)
        async with diskless(settings, accept_data_loss=True) as a:
            assert set(a.local()) == {"o-1"}
            assert (a.node.catalog.service_revision("orders") or 0) > seen
            seen = await a.add(2)


async def test_running_node_acknowledges_no_write_after_an_accepted_loss(
    settings: EtcdSettings,
) -> None:
    async with diskless(settings) as a:
        await a.add(1)
        with closing(EtcdClient(settings)) as client:
            await accept_restore(client, settings.prefix, "b")
        with pytest.raises(WaypostError):
            await a.add(2)

    async with diskless(settings, "b") as b:
        assert set(b.local()) == {"o-1"}


async def test_instances_are_unconfirmed_after_an_accepted_restore(
    server: EtcdServer, tmp_path: Path
) -> None:
    settings = server.settings()
    async with diskless(settings) as a:
        await a.registry.register(Instance("orders", "leased", "127.0.0.1", 80), ttl_ms=600_000)
        server.ctl("snapshot", "save", str(tmp_path / "backup"))
    await asyncio.to_thread(server.restore, tmp_path / "backup")

    async with diskless(settings, accept_data_loss=True) as a:
        assert is_unconfirmed(a.node.catalog.services.record(("orders", "leased")))
        await a.registry.renew("orders", "leased")
        async with diskless(settings, "b") as b:
            await b.node.barrier()
            assert not b.node.catalog.services.record(("orders", "leased")).suspect


async def test_rollback_of_files_stops_running_and_later_nodes(
    server: EtcdServer, tmp_path: Path
) -> None:
    settings = server.settings()
    async with diskless(settings) as a:
        await a.add(1)
        server.pause()  # A copy of files that are being written could be damaged.
        shutil.copytree(server.directory, tmp_path / "copy", ignore=shutil.ignore_patterns("*.tmp"))
        server.resume()
        await a.add(2)
        server.kill()
        shutil.rmtree(server.directory)
        (tmp_path / "copy").rename(server.directory)
        await asyncio.to_thread(server.start)

        await wait_until(lambda: a.fatal_errors)
        assert "--accept-data-loss" in str(a.fatal_errors[0])

    with pytest.raises(CorruptData, match="--accept-data-loss"):
        async with diskless(settings, "b"):
            pass


async def test_rollback_is_detected_after_other_entries_have_replaced_the_lost_ones(
    server: EtcdServer,
) -> None:
    settings = server.settings()
    async with diskless(settings) as a:
        await a.add(1)
        etcd_log = a.epoch.etcd_log
        newest = await a.epoch.client.get(etcd_log.keys.head)
        # After such a rollback, the log is as long as before, and lacks only the entry's own key.
        await a.epoch.client.txn([], [rpc.delete(etcd_log.keys.entry(newest.value))])
        server.kill()
        await asyncio.to_thread(server.start)

        await wait_until(lambda: a.fatal_errors)
        assert "restored from a backup" in str(a.fatal_errors[0])

    with pytest.raises(CorruptData, match="--accept-data-loss"):
        async with diskless(settings, "b"):
            pass


async def test_running_node_logs_in_again_and_names_the_restore(
    server: EtcdServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, etcd 3.4.23 blocks a call with an earlier token until its deadline."""
    async with diskless(server.settings()) as a:
        for number in range(30):  # The restored etcd must not reach the token's Raft index.
            await a.add(number)
    enable_auth(server)
    async with diskless(server.settings()) as a:
        server.ctl("snapshot", "save", str(tmp_path / "backup"))
        await a.add(30)
        monkeypatch.setattr(etcd_channels, "CALL_S", 0.2)
        await asyncio.to_thread(server.restore, tmp_path / "backup")

        await wait_until(lambda: a.fatal_errors)
        assert "restored from a backup" in str(a.fatal_errors[0])


async def test_ordinary_restart_of_etcd_is_not_taken_for_a_restore(server: EtcdServer) -> None:
    async with diskless(server.settings()) as a:
        await a.add(1)
        a.epoch.client.read_s = 0  # Report the outage without seconds of retries.
        server.kill()
        await wait_until(lambda: "EtcdFailing" in {each.kind for each in a.node.problems.current()})
        await asyncio.to_thread(server.start)
        async with diskless(server.settings(), "b") as b:
            await b.add(2)
            await wait_until(lambda: len(a.local()) == 2 and not a.node.problems.current())

        assert (a.fatal_errors, a.node.cluster) == ([], b.node.cluster)


async def test_accepting_an_undetected_loss_changes_the_id_once(settings: EtcdSettings) -> None:
    async with diskless(settings) as a:
        await accept_loss(settings)
        await wait_until(lambda: a.fatal_errors)
        assert "Restart this node" in str(a.fatal_errors[0])
    async with diskless(settings, "b") as b:
        await wait_until(lambda: b.epoch.node_leases.guard is not None)
        await accept_loss(settings)

        assert await read_registry_id(b.epoch.client, b.epoch.keys) == b.node.cluster
        assert b.node.cluster != a.node.cluster


async def test_client_that_has_seen_a_later_revision_raises_a_warning(
    settings: EtcdSettings,
) -> None:
    async with diskless(settings) as a, diskless(settings, "b") as b:
        rollback = a.registry.rollback
        rollback.note_client_revision(await b.add(1))
        await wait_until(lambda: not a.node.problems.current() and not rollback.unconfirmed)

        rollback.note_client_revision(100)
        await wait_until(
            lambda: [each.subject for each in a.node.problems.current()] == ["rollback"]
        )
        await wait_until(lambda: a.node.is_ready()[0])


async def test_member_with_a_disk_refuses_a_restore_and_recovers_the_lost_write(
    server: EtcdServer, tmp_path: Path
) -> None:
    config = NodeConfig(
        name="a", data_dir=str(tmp_path / "a"), etcd=credentials_of(server.settings())
    )
    async with running(config) as a:
        await a.registry.admin.cluster(
            ClusterRequest("switch", engine="etcd", settings={"endpoints": server.endpoint})
        )
        await a.add(1)
        server.ctl("snapshot", "save", str(tmp_path / "backup"))
        await a.add(2)
    await asyncio.to_thread(server.restore, tmp_path / "backup")

    async with running(config) as restarted:
        await wait_until(lambda: restarted.fatal_errors)
    assert "waypost cluster recover" in str(restarted.fatal_errors[0])

    force(plan([tmp_path / "a"]))
    async with running(config) as recovered:
        await wait_until(lambda: len(recovered.local()) == 2)
    assert recovered.node.cluster != a.node.cluster


async def test_open_node_reports_an_emptied_etcd_and_starts_over(
    etcd: EtcdServer, settings: EtcdSettings, caplog: pytest.LogCaptureFixture
) -> None:
    async with diskless(settings) as a:
        await a.add(1)
        etcd.ctl("del", "--prefix", settings.prefix)

        await wait_until(lambda: a.fatal_errors)
        assert "etcd has lost its data" in str(a.fatal_errors[0])

    for is_new in (True, False):
        caplog.clear()
        async with diskless(settings):
            assert ("Created a new, empty registry" in caplog.text) == is_new


@pytest.mark.parametrize("is_partial", [False, True])
async def test_node_with_a_secret_does_not_replace_a_lost_registry(
    etcd: EtcdServer, settings: EtcdSettings, tmp_path: Path, is_partial: bool
) -> None:
    secret = tmp_path / "secret"
    secret.write_text(generate_cluster_secret())
    with closing(EtcdClient(settings)) as client:
        assert await create_registry(client, settings.prefix)
    async with diskless(settings, secret_file=str(secret)) as a:
        await a.add(1)
        deleted = a.epoch.keys.prefix if is_partial else settings.prefix
        etcd.ctl("del", "--prefix", f"{deleted}/")

        await wait_until(lambda: a.fatal_errors)
        assert "waypost cluster init" in str(a.fatal_errors[0])

    with pytest.raises(CorruptData if is_partial else Invalid, match="waypost cluster init"):
        async with diskless(settings, secret_file=str(secret)):
            pass
    assert b"/init" not in etcd.ctl("get", "--prefix", "--keys-only", f"{settings.prefix}/")


@pytest.mark.parametrize("has_current", [False, True])
async def test_init_rejects_an_incomplete_registry(
    etcd: EtcdServer, settings: EtcdSettings, has_current: bool
) -> None:
    async with diskless(settings) as a:
        deleted = a.epoch.keys.prefix if has_current else f"{settings.prefix}/current"
    etcd.ctl("del", "--prefix", deleted)

    with closing(EtcdClient(settings)) as client:
        with pytest.raises(CorruptData, match="delete the whole prefix"):
            await init_registry(client, settings.prefix)
        etcd.ctl("del", "--prefix", f"{settings.prefix}/")
        assert await init_registry(client, f"{settings.prefix}/nested")
        assert await init_registry(client, settings.prefix)
