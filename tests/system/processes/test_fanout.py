"""Every watcher receives every change once and in order. ``waypost bench`` measures the delay."""

from pathlib import Path

from tests.support.processes import NodeProcess
from waypost._cli.bench.load import fan_out
from waypost._protocol.connection_string import parse_connection_string


async def test_thousand_watchers_get_each_change_once_in_order(tmp_path: Path) -> None:
    with NodeProcess(directory=tmp_path / "data") as node:
        result = await fan_out(parse_connection_string(node.address), 1000, seconds=2, rate=10)

    assert (result.missed, result.repeated, result.out_of_order) == (0, 0, 0)
    assert result.received.operations == result.changes * 1000 > 0
