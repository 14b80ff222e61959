"""Tests for the output of ``waypost cluster upgrade``."""

from types import SimpleNamespace
from unittest import mock

import pytest
from click.testing import CliRunner

from waypost._base.protocol.versions import NEWEST, Build
from waypost._cli import cluster, output


@pytest.mark.parametrize("other", ["new", "old"])
def test_upgrade_is_complete_only_with_one_build(
    monkeypatch: pytest.MonkeyPatch, other: str
) -> None:
    builds = {"a": Build("new", NEWEST), "b": Build(other, NEWEST)}
    status = SimpleNamespace(cluster_version=NEWEST, builds=builds)
    monkeypatch.setattr(cluster, "request_cluster", mock.AsyncMock())
    monkeypatch.setattr(cluster, "read_status", mock.AsyncMock(return_value=(status, None)))
    monkeypatch.setattr(output, "is_for_people", lambda: True)

    result = CliRunner().invoke(cluster.upgrade, ["--server", "127.0.0.1:1"])

    assert ("The upgrade is complete" in result.stdout) == (other == "new")
    assert ("b runs old" in result.stderr) == (other == "old")
