"""Every watcher sees every change, once and in order; how soon, ``waypost bench`` measures."""

import asyncio
from pathlib import Path

from tests.system.processes.programs import RegistryProcess
from waypost._cli.bench.load import fan_out
from waypost._protocol.connection_string import parse_connection_string
from waypost._server.app import new_event_loop


def test_a_thousand_watchers_see_each_change_once_and_in_order(tmp_path: Path) -> None:
    registry = RegistryProcess(tmp_path / "data").start()
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            where = parse_connection_string("{}:{}".format(*registry.address))
            seen = runner.run(fan_out(where, 1000, seconds=2, rate=10))
    finally:
        registry.stop()

    assert (seen.missed, seen.repeated, seen.out_of_order) == (0, 0, 0)
    assert seen.received.operations == seen.changes * 1000 > 0
