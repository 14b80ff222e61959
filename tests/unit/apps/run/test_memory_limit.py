"""A program's end is blamed on its memory limit only if that limit has killed it in this run."""

import sys
from pathlib import Path

import pytest

from waypost._apps.run.memory_limit import MemoryLimit

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="Windows has no SIGKILL.")

FAILURE = "exceeded its memory limit of 500M, and was killed"


def count(cgroup: Path, limits: int, kills: int) -> None:
    (cgroup / "memory.events").write_text(f"low 0\nmax 9\noom {limits}\noom_kill {kills}\n")


@pytest.mark.parametrize(
    ("status", "limits", "kills", "expected"),
    [
        pytest.param(-9, 2, 2, FAILURE, id="killed"),
        pytest.param(137, 2, 2, FAILURE, id="behind a shell"),
        pytest.param(1, 2, 2, "", id="only a child was killed"),
        pytest.param(-9, 1, 1, "", id="an earlier run was killed"),
        pytest.param(-9, 1, 2, "", id="the machine has no memory"),
    ],
)
def test_failure(tmp_path: Path, status: int, limits: int, kills: int, expected: str) -> None:
    (tmp_path / "memory.max").write_text(f"{500 * 2**20}\n")
    count(tmp_path, 1, 1)
    limit = MemoryLimit(tmp_path)

    count(tmp_path, limits, kills)

    assert limit.failure(status) == expected


def test_cgroup_without_the_controller_explains_nothing(tmp_path: Path) -> None:
    assert not MemoryLimit(tmp_path).failure(-9)
