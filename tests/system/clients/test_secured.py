"""An unmodified Prometheus uses a secured registry over TLS, with a token."""

import json
from pathlib import Path

import pytest

from tests.support.clients.prometheus import Prometheus
from tests.support.clients.secured_registry import Secured
from tests.support.waiting import poll_until

pytestmark = pytest.mark.timeout(600)  # The first run downloads the client.


def test_prometheus_discovers_only_granted_services(registry: Secured, tmp_path: Path) -> None:
    source = {
        "url": f"https://{registry.https}/prometheus/sd",
        "authorization": {"credentials": registry.token},
        "tls_config": {"ca_file": registry.ca},
    }
    job = json.dumps({"job_name": "all", "http_sd_configs": [source]})
    with Prometheus(tmp_path / "prometheus", f"- {job}\n") as prometheus:
        poll_until(lambda: bool(prometheus.discovered("all")), prometheus.log)
        assert [each["__address__"] for each in prometheus.discovered("all")] == ["127.0.0.1:8001"]
