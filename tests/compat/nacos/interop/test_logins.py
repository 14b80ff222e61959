"""Test real Nacos clients against a secured registry."""

from pathlib import Path

import pytest

from tests.support.clients.nacos.programs import Client
from tests.support.clients.secured_registry import Secured, registry  # noqa: F401

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(600),  # The first run downloads and compiles the clients.
]


@pytest.mark.parametrize("kind", ["python", "go", "java", "npm"])
def test_client_logs_in_with_its_identity(kind: str, registry: Secured, tmp_path: Path):  # noqa: F811
    port = registry.node.registry.port_of("http")  # A persistent instance needs an open port.
    with Client(
        kind, tmp_path, registry.node.http_address, port, PASSWORD=registry.token
    ) as client:
        client.command("persist" if kind in ("go", "java") else "register")
        client.expect(port)
