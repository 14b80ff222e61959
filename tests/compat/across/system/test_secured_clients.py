"""Unmodified clients use a secured registry over TLS, with a token if they support one."""

import json
import subprocess
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from tests.support.clients.consul.programs import PY_CONSUL, Traefik, python_program
from tests.support.clients.eureka.programs import Client, java_client
from tests.support.clients.nacos.programs import Client as NacosClient
from tests.support.clients.secured_registry import Secured
from tests.support.clients.xds.programs import PYTHON_CLIENT
from tests.support.clients.xds.providers import Provider
from tests.support.waiting import poll_until
from waypost._compat.xds.server import SERVICE

pytestmark = pytest.mark.timeout(600)  # The first run downloads and compiles the clients.


@pytest.mark.outside_gate("It downloads or compiles third-party programs.")
@pytest.mark.needs("consul")
def test_curl_trusts_the_registry_certificate(registry: Secured) -> None:
    curl = ["curl", "-sS", "--cacert", registry.ca, f"https://{registry.https}/v1/catalog/services"]

    seen = json.loads(subprocess.check_output([*curl, "--oauth2-bearer", registry.token]))
    assert set(seen) - {"consul"} == {"web"}
    assert b"web" not in subprocess.check_output(curl)


@pytest.mark.outside_gate("It downloads or compiles third-party programs.")
@pytest.mark.needs("consul")
def test_py_consul_registers_only_its_own_service(
    registry: Secured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = {"scheme": "https", "token": registry.token, "verify": registry.ca}
    monkeypatch.setenv("OPTIONS", json.dumps(options))
    with python_program(PY_CONSUL)(tmp_path / "client", registry.https, "do") as client:
        assert client.request("agent.service.register", ["shop"], {"port": 80}) is True
        assert client.request("agent.service.register", ["web"], {"port": 80}) == {
            "error": "ACLPermissionDenied"
        }
        assert client.request("health.service", ["web"], {})[1][0]["Service"]["Port"] == 8001


@pytest.mark.outside_gate("It downloads or compiles third-party programs.")
@pytest.mark.needs("consul")
def test_traefik_routes_only_to_granted_services(registry: Secured, tmp_path: Path) -> None:
    more = [
        f"endpoint.{each}"
        for each in ("scheme=https", f"token={registry.token}", f"tls.ca={registry.ca}")
    ]
    with Traefik(tmp_path / "traefik", registry.https, more=more) as traefik:
        traefik.expect("web", "http://127.0.0.1:8001")
        registry.operate("deregister", "web", "web-1")
        traefik.expect("web")
        assert not traefik.servers("vault")


@pytest.mark.outside_gate("It downloads or compiles third-party programs.")
@pytest.mark.needs("eureka")
def test_eureka_client_sends_its_token_in_the_url(registry: Secured, tmp_path: Path) -> None:
    store = ["-keystore", str(tmp_path / "trust.p12"), "-storepass", "changeit"]
    subprocess.run(
        ["keytool", "-importcert", "-noprompt", "-file", registry.ca, *store], check=True
    )
    trust = "-Djavax.net.ssl.trustStore"
    options = [f"{trust}={store[1]}", f"{trust}Password=changeit"]
    url = f"https://shop:{registry.token}@{registry.https}/eureka"
    with java_client(
        tmp_path / "java", url, "shop", "shop-host", "9000", options=options
    ) as client:
        poll_until(lambda: client.see("shop") == {"shop-host": "UP"}, client.log)
        assert (client.see("web"), client.see("vault")) == ({"web-1": "UP"}, {})


@pytest.mark.outside_gate("It downloads or compiles third-party programs.")
@pytest.mark.needs("nacos")
def test_nacos_client_logs_in_and_registers(registry: Secured, tmp_path: Path) -> None:
    options = (
        f"-Dtls.enable=true -Dtls.client.authServer=true -Dtls.client.trustCertPath={registry.ca} "
        "-Dnacos.remote.client.rpc.tls.enable=true "
        f"-Dnacos.remote.client.rpc.tls.trustCollectionChainPath=file:{registry.ca}"
    )
    env = {"PASSWORD": registry.token, "JAVA_TOOL_OPTIONS": options}
    with NacosClient("java", tmp_path, f"https://{registry.https}", 8001, **env) as client:
        client.command("register")
        client.expect(8001)


@pytest.mark.needs("xds")
def test_grpc_authenticates_with_a_certificate(
    registry: Secured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    xds, folder = registry.node.addresses["xds_tls"], tmp_path / "tls"
    bootstrap = registry.cli.run(
        "xds-bootstrap", "--tls", str(folder), "--server", xds, server=registry.line
    )
    monkeypatch.setenv("GRPC_XDS_BOOTSTRAP_CONFIG", bootstrap.out)
    provider = Provider("one")
    registry.register("web", provider.grpc_port)
    command = [*PYTHON_CLIENT, "xds:///web"]
    try:
        with Client(tmp_path / "grpc", command) as client:
            poll_until(lambda: client.command("1") == {"one": 1}, client.log)
    finally:
        provider.stop()

    registry.operate("revoke", "shop")
    assert (
        stream(registry, folder / "private_key.pem", folder / "certificate.pem")
        == "UNAUTHENTICATED"
    )


@pytest.mark.prove
@pytest.mark.needs("xds")
def test_grpc_follows_a_split_to_one_percentage_point(
    registry: Secured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = ("--tls", str(tmp_path / "tls"), "--server", registry.node.addresses["xds_tls"])
    bootstrap = registry.cli.run("xds-bootstrap", *options, server=registry.line)
    monkeypatch.setenv("GRPC_XDS_BOOTSTRAP_CONFIG", bootstrap.out)
    command = [*PYTHON_CLIENT, "xds:///web"]
    with ExitStack() as stack:
        for name, version in (("old", "1"), ("new-1", "2"), ("new-2", "2")):
            stack.callback((provider := Provider(name)).stop)
            registry.register("web", provider.grpc_port, "--id", name, "--version", version)
        split = registry.node.features.routing.set_split("web", {"1": 95, "2": 5})
        registry.thread.submit(split).result()
        client = stack.enter_context(Client(tmp_path / "grpc", command))
        poll_until(lambda: set(client.command("200")) == {"old", "new-1", "new-2"}, client.log)

        counts = Counter[str]()
        for _ in range(20):
            counts.update(client.command("1000"))

    print(counts)
    assert set(counts) == {"old", "new-1", "new-2"}
    assert counts["old"] == pytest.approx(19_000, abs=200)


@pytest.mark.outside_gate("It downloads or compiles third-party programs.")
@pytest.mark.needs("xds")
def test_xds_accepts_a_token(registry: Secured) -> None:
    assert stream(registry) == "UNAUTHENTICATED"
    assert stream(registry, token=registry.token) == "OK"


def stream(registry: Secured, *key_and_certificate: Path, token: str = "") -> str:
    """Open an empty xDS stream, and return the name of its status code."""
    files = [each.read_bytes() for each in (Path(registry.ca), *key_and_certificate)]
    with grpc.secure_channel(
        registry.node.addresses["xds_tls"], grpc.ssl_channel_credentials(*files)
    ) as channel:
        method = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")
        return method(iter(()), metadata=[("x-consul-token", token)], timeout=20).code().name
