"""Calls through inbound proxies, with a secured node and real processes."""

import json
import os
import signal
import socket
import ssl
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import httpx2
import msgspec
import psutil
import pytest
from cryptography.hazmat.primitives.serialization import Encoding

import waypost
from tests.support.mutual_tls import (
    DAY,
    PROGRAM,
    Mesh,
    Served,
    exchange,
    forged,
    is_open,
    presenting,
)
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._base.net.tls import load_chain
from waypost._base.protocol.access import certificates
from waypost._base.protocol.access.identities import sha256_of
from waypost._base.protocol.access.mutual_tls import SPARE_S
from waypost._client.consumer.certificate import Certificate
from waypost._client.settings.arguments import InboundMeta
from waypost._server.pki.cluster_secret import ClusterSecret
from waypost.model import MTLS_KEY

pytestmark = pytest.mark.xdist_group("mutual TLS")

ADAPTERS = {
    "requests": "import requests; print(requests.post(URL, '!').text)",
    "unverified": "import requests; print(requests.post(URL, '!', verify=False).text)",
    "urllib3": "import urllib3; print(urllib3.request('POST', URL, body='!').data.decode())",
    "urllib": "from urllib.request import urlopen; print(urlopen(URL, b'!').read().decode())",
    "httpx": "import httpx2; print(httpx2.post(URL, content='!').text)",
    "async httpx": """
import asyncio, httpx2
print(asyncio.run(httpx2.AsyncClient().post(URL, content='!')).text)""",
    "aiohttp": """
import asyncio, aiohttp
async def main():
    async with aiohttp.request('POST', URL, data='!') as response:
        print(await response.text())
asyncio.run(main())""",
    "ServiceConsumer": """
import waypost
consumer = waypost.ServiceConsumer()
print(consumer.call_service(consumer.get_service_url('orders'), 'POST', content='!').text)""",
}
GRPC_CALL = """
import grpc
try:
    print(grpc.insecure_channel('catalog.waypost').unary_unary('/t.T/Get')(b'!', 10).decode())
except grpc.RpcError as error:
    print(error.code().name, error.details())"""
GRANT = "waypost allow monitor --add --calls /"


@pytest.fixture(scope="module")
def mesh(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mesh]:
    """A registry in which ``web`` may call everything, and ``monitor`` may only resolve it."""
    with Mesh(tmp_path_factory.mktemp("mesh")) as mesh:
        mesh.allow("web", "--calls", "*")
        mesh.allow("monitor", "--resolve", "*")
        yield mesh


@pytest.fixture
def own_mesh(tmp_path: Path) -> Iterator[Mesh]:
    with Mesh(tmp_path) as mesh:
        mesh.allow("web", "--calls", "*")
        yield mesh


def enforced(mesh: Mesh, service: str, *options: str, kind: str = "http") -> Served:
    mesh.run("mtls", service, "--enforce", "--anyway")
    return mesh.serve(service, *options, kind=kind)


@pytest.fixture(scope="module")
def orders(mesh: Mesh) -> Served:
    return enforced(mesh, "orders", "--open", "/metrics")


@pytest.fixture(scope="module")
def catalog(mesh: Mesh) -> Served:
    return enforced(mesh, "catalog", "--check", "grpc", kind="grpc")


@pytest.fixture(scope="module")
def db(mesh: Mesh) -> Served:
    return enforced(mesh, "db", kind="tcp")


def post(port: int, content: bytes = b"!") -> httpx2.Response:
    return httpx2.post(f"http://127.0.0.1:{port}/", content=content, timeout=TIMEOUT_S)


def certificate_of(mesh: Mesh, identity: str, service: str = "orders") -> Certificate:
    """Let an identity look up a service, and return the certificate from its disk cache."""
    cache = mesh.directory / os.urandom(8).hex()
    code = f"import requests; requests.get('http://{service}.waypost/metrics')"
    mesh.start(identity, "run", "--", PROGRAM[0], "-c", code, XDG_CACHE_HOME=str(cache)).wait()
    (file,) = cache.rglob("*.certificate")
    assert file.stat().st_mode & 0o077 == 0
    return msgspec.msgpack.decode(file.read_bytes(), type=Certificate)


