"""A bug in an observer does not stop a node, and an operator can undo one in the state machine."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from tests.support.nodes import running_server
from tests.support.waiting import wait_until
from waypost._base.protocol.native.commands import ActFor, LogBatch, PutKey, Register
from waypost._cli.doctor.machine import check_data
from waypost._server.catalog.apply import COMMANDS, apply_entry
from waypost._server.catalog.failed_entry import FailedEntry, names_of
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.registry.reads.watcher import WatchOptions
from waypost.errors import TimedOut, Unavailable
from waypost.model import Instance

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_internal", [False, True])
async def test_failed_observers_are_reported_and_brought_up_to_date(is_internal: bool) -> None:
    async with running_server() as server:
        node, bug = server.node, Mock(side_effect=KeyError)
        listener = Mock(side_effect=[KeyError, None])
        broken, healthy = Mock(is_slow=False, send_changes=bug), Mock(is_slow=False)
        node.on_tick.append(bug)
        node.observers.on_applied.append(bug)
        node.observers.on_services_changed.append(listener)
        for reader in (broken, healthy):
            node.observers.watches.begin(
                "pay", reader, 0, WatchOptions(confirms=False, is_internal=is_internal)
            )

        await server.register("pay", "1", host="127.0.0.1")

        await wait_until(lambda: broken.send_snapshot.call_count == listener.call_count == 2)
        assert healthy.send_changes.called
        assert {"watcher Mock", "callback object"} <= {p.subject for p in node.problems.current()}
        node.on_tick.remove(bug)
        node.problems.crashes.clear()


def test_failed_entry_names_only_the_failed_command(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(COMMANDS, PutKey, Mock(side_effect=[1, KeyError("hidden")]))
    author, command = ActFor("operator", 0, "http", "127.0.0.7"), PutKey("b", b"hidden")

    with pytest.raises(FailedEntry, match=r"entry 4 .*because PutKey:b by operator at") as caught:
        apply_entry(Catalog(), 4, LogBatch(1, [[PutKey("a", b"")], [author, command]]))

    assert "hidden" not in str(caught.value)
    assert names_of([author, command]) == {"operator", "127.0.0.7", "PutKey", "PutKey:b"}


@pytest.mark.open_registry("It depends on the exact entries of the log.")
async def test_recovery_discards_the_whole_entry(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(COMMANDS, PutKey, Mock(side_effect=KeyError))
    config, bad = NodeConfig(data_dir=str(tmp_path)), PutKey("a", b"")
    async with running_server(config) as server:
        await server.register("earlier", "1", host="127.0.0.1")
        with pytest.raises(TimedOut, match="a log entry has failed"):
            await server.registry.write_as_node(
                [Register(Instance("half", "1", "127.0.0.1", 1)), bad]
            )
        assert isinstance(server.fatal_errors.pop(), FailedEntry)
    assert check_data(tmp_path).state == "bad"

    force(plan([tmp_path]))

    async with running_server(config, shut_out=("PutKey:a",)) as server:
        assert list(server.node.catalog.service_names()) == ["earlier"]
        with pytest.raises(Unavailable, match="--shut-out"):
            await server.registry.write_as_node([bad])
