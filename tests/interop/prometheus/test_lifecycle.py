"""Debian's Prometheus discovers and scrapes instances through each discovery mechanism."""

from pathlib import Path

import pytest

from tests.interop.port_53 import run_at_port_53


@pytest.mark.needs("eureka")
def test_prometheus_follows_by_http_sd_dns_sd_and_eureka_sd(tmp_path: Path) -> None:
    done = run_at_port_53("tests.interop.prometheus.lifecycle", tmp_path)

    assert done == "passed\n"
