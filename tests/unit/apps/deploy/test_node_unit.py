"""The unit of an installed node runs a Python that the node's user can reach."""

import sys

import pytest

from waypost._apps.deploy import node_unit
from waypost.errors import Rejected

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux has systemd.")


def test_unit_runs_this_python_without_root() -> None:
    lines = node_unit.unit_text("digest").splitlines()

    assert {"User=waypost", "NoNewPrivileges=yes"} <= set(lines)
    assert any(line.startswith(f'ExecStart="{sys.executable}" -I ') for line in lines)


def test_python_in_a_home_directory_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/home/ann/.venv/bin/python")

    with pytest.raises(Rejected, match="/home is closed"):
        node_unit.require_usable_python()
