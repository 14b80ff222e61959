"""Tests for ``waypost ca``, which prints the CA certificate for third-party clients."""

import ssl
import urllib.request
from pathlib import Path

from tests.support.nodes import server_in_thread
from tests.support.processes import Cli
from tests.support.waiting import TIMEOUT_S
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret


def test_printed_certificate_verifies_https(cli: Cli, tmp_path: Path) -> None:
    secret, data = tmp_path / "secret", tmp_path / "data"
    secret.write_text(generate_cluster_secret())
    config = NodeConfig(data_dir=str(data), secret_file=str(secret))
    with server_in_thread(config, https_port=0) as thread:
        result = cli.run("ca", server=thread.server.native_address)
        context = ssl.create_default_context(cadata=result.out)
        url = f"https://{thread.server.addresses['https']}/healthz"
        with urllib.request.urlopen(url, context=context, timeout=TIMEOUT_S) as response:
            assert response.status == 200
        assert cli.run("ca", "--data-dir", str(data)).out == result.out

    assert (result.code, result.err) == (0, "")


def test_certificate_from_unverified_server_is_refused(cli: Cli) -> None:
    refused = cli.run("ca", server="10.0.0.1:8300")

    assert (refused.code, refused.out) == (64, "")
    assert "an attacker on the network" in refused.err


def test_registry_without_secret_has_no_certificate(cli: Cli, server: str) -> None:
    refused = cli.run("ca", server=server)

    assert (refused.code, refused.out) == (64, "")
    assert "--secret-file" in refused.err
