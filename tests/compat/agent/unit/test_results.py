"""The node's side of the check results that agents send."""

import asyncio
from pathlib import Path

import pytest

from tests.support.clusters import Cluster
from waypost._base.protocol.native.commands import ReportCheck
from waypost.errors import WaypostError

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
async def test_write_that_fails_after_its_agent_has_left_logs_no_traceback(tmp_path: Path) -> None:
    """The runner fails on a loop error, which asyncio.shield causes in CPython 3.11 to 3.15."""
    async with Cluster(tmp_path) as cluster:
        await cluster.start()
        await cluster.kill("a", "b")
        server, result = cluster.up["c"], ReportCheck("web", "web-1", "", "http", "critical")
        abandoned, awaited = (
            asyncio.create_task(server.features.agents.machine_checks._write_results([result]))
            for _ in range(2)
        )
        await asyncio.sleep(0.1)

        assert abandoned.cancel()

        with pytest.raises(WaypostError):
            await awaited
