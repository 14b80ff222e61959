"""Tests for ``waypost ca``, which prints the CA certificate for third-party clients."""

import ssl
import urllib.request
from pathlib import Path

from tests.system.cli.programs import World
from waypost._server.app import ServerThread
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig
from waypost._server.pki.cluster_secret import generate_cluster_secret


def test_a_client_that_knows_what_ca_prints_trusts_https_and_each_way_to_ask_says_the_same(
    world: World, tmp_path: Path
) -> None:
    secret, data = tmp_path / "secret", tmp_path / "data"
    secret.write_text(generate_cluster_secret())
    config = NodeConfig(data_dir=str(data), secret_file=str(secret))
    thread = ServerThread(
        ServerConfig(node=config, native_port=0, http_port=0, https_port=0)
    ).start()
    try:
        result = world.run("ca", server=thread.server.native_address)
        context = ssl.create_default_context(cadata=result.out)
        url = f"https://{thread.server.addresses['https']}/healthz"
        with urllib.request.urlopen(url, context=context, timeout=10) as response:
            assert response.status == 200
        assert world.run("ca", "--data-dir", str(data)).out == result.out
    finally:
        thread.stop()

    assert (result.code, result.err) == (0, "")


def test_a_certificate_is_not_taken_from_who_may_be_somebody_else(world: World) -> None:
    refused = world.run("ca", server="10.0.0.1:8300")

    assert (refused.code, refused.out) == (64, "")
    assert "an attacker on the network" in refused.err


def test_a_registry_without_a_secret_has_no_certificate(world: World, server: str) -> None:
    refused = world.run("ca", server=server)

    assert (refused.code, refused.out) == (64, "")
    assert "--secret-file" in refused.err
