"""An etcd that is restored in place keeps its cluster id, but is refused all the same."""

import asyncio
import shutil
from pathlib import Path

import pytest

from tests.system.etcd.servers import EtcdServer
from tests.system.etcd.world import Member, member, until
from waypost._protocol.wire import ClusterRequest
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.startup import NodeConfig, open_node
from waypost._server.engine.etcd.restores import read_registry_id
from waypost._server.interop.etcd import client as etcd_client
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost.errors import CorruptData


def settings_of(server: EtcdServer) -> EtcdSettings:
    return EtcdSettings(endpoints=(server.endpoint,))


async def accept_loss(settings: EtcdSettings) -> None:
    config = NodeConfig(name="once", etcd=settings, accept_data_loss=True)
    await (await open_node(config, on_fatal=print)).stop()


async def test_restore_is_refused_by_a_node_that_remembers_nothing(
    server: EtcdServer, tmp_path: Path
) -> None:
    settings, ids = settings_of(server), set[str]()
    for turn in range(2):  # The second backup is taken from an etcd that was itself restored.
        async with member(settings) as a:
            assert set(a.local()) == ({"o-0"} if turn else set())
            ids.add(a.node.cluster)
            await a.register(turn)
            server.ctl("snapshot", "save", str(tmp_path / "backup"))
            await a.register(9)
        await asyncio.to_thread(server.restore, tmp_path / "backup")

        for evidence in ("Raft log has started over", "another node has detected"):
            with pytest.raises(CorruptData, match=f"{evidence}.*--accept-data-loss"):
                async with member(settings):
                    pass
        await accept_loss(settings)

    async with member(settings) as a:
        assert set(a.local()) == {"o-0", "o-1"}
        assert len(ids | {a.node.cluster}) == 3


async def test_rollback_of_the_files_stops_a_running_node_and_every_later_one(
    server: EtcdServer, tmp_path: Path
) -> None:
    settings = settings_of(server)
    async with member(settings) as a:
        await a.register(1)
        shutil.copytree(server.directory, tmp_path / "copy")
        await a.register(2)
        server.kill()
        shutil.rmtree(server.directory)
        (tmp_path / "copy").rename(server.directory)
        await asyncio.to_thread(server.start)

        await until(lambda: bool(a.failures))
        assert "--accept-data-loss" in str(a.failures[0])

    with pytest.raises(CorruptData, match="--accept-data-loss"):
        async with member(settings, "b"):
            pass


@pytest.mark.prove
async def test_running_node_logs_in_again_and_names_the_restore(
    server: EtcdServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, etcd 3.4.23 blocks a call with an earlier token until its deadline."""
    server.ctl("user", "add", "root:top")
    server.ctl("user", "grant-role", "root", "root")
    async with member(settings_of(server)) as a:
        for number in range(30):  # The restored etcd must not reach the token's Raft index.
            await a.register(number)
    server.ctl("auth", "enable")
    server.login = ("--user=root:top",)
    settings = EtcdSettings(endpoints=(server.endpoint,), user="root", password="top")
    async with member(settings) as a:
        server.ctl("snapshot", "save", str(tmp_path / "backup"))
        await a.register(30)
        monkeypatch.setattr(etcd_client, "CALL_S", 0.2)
        await asyncio.to_thread(server.restore, tmp_path / "backup")

        await until(lambda: bool(a.failures))
        assert "restored from a backup" in str(a.failures[0])


async def test_ordinary_restart_of_etcd_is_not_taken_for_a_restore(server: EtcdServer) -> None:
    async with member(settings_of(server)) as a:
        await a.register(1)
        server.kill()
        await until(lambda: "EtcdFailing" in {each.kind for each in a.node.problems.current()})
        await asyncio.to_thread(server.start)
        async with member(settings_of(server), "b") as b:
            await b.register(2)
            await until(lambda: len(a.local()) == 2 and not a.node.problems.current())

        assert (a.failures, a.node.cluster) == ([], b.node.cluster)


async def test_accepting_an_undetected_loss_changes_the_id_once(settings: EtcdSettings) -> None:
    async with member(settings) as a:
        await accept_loss(settings)
        await until(lambda: bool(a.failures))
        assert "Restart this node" in str(a.failures[0])
    async with member(settings, "b") as b:
        await until(lambda: b.part.node_leases.guard is not None)
        await accept_loss(settings)

        assert await read_registry_id(b.part.client, b.part.keys) == b.node.cluster
        assert b.node.cluster != a.node.cluster


async def test_client_that_has_seen_a_later_revision_raises_a_warning(
    settings: EtcdSettings,
) -> None:
    async with member(settings) as a, member(settings, "b") as b:
        rollback = a.registry.rollback
        rollback.note_client_revision(await b.register(1))
        await until(lambda: not a.node.problems.current() and not rollback.unconfirmed)

        rollback.note_client_revision(100)
        await until(lambda: [each.subject for each in a.node.problems.current()] == ["rollback"])
        assert a.node.is_ready()[0]


async def test_member_with_a_disk_refuses_a_restore_and_recovers_the_lost_write(
    server: EtcdServer, tmp_path: Path
) -> None:
    config = NodeConfig(name="a", data_dir=str(tmp_path / "a"))
    failures: list[BaseException] = []
    node = await open_node(config, on_fatal=failures.append)
    a, old_id = Member(node, failures), node.cluster
    await a.registry.cluster(
        ClusterRequest("switch", engine="etcd", settings={"endpoints": server.endpoint})
    )
    await a.register(1)
    server.ctl("snapshot", "save", str(tmp_path / "backup"))
    await a.register(2)
    await node.stop()
    await asyncio.to_thread(server.restore, tmp_path / "backup")

    node = await open_node(config, on_fatal=failures.append)
    await until(lambda: bool(failures))
    await node.stop()
    assert "waypost cluster recover" in str(failures[0])

    force(plan([tmp_path / "a"]))
    a = Member(await open_node(config, on_fatal=failures.append), failures)
    await until(lambda: len(a.local()) == 2)
    await a.node.stop()
    assert a.node.cluster != old_id


async def test_emptied_etcd_is_named_by_a_running_node_and_by_the_next_one(
    etcd: EtcdServer, settings: EtcdSettings, caplog: pytest.LogCaptureFixture
) -> None:
    async with member(settings) as a:
        await a.register(1)
        etcd.ctl("del", "--prefix", settings.prefix)

        await until(lambda: bool(a.failures))
        assert "etcd has lost its data" in str(a.failures[0])

    for is_new in (True, False):
        caplog.clear()
        async with member(settings):
            assert ("Creating a new, empty registry" in caplog.text) == is_new
