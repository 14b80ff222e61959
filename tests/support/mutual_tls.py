"""A secured registry, and programs behind inbound proxies, all as processes on loopback."""

import contextlib
import datetime
import json
import socket
import ssl
import sys
from pathlib import Path
from typing import Any, Self

from cryptography.hazmat.primitives.serialization import Encoding

from tests.support.ports import free_port
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import Cli, NodeProcess, Process, Result
from tests.support.waiting import TIMEOUT_S, poll_until
from waypost._base.net.tls import load_chain
from waypost._base.protocol.access import certificates
from waypost._base.protocol.access.mutual_tls import server_name_of, spiffe_id_of

PROGRAM = sys.executable, str(Path(__file__).with_name("protected_program.py"))
DAY = datetime.timedelta(days=1)


class Mesh(contextlib.ExitStack):
    """Leaving the block kills the nodes and all programs."""

    def __init__(self, directory: Path, *, is_cluster: bool = False) -> None:
        super().__init__()
        self.directory, self.cli = directory, Cli(directory)
        self.secret = directory / "secret"
        self.secret.touch(0o600)
        self.secret.write_text(self.cli.run("cluster", "secret").out)
        options = "--secret-file", str(self.secret)
        self._cluster = ClusterProcesses(directory, *options) if is_cluster else None
        self.node = (
            self._cluster.nodes["a"]
            if self._cluster
            else NodeProcess(*options, directory=directory / "data")
        )
        self.logins: dict[str, str] = {}

    def __enter__(self) -> Self:
        self.enter_context(self._cluster or self.node)
        allow = "allow", "admin", "--admin", "--secret-file", str(self.secret)
        login = self.cli.run(*allow, server=self.node.address).out
        self.logins["admin"] = login.strip().removeprefix("WAYPOST=")
        return self

    def attempt(self, *arguments: str) -> Result:
        """Run a command as an admin."""
        return self.cli.run(*arguments, server=self.logins["admin"])

    def run(self, *arguments: str) -> str:
        result = self.attempt(*arguments)
        assert result.code == 0, result
        return result.out

    def allow(self, name: str, *grants: str) -> str:
        self.logins[name] = self.run("allow", name, *grants).strip().removeprefix("WAYPOST=")
        return self.logins[name]

    def state(self, service: str) -> Any:
        return json.loads(self.run("mtls", service))

    def start(self, identity: str, *arguments: str, **env: str) -> Process:
        process = self.cli.start(*arguments, server=self.logins[identity], env=env, own_group=True)
        return self.enter_context(process)

    def serve(self, service: str, *options: str, kind: str = "http", port: int = 0) -> Served:
        """Start a program behind an inbound proxy, and wait until the proxy has reported."""
        if service not in self.logins:
            self.allow(service)
        port = port or free_port()
        run = "run", service, "--mtls", "--mtls-port", str(port), *options
        record = self.directory / f"{service}-{port}.requests"
        record.write_text("")
        program = *PROGRAM, kind, str(free_port())
        process = self.start(service, *run, "--", *program, REQUESTS_FILE=str(record))
        process.expect(lambda: "accepts" in process.out and is_open(port), "it listens")
        if self.node.is_running:
            process.wait_for_stderr("with mutual TLS")
            poll_until(lambda: json.loads(self.run("describe", service))["mtls"], "it reports")
        return Served(service, port, process, record)

    def enforce(self, served: Served) -> None:
        self.run("mtls", served.service, "--enforce", "--anyway")
        assert b" 403 " in exchange(served.port)

    def proxy(self, identity: str, upstream: str) -> int:
        """Start an outbound proxy, and return its port."""
        port = free_port()
        self.start(identity, "proxy", f"{upstream}:{port}").read_line()
        return port

    def python(self, identity: str, code: str) -> Result:
        """Run Python code under ``waypost run``."""
        return self.start(identity, "run", "--", sys.executable, "-c", code).wait()


class Served:
    def __init__(self, service: str, port: int, process: Process, record: Path) -> None:
        self.service, self.port, self.process, self._record = service, port, process, record

    @property
    def requests(self) -> list[str]:
        """The method and the path of each request that has reached the program."""
        return self._record.read_text().splitlines()


def is_open(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def exchange(port: int, request: bytes = b"", context: ssl.SSLContext | None = None) -> bytes:
    """Send a request, and return everything until the end of the connection or an error."""
    request = request or b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
    received = b""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as plain:
        try:
            with context.wrap_socket(plain) if context else plain as sock:
                sock.sendall(request)
                while data := sock.recv(65536):
                    received += data
        except (ssl.SSLError, ConnectionError) as error:
            return received or repr(error).encode()
    return received


def forged(
    signer: certificates.SigningKey,
    identity: str,
    stamp: str,
    *,
    serves: str = "",
    ends: datetime.timedelta = DAY,
) -> tuple[bytes, bytes]:
    """Return a key and a certificate in the registry's format, with any content."""
    key, now = certificates.generate_key(), datetime.datetime.now(datetime.UTC)
    certificate = certificates.service_certificate(
        spiffe_id_of("cluster", identity),
        stamp,
        serves and server_name_of(serves),
        key.public_key(),
        signer,
        now - 7 * DAY,
        now + ends,
    )
    return certificates.key_pem(key), certificate.public_bytes(Encoding.PEM)


def presenting(*key_and_chain: bytes) -> ssl.SSLContext:
    """Return the context of a client that trusts any server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["http/1.1"])
    if key_and_chain:
        load_chain(context, *key_and_chain)
    return context