def call_with(certificate: Certificate, served: Served) -> bytes:
    return exchange(served.port, context=presenting(certificate.key, certificate.signed.chain))


def secret_of(mesh: Mesh) -> ClusterSecret:
    return ClusterSecret(mesh.secret.read_text().strip())


# Permitted callers


@pytest.mark.parametrize("adapter", ADAPTERS)
@pytest.mark.usefixtures("orders")
def test_python_caller_presents_its_certificate(mesh: Mesh, adapter: str) -> None:
    result = mesh.python("web", f"URL = 'http://orders.waypost/'\n{ADAPTERS[adapter]}")

    assert result.out == "secret!\n", result


@pytest.mark.parametrize("is_imported_first", [False, True])
@pytest.mark.usefixtures("orders")
def test_truststore_does_not_replace_the_roots(mesh: Mesh, is_imported_first: bool) -> None:
    """truststore 0.10 replaces ``ssl.SSLContext`` with a class that does not derive from it."""
    steps = [
        "import truststore; truststore.inject_into_ssl()",
        "import waypost._client.calls.mutual_tls",
    ]
    lines = [*steps[:: -1 if is_imported_first else 1], "URL = 'http://orders.waypost/'"]

    result = mesh.python("web", "\n".join([*lines, *ADAPTERS.values()]))

    assert result.out == "secret!\n" * len(ADAPTERS), result


@pytest.mark.usefixtures("orders")
def test_proxy_carries_a_large_request_and_response(mesh: Mesh) -> None:
    body = os.urandom(20 << 20)

    assert post(mesh.proxy("web", "orders"), body).content == b"secret" + body


@pytest.mark.usefixtures("orders")
def test_early_response_to_a_large_upload_arrives(mesh: Mesh) -> None:
    """After a failed write, urllib3 2.8 reads the response only without TLS."""
    urls = "http://orders.waypost/early", f"http://127.0.0.1:{mesh.proxy('web', 'orders')}/early"
    code = f"""
import requests
print({{requests.post(url, bytes(5 << 20)).status_code for url in {urls} * 10}})"""

    assert mesh.python("web", code).out == "{413}\n"


