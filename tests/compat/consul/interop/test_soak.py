"""A short run of the soak test. Run the ``soak`` module for a longer one."""

from pathlib import Path

import pytest

from tests.compat.consul.interop import soak


@pytest.mark.prove
async def test_blocking_queries_miss_no_change_while_leaders_die(
    tmp_path: Path,
) -> None:
    report = await soak.run(tmp_path, seconds=8, watchers=80, kill_every_s=3, seed=20261122)

    assert report.lost == []
    assert report.backwards == []
    assert report.kills >= 1
    assert report.changes >= 20
    assert report.needless <= report.responses // 50, report
