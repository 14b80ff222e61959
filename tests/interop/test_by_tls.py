"""Unmodified clients use a secured registry over TLS, with a token if they support one."""

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import grpc
import pytest

from tests.interop.consul.programs import PY_CONSUL, Traefik, python_program
from tests.interop.eureka.programs import Client, java_client
from tests.interop.over_http import eventually
from tests.interop.prometheus.program import Prometheus
from tests.interop.xds.providers import Provider
from tests.support.processes import Cli
from tests.system.etcd.test_security import Certificates
from waypost._server.api.xds.server import SERVICE
from waypost._server.app import ServerThread
from waypost._server.cluster.startup import NodeConfig
from waypost._server.config import ServerConfig


class Secured:
    """A registry, in which ``shop`` may register itself and see ``web``, but not ``vault``."""

    def __init__(self, directory: Path) -> None:
        self.cli, self.users = Cli(directory), Certificates(directory / "users")
        self._data = str(directory / "data")
        ports = ("native", "http", "https", "dns", "dns_tls", "xds_tls")
        self.thread = ServerThread(
            ServerConfig(
                node=NodeConfig(data_dir=self._data, must_be_secured=True),
                client_ca=self.users.path("ca.crt"),
                **{f"{name}_port": 0 for name in ports},
            )
        ).start()
        self.node = self.thread.server
        self.https, self.ca = self.node.addresses["https"], str(directory / "ca.pem")
        Path(self.ca).write_text(self.operate("ca"))
        self.line = self.operate("allow", "shop", "--register", "shop", "--resolve", "web").strip()
        self.token = self.line.removeprefix("WAYPOST=").partition("@")[0]
        self._deploy = self.operate("allow", "deploy", "--register", "*")
        self.register("web", 8001)
        self.register("vault", 8002)

    def operate(self, *arguments: str) -> str:
        done = self.cli.run(*arguments, "--data-dir", self._data)
        assert done.code == 0, done
        return done.out

    def register(self, service: str, port: int, *more: str) -> None:
        where = ("--id", f"{service}-1", "--host", "127.0.0.1", "--port", str(port), "--ttl", "0")
        assert self.cli.run("register", service, *where, *more, server=self._deploy).code == 0


@pytest.fixture
def registry(tmp_path: Path) -> Iterator[Secured]:
    secured = Secured(tmp_path)
    yield secured
    secured.thread.stop()


def test_curl_and_kdig_trust_the_certificate_of_the_registry(registry: Secured) -> None:
    curl = ["curl", "-sS", "--cacert", registry.ca, f"https://{registry.https}/v1/catalog/services"]
    port = registry.node.addresses["dns_tls"].rpartition(":")[2]
    kdig = ["kdig", "@127.0.0.1", "-p", port, f"+tls-ca={registry.ca}", "+tls-hostname=localhost"]

    seen = json.loads(subprocess.check_output([*curl, "--oauth2-bearer", registry.token]))
    assert set(seen) - {"consul"} == {"web"}
    assert b"web" not in subprocess.check_output(curl)
    assert b" 8001 " in subprocess.check_output([*kdig, "+short", "web.service.waypost", "SRV"])


