"""Every watcher receives every change once and in order."""

from pathlib import Path

from benchmarks.frames import fan_out
from tests.support.processes import NodeProcess
from waypost._base.protocol.access.connection_string import parse_connection_string


async def test_thousand_watchers_get_each_change_once_in_order(tmp_path: Path) -> None:
    with NodeProcess(directory=tmp_path / "data") as node:
        seen = await fan_out(parse_connection_string(node.address), 1000, changes=20)

    assert seen == [list(range(20))] * 1000
