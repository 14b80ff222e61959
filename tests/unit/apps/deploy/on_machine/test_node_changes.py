"""Tests for the tokens of a machine that has got or lost its node since it obtained them."""

import sys
from pathlib import Path

import pytest

from tests.unit.apps.deploy.supervised import SupervisedFleet
from tests.unit.apps.deploy.tables import service

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="The machines run Linux.")


@pytest.mark.parametrize("name", ["m2", "m3"], ids=["lost", "got"])
def test_token_ends_when_the_machine_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    fleet = SupervisedFleet(tmp_path, monkeypatch)
    host = fleet.machines[name]
    fleet.install("r1", service("api", "all"))
    fleet.set_node(host, is_present=not host.has_node)
    assert fleet.deploy("r1"), fleet.output
    host.cut_power()

    assert fleet.deploy("r1", " ".join(other.name for other in fleet.connected)), fleet.output

    assert not any(name in holder for _, holder in fleet.registry.tokens)
