"""Every watcher receives every change once and in order. ``waypost bench`` measures the delay."""

from pathlib import Path

from tests.system.processes.programs import RegistryProcess
from waypost._cli.bench.load import fan_out
from waypost._protocol.connection_string import parse_connection_string


async def test_a_thousand_watchers_see_each_change_once_and_in_order(tmp_path: Path) -> None:
    registry = RegistryProcess(tmp_path / "data").start()
    try:
        where = parse_connection_string("{}:{}".format(*registry.address))
        seen = await fan_out(where, 1000, seconds=2, rate=10)
    finally:
        registry.stop()

    assert (seen.missed, seen.repeated, seen.out_of_order) == (0, 0, 0)
    assert seen.received.operations == seen.changes * 1000 > 0
