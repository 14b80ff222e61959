"""Tests for the Helm chart, against a real API server and real controllers."""

import os
from pathlib import Path

import pytest

from tests.interop.sync.servers import Kubernetes
from tests.support.downloads import from_conda
from tests.support.namespaces import run_in_namespace


@pytest.mark.prove
@pytest.mark.timeout(1800)
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to run pods as another user")
@pytest.mark.parametrize("scenario", ["changes", "outages", "etcd"])
def test_chart_runs_a_working_registry(
    scenario: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    programs = (
        from_conda("helm", "kubernetes-helm"),
        from_conda("kube-apiserver", Kubernetes.PACKAGE),
    )
    for program in programs:
        monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{Path(program).parent}")

    result = run_in_namespace("tests.interop.containers.chart_scenario", tmp_path, scenario)

    assert result.code == 0, f"{result.out}\nThe pods' logs are in {tmp_path}."