def test_py_consul_registers_its_own_service_and_no_other(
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


def test_traefik_routes_to_what_its_token_may_see(registry: Secured, tmp_path: Path) -> None:
    more = [
        f"endpoint.{each}"
        for each in ("scheme=https", f"token={registry.token}", f"tls.ca={registry.ca}")
    ]
    with Traefik(tmp_path / "traefik", registry.https, more=more) as traefik:
        traefik.until("web", "http://127.0.0.1:8001")
        registry.operate("deregister", "web", "web-1")
        traefik.until("web")
        assert not traefik.servers("vault")


def test_prometheus_discovers_what_its_token_may_see(registry: Secured, tmp_path: Path) -> None:
    source = {
        "url": f"https://{registry.https}/prometheus/sd",
        "authorization": {"credentials": registry.token},
        "tls_config": {"ca_file": registry.ca},
    }
    job = json.dumps({"job_name": "all", "http_sd_configs": [source]})
    with Prometheus(tmp_path / "prometheus", f"- {job}\n") as prometheus:
        eventually(lambda: bool(prometheus.discovered("all")), prometheus.log)
        assert [each["__address__"] for each in prometheus.discovered("all")] == ["127.0.0.1:8001"]


def test_netflix_client_of_eureka_has_its_token_in_the_url(
    registry: Secured, tmp_path: Path
) -> None:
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
        eventually(lambda: client.see("shop") == {"shop-host": "UP"}, client.log)
        assert (client.see("web"), client.see("vault")) == ({"web-1": "UP"}, {})


def test_grpc_has_a_certificate_that_stands_for_its_token(
    registry: Secured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    xds, folder = registry.node.addresses["xds_tls"], tmp_path / "tls"
    made = registry.cli.run(
        "xds-bootstrap", "--tls", str(folder), "--server", xds, server=registry.line
    )
    monkeypatch.setenv("GRPC_XDS_BOOTSTRAP_CONFIG", made.out)
    provider = Provider("one")
    registry.register("web", provider.grpc_port)
    command = [sys.executable, str(Path(__file__).parent / "xds/grpc_client.py"), "xds:///web"]
    try:
        with Client(tmp_path / "grpc", command) as client:
            eventually(lambda: client.command("1") == {"one": 1}, client.log)
    finally:
        provider.stop()

    registry.operate("revoke", "shop")
    assert (
        stream(registry, folder / "private_key.pem", folder / "certificate.pem")
        == "UNAUTHENTICATED"
    )


@pytest.mark.timeout(300)
def test_grpc_follows_a_split_to_one_percentage_point(
    registry: Secured, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    options = ("--tls", str(tmp_path / "tls"), "--server", registry.node.addresses["xds_tls"])
    made = registry.cli.run("xds-bootstrap", *options, server=registry.line)
    monkeypatch.setenv("GRPC_XDS_BOOTSTRAP_CONFIG", made.out)
    command = [sys.executable, str(Path(__file__).parent / "xds/grpc_client.py"), "xds:///web"]
    with ExitStack() as stack:
        for name, version in (("old", "1"), ("new-1", "2"), ("new-2", "2")):
            stack.callback((provider := Provider(name)).stop)
            registry.register("web", provider.grpc_port, "--id", name, "--version", version)
        split = registry.node.features.routing.set_split("web", {"1": 95, "2": 5})
        registry.thread.submit(split).result()
        client = stack.enter_context(Client(tmp_path / "grpc", command))
        eventually(lambda: set(client.command("200")) == {"old", "new-1", "new-2"}, client.log)

        counts = client.command("20000")

    print(counts)
    assert set(counts) == {"old", "new-1", "new-2"}
    assert counts["old"] == pytest.approx(19_000, abs=200)


def test_the_same_port_of_xds_takes_a_token_or_a_certificate_of_the_users_own(
    registry: Secured,
) -> None:
    own = [Path(registry.users.path(name)) for name in ("client.key", "client.crt")]
    assert stream(registry) == stream(registry, *own) == "UNAUTHENTICATED"

    registry.operate("allow", "mesh", "--certificate-name", "localhost")

    assert stream(registry, token=registry.token) == stream(registry, *own) == "OK"
    assert stream(registry, token="localhost") == "UNAUTHENTICATED"


def stream(registry: Secured, *key_and_certificate: Path, token: str = "") -> str:
    """How a stream of xDS ends that asks for nothing."""
    files = [each.read_bytes() for each in (Path(registry.ca), *key_and_certificate)]
    with grpc.secure_channel(
        registry.node.addresses["xds_tls"], grpc.ssl_channel_credentials(*files)
    ) as channel:
        method = channel.stream_stream(f"/{SERVICE}/StreamAggregatedResources")
        return method(iter(()), metadata=[("x-consul-token", token)], timeout=20).code().name