def test_slow_caller_gets_its_response_after_the_program_has_exited(mesh: Mesh) -> None:
    served, body = mesh.serve("slow", "--drain", "0s"), os.urandom(300_000)
    with socket.socket() as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        sock.connect(("127.0.0.1", served.port))
        sock.sendall(b"POST / HTTP/1.1\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        sock.recv(1)

        served.process.stop()

        assert sock.makefile("rb").read().endswith(body)


@pytest.mark.usefixtures("catalog")
def test_grpc_works_from_python_and_through_the_proxy(mesh: Mesh) -> None:
    assert mesh.python("web", GRPC_CALL).out == "secret!\n"
    with grpc.insecure_channel(f"127.0.0.1:{mesh.proxy('web', 'catalog')}") as channel:
        assert channel.unary_unary("/t.T/Get")(b"!", TIMEOUT_S) == b"secret!"


@pytest.mark.usefixtures("db")
def test_tcp_server_speaks_first_and_outlives_a_half_close(mesh: Mesh) -> None:
    body = os.urandom(8 << 20)
    with socket.create_connection(("127.0.0.1", mesh.proxy("web", "tcp://db")), TIMEOUT_S) as sock:
        assert sock.recv(6) == b"hello "

        def send() -> None:
            sock.sendall(body)
            sock.shutdown(socket.SHUT_WR)

        threading.Thread(target=send).start()
        assert sock.makefile("rb").read() == body + b" bye"


# Refused callers


def test_plaintext_is_refused(orders: Served) -> None:
    before = orders.requests

    response = post(orders.port, bytes(4 << 20))

    assert response.status_code == 403
    assert response.headers["proxy-status"] == "waypost; error=http_request_denied"
    assert "accepts only calls with mutual TLS" in response.text
    assert orders.requests == before


def test_plaintext_grpc_and_tcp_callers_get_the_reason(catalog: Served, db: Served) -> None:
    with grpc.insecure_channel(f"127.0.0.1:{catalog.port}") as channel:
        call = channel.unary_unary("/t.T/Get").future(b"", TIMEOUT_S)
        assert call.code() is grpc.StatusCode.PERMISSION_DENIED
        assert "accepts only calls with mutual TLS" in call.details()
    assert exchange(db.port, b"PING\r\n").startswith(b"403 The service 'db' accepts only")


@pytest.mark.usefixtures("orders", "catalog", "db")
def test_identity_without_the_grant_learns_the_command(mesh: Mesh) -> None:
    by_name = mesh.python("monitor", f"URL = 'http://orders.waypost/'\n{ADAPTERS['requests']}")
    assert f"{GRANT}orders'" in by_name.out
    response = post(mesh.proxy("monitor", "orders"))
    assert (response.status_code, f"{GRANT}orders'" in response.text) == (403, True)

    by_name = mesh.python("monitor", GRPC_CALL)
    assert (by_name.out.split()[0], f"{GRANT}catalog'" in by_name.out) == (
        "PERMISSION_DENIED",
        True,
    )
    with grpc.insecure_channel(f"127.0.0.1:{mesh.proxy('monitor', 'catalog')}") as channel:
        call = channel.unary_unary("/t.T/Get").future(b"", TIMEOUT_S)
        assert call.code() is grpc.StatusCode.PERMISSION_DENIED
        assert f"{GRANT}catalog'" in call.details()

    proxy = mesh.start("monitor", "proxy", f"tcp://db:{(port := free_port())}")
    proxy.read_line()
    assert b"hello" not in exchange(port)
    proxy.wait_for_stderr(f"{GRANT}db'")


def test_refusals_are_counted_but_not_as_errors(mesh: Mesh) -> None:
    enforced(mesh, "counted")
    port = mesh.proxy("monitor", "counted")

    def traffic() -> dict[str, int]:
        post(port)
        figures = json.loads(mesh.run("describe", "counted"))["traffic"]
        return figures if figures and figures["statuses"].get("403", 0) >= 10 else {}

    assert poll_until(traffic, "the refusals are reported")["errors"] == 0


def test_only_an_explicit_grant_in_the_right_namespace_permits(mesh: Mesh, orders: Served) -> None:
    mesh.allow("bare")
    mesh.allow("boss", "--admin")
    mesh.allow("tenant", "--namespace", "a", "--calls", "*", "--resolve", "/orders")

    for name in "bare", "boss":
        assert b" 403 " in call_with(certificate_of(mesh, name), orders)
    code = "import waypost, requests; print(requests.post('http://orders.waypost/').status_code)"
    tenant = mesh.start("tenant", "run", "--namespace", "/", "--", PROGRAM[0], "-c", code).wait()
    assert tenant.out == "403\n", tenant


def test_only_a_valid_certificate_of_the_services_ca_passes(mesh: Mesh, orders: Served) -> None:
    secret, stamp = secret_of(mesh), certificate_of(mesh, "web").signed.stamp
    key, token = certificates.generate_key(), mesh.logins["web"].partition("@")[0]
    of_registry = certificates.client_certificate(
        sha256_of(token), key.public_key(), secret.clients_key
    )
    cases = {
        "valid": forged(secret.services_key, "web", stamp),
        "none": (),
        "expired": forged(secret.services_key, "web", stamp, ends=-DAY),
        "other cluster": forged(certificates.services_key(b"other"), "web", stamp),
        "signed by the clients' CA": forged(secret.clients_key, "web", stamp),
        "registry client": (certificates.key_pem(key), of_registry.public_bytes(Encoding.PEM)),
    }

    results = {name: exchange(orders.port, b"", presenting(*pem)) for name, pem in cases.items()}

    assert results.pop("valid").endswith(b"secret")
    assert all(b"ALERT" in each for each in results.values()), results


@pytest.mark.parametrize("change", ["revoke", "recreate", "rotate", "remove the grant"])
def test_ended_identity_loses_its_connections(
    mesh: Mesh, orders: Served, db: Served, change: str
) -> None:
    name = change.partition(" ")[0]
    mesh.allow(name, "--calls", "orders", "--calls", "db")
    stolen = certificate_of(mesh, name)
    assert call_with(stolen, orders).endswith(b"secret")
    context = presenting(stolen.key, stolen.signed.chain)
    with context.wrap_socket(socket.create_connection(("127.0.0.1", db.port), TIMEOUT_S)) as sock:
        assert sock.recv(6) == b"hello "

        if change == "rotate":
            mesh.run("rotate", name, "--old", "0s", "--anyway")
        elif change == "remove the grant":
            mesh.run("allow", name, "--resolve", "*", "--replace", "--anyway")
        else:
            mesh.run("revoke", name)
        if change == "recreate":
            mesh.allow(name, "--calls", "orders", "--calls", "db")

        with pytest.raises((ConnectionResetError, ssl.SSLEOFError)):
            sock.suppress_ragged_eofs = False  # type: ignore[attr-defined]
            sock.recv(1)
    poll_until(lambda: b" 403 " in call_with(stolen, orders), "the old certificate is refused")


def test_new_service_of_an_unapplied_file_is_never_open(mesh: Mesh, tmp_path: Path) -> None:
    port = free_port()
    file = tmp_path / "services.toml"
    command = json.dumps(" ".join((*PROGRAM, "http", "$PORT")))
    file.write_text(
        f'[services.ledger]\nmtls = "enforced"\nrun = {{ command = {command}, mtls_port = {port} }}'
    )
    mesh.allow("ledger")

    process = mesh.start("ledger", "run", "--file", str(file), "ledger")
    process.expect(lambda: is_open(port), "the proxy listens")

    assert b" 403 " in exchange(port)
    assert mesh.state("ledger")["setting"] == "enforced"


def test_rotation_with_an_overlap_keeps_the_certificate(mesh: Mesh, orders: Served) -> None:
    mesh.allow("rotated", "--calls", "orders")
    before = certificate_of(mesh, "rotated")

    mesh.logins["rotated"] = mesh.run("rotate", "rotated").strip().removeprefix("WAYPOST=")

    assert certificate_of(mesh, "rotated").signed.stamp == before.signed.stamp
    assert call_with(before, orders).endswith(b"secret")


@pytest.mark.parametrize("serves", ["victim", "orders", "staging/victim", ""])
def test_caller_accepts_only_the_certificate_of_the_service(mesh: Mesh, serves: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    load_chain(context, *forged(secret_of(mesh).services_key, "orders", "1", serves=serves))
    received: list[bool] = []

    def serve(listener: socket.socket) -> None:
        while True:
            try:
                with context.wrap_socket(listener.accept()[0], server_side=True) as sock:
                    sock.sendall(b"\0\0\0\4" + b"200\n")  # This is a frame for the proxy.
                    received.append(b"POST" in sock.recv(8))
            except OSError:
                if listener.fileno() < 0:
                    return

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        with waypost.connect(mesh.logins["admin"], cache_dir=None) as registry:
            host, port = listener.getsockname()
            meta = InboundMeta({MTLS_KEY: "1"})
            registry.register("victim", id="a", host=host, port=port, ttl=0, meta=meta)
        for adapter in "requests", "unverified", "urllib", "httpx", "aiohttp":
            mesh.python("web", f"URL = 'http://victim.waypost/'\n{ADAPTERS[adapter]}")
        post(mesh.proxy("web", "victim"))

    assert received == [True] * 6 * (serves == "victim")


# Open paths and checks


def test_open_path_forwards_nothing_of_the_caller(orders: Served) -> None:
    before = len(orders.requests)
    second = b"POST /orders HTTP/1.1\r\nHost: a\r\n\r\n"

    response = exchange(orders.port, b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n" + second)

    assert response.count(b"HTTP/1.1") == 1
    assert response.endswith(b"secret")
    for line in b"POST /metrics", b"GET /metrics/other", b"GET /metrics?a=b", b"GET /":
        assert b" 403 " in exchange(orders.port, line + b" HTTP/1.1\r\nHost: a\r\n\r\n")
    assert orders.requests[before:] == ["GET /metrics"]


def test_check_reaches_the_program_but_opens_no_path(mesh: Mesh) -> None:
    served = enforced(mesh, "checked", "--check", "http=/health", "--check-interval", "1s")

    def check(status: str) -> str:
        (state,) = json.loads(mesh.run("describe", "checked"))["checks"]
        return json.dumps(state) if state["status"] == status else ""

    assert "secret" not in poll_until(lambda: check("passing"), "the check passes")
    assert b" 403 " in exchange(served.port, b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n")
    httpx2.get(f"http://127.0.0.1:{mesh.proxy('web', 'checked')}/break")
    assert "responded with 500" in poll_until(lambda: check("critical"), "the check fails")


def test_check_in_a_namespace_sends_the_name_that_callers_use(mesh: Mesh) -> None:
    code = f"""
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == '/health':
            print('Host', self.headers['Host'], flush=True)
        self.send_error(404)
http.server.HTTPServer(('127.0.0.1', {free_port()}), Handler).serve_forever()"""
    mesh.allow("staged", "--register", "staging/shop")
    run = "run", "shop", "--mtls", "--check", "http=/health", "--check-interval", "1s"
    process = mesh.start("staged", *run, "--", PROGRAM[0], "-c", code, WAYPOST_NAMESPACE="staging")

    process.expect(lambda: "\n" in process.out, "it is probed")

    assert process.out.splitlines()[0] == "Host shop"


def test_slow_stop_logs_no_failing_check(own_mesh: Mesh) -> None:
    ignored_signal = "--stop-signal", "WINCH"
    served = own_mesh.serve("slow", "--check", "http=/", "--check-interval", "1s", *ignored_signal)

    def status() -> str:
        (state,) = json.loads(own_mesh.run("describe", "slow"))["checks"]
        return str(state["status"])

    poll_until(lambda: status() == "passing", "the check passes")
    before = len(served.process.err)

    served.process.send_signal(signal.SIGTERM)
    poll_until(lambda: status() == "critical", "the proxy no longer listens")
    time.sleep(2)  # A line would appear within one interval, and its absence is no event.

    logged = served.process.err[before:]
    assert "check" not in logged
    assert "connection test" not in logged


# Switching on


def test_enforcement_waits_for_the_callers_and_can_end(mesh: Mesh) -> None:
    served = mesh.serve("stock")
    granted, other = mesh.proxy("web", "stock"), mesh.proxy("monitor", "stock")
    assert [post(port).status_code for port in (granted, other, served.port)] == [200] * 3
    callers = poll_until(lambda: (c := mesh.state("stock")["callers"])[2:] and c, "all are seen")
    assert [(each["name"], each["verdict"]) for each in callers] == [
        ("127.0.0.1", "plaintext"),
        ("monitor", "no grant"),
        ("web", "verified"),
    ]

    refusal = mesh.attempt("mtls", "stock", "--enforce").err
    assert "127.0.0.1, plaintext" in refusal
    assert f"monitor, no grant, just now (run '{GRANT}stock')" in refusal

    mesh.enforce(served)
    assert [post(port).status_code for port in (granted, other)] == [200, 403]
    plain = mesh.attempt("register", "stock", "--host", "127.0.0.1", "--port", "1", "--ttl", "0")
    assert "enforces mutual TLS. Start it with 'waypost run --mtls'" in plain.err

    mesh.run("mtls", "stock", "--back")
    assert post(served.port).status_code == 200


@pytest.mark.parametrize("command", ["mtls", "apply"])
def test_enforcement_fails_without_a_confirmation_but_stays(mesh: Mesh, command: str) -> None:
    served = mesh.serve(name := f"frozen-{command}", "--id", "one")
    (file := mesh.directory / f"{name}.toml").write_text(f'services.{name}.mtls = "enforced"')
    arguments = (name, "--enforce") if command == "mtls" else (str(file),)
    served.process.send_signal(signal.SIGSTOP)

    result = mesh.attempt(command, *arguments, "--anyway")

    assert (result.code, "may admit anyone: one." in result.err) == (5, True), result
    shown = mesh.cli.show("describe", name, server=mesh.logins["admin"]).out
    assert "set to enforced, but not confirmed" in shown
    served.process.send_signal(signal.SIGCONT)
    poll_until(lambda: mesh.state(name)["is_enforced"], "the instance confirms")
    assert post(served.port).status_code == 403

    served.process.send_signal(signal.SIGSTOP)
    assert json.loads(mesh.run("mtls", name, "--back"))["unconfirmed"] == ["one"]


def test_access_log_has_each_connection(mesh: Mesh) -> None:
    served = enforced(mesh, "logged", "--access-log", "--open", "/metrics")

    for port in mesh.proxy("web", "logged"), mesh.proxy("monitor", "logged"), served.port:
        post(port)
    exchange(served.port, b"GET /metrics HTTP/1.1\r\n\r\n")
    exchange(served.port, context=presenting())

    for result, identity, verdict in (
        ("admitted", "web", "verified"),
        ("refused", "monitor", "no-grant"),
        ("refused", "-", "plaintext"),
        ("admitted", "-", "open-path"),
        ("refused", "-", "failed-handshake"),
    ):
        line = f"Z logged {result} identity={identity} address=127.0.0.1 verdict={verdict}\n"
        served.process.wait_for_stderr(line)


def test_server_that_closes_needs_one_handshake_until_a_drain(mesh: Mesh) -> None:
    served = mesh.serve("closing", "--id", "one")
    port = mesh.proxy("web", "closing")

    def connections() -> set[int]:
        return {
            each.laddr.port
            for each in psutil.net_connections("tcp")
            if each.raddr and each.raddr.port == served.port and each.status == "ESTABLISHED"
        }

    seen = set[int]()
    for _ in range(20):
        assert httpx2.get(f"http://127.0.0.1:{port}/early").status_code == 413
        seen |= connections()
    assert 0 < len(seen) < 10

    mesh.run("drain", "closing", "one")
    poll_until(lambda: not connections(), "the spares close", timeout_s=SPARE_S / 2)


def test_probes_and_scrapes_do_not_delay_enforcement(mesh: Mesh) -> None:
    served = mesh.serve(
        "quiet", "--open", "/metrics", "--check", "http=/", "--check-interval", "1s"
    )
    assert httpx2.get(f"http://127.0.0.1:{served.port}/metrics").text == "secret"
    exchange(served.port, b"GET /.waypost/checks/of-the-previous-process HTTP/1.1\r\n\r\n")
    poll_until(lambda: "GET /" in served.requests, "the check has run")
    assert post(mesh.proxy("web", "quiet")).status_code == 200
    poll_until(lambda: mesh.state("quiet")["callers"], "the proxy has reported")

    assert json.loads(mesh.run("mtls", "quiet", "--enforce"))["is_enforced"]


def test_caller_of_an_enforced_service_never_uses_plaintext(mesh: Mesh) -> None:
    mesh.allow("legacy")
    plain = mesh.start("legacy", "run", "legacy", "--", *PROGRAM, "http", str(free_port()))
    plain.wait_for_stderr("Waypost registered")
    port = mesh.proxy("web", "legacy")
    assert post(port).status_code == 200
    assert "runs without --mtls" in mesh.attempt("mtls", "legacy", "--enforce").err

    result = mesh.attempt("mtls", "legacy", "--enforce", "--anyway")

    assert (result.code, json.loads(result.out)["is_enforced"]) == (5, False)
    poll_until(lambda: "enforces mutual TLS" in post(port).text, "the proxy avoids the instance")


def test_deployed_program_ends_with_the_reason_for_its_stop(mesh: Mesh) -> None:
    mesh.allow("open")
    (file := mesh.directory / "open.toml").write_text('services.open.run.command = "true"')
    program = *PROGRAM, "http", str(port := free_port()), "0.0.0.0"
    noisy = "sh", "-c", 'trap "echo Traceback >&2" TERM; "$@" & wait; kill $!', "sh", *program
    flags = "--file", str(file), "--confirmation", str(file.with_suffix(".json")), "--mtls"

    result = mesh.start("open", "run", "open", *flags, "--port", str(port), "--", *noisy).wait()

    assert result.code == 64
    assert "Traceback" in result.err
    assert result.err.splitlines()[-1].startswith("waypost: The program listens on 0.0.0.0")


def test_program_on_all_addresses_needs_its_own_port(mesh: Mesh) -> None:
    mesh.allow("wide")
    program = *PROGRAM, "http", str(port := free_port()), "0.0.0.0"

    refused = mesh.start("wide", "run", "wide", "--mtls", "--", *program).wait()
    assert refused.code != 0
    assert f"listens on 0.0.0.0:{port}, which bypasses mutual TLS" in refused.err

    mesh.start("wide", "run", "wide", "--mtls", "--mtls-port", "0", "--", *program)
    assert poll_until(lambda: mesh.state("wide")["bypasses"], "the bypass is reported") == [port]
    mesh.run("mtls", "wide", "--enforce")
    shown = mesh.cli.show("describe", "wide", server=mesh.allow("viewer", "--viewer"))
    assert "enforced, with a bypass" in shown.out


def test_registry_without_a_secret_is_an_error(mesh: Mesh) -> None:
    run = "run", "a", "--mtls", "--mtls-port", "0", "--", *PROGRAM, "http", str(free_port())
    with mesh.cli.serve() as node:
        result = mesh.cli.spawn(*run, server=node.address)

    assert result.code != 0
    assert "Mutual TLS needs a secured registry" in result.err


def test_cluster_encrypts_calls_and_refuses_other_callers(tmp_path: Path) -> None:
    code = f"URL = 'http://orders.waypost/'\n{ADAPTERS['requests']}"
    with Mesh(tmp_path, is_cluster=True) as mesh:
        mesh.allow("web", "--calls", "orders")
        mesh.allow("monitor", "--resolve", "orders")
        served = enforced(mesh, "orders")

        assert GRANT in mesh.python("monitor", code).out
        assert post(served.port).status_code == 403
        assert mesh.python("web", code).out == "secret!\n"
        assert served.requests.count("POST /") == 1


# Outages and overload


def test_programs_restart_during_an_outage(own_mesh: Mesh) -> None:
    mesh = own_mesh
    served = enforced(mesh, "orders")
    code = f"URL = 'http://orders.waypost/'\n{ADAPTERS['requests']}"
    assert mesh.python("web", code).out == "secret!\n"

    mesh.node.kill()
    served.process.stop()
    mesh.serve("orders", port=served.port)

    assert mesh.python("web", code).out == "secret!\n"
    assert post(served.port).status_code == 403


@pytest.mark.outside_gate("Its flood takes both cores from the other tests.")
def test_flood_of_handshakes_does_not_cost_the_lease(own_mesh: Mesh) -> None:
    served, context = enforced(own_mesh, "orders", "--ttl", "3s"), presenting()
    ends_s = time.monotonic() + 8

    def flood(_: int) -> int:
        count = 0
        while time.monotonic() < ends_s:
            count += b"ALERT" in exchange(served.port, context=context)
        return count

    with ThreadPoolExecutor(64) as threads:
        assert sum(threads.map(flood, range(64))) > 64

    events = [
        each.get("event") for each in json.loads(own_mesh.run("describe", "orders"))["history"]
    ]
    assert not {"suspect", "lost"} & set(events), events
