"""A machine that a deploy leaves out loses its certificate, at an old or a new inbound proxy."""

import asyncio
import http.client
import socket
import ssl
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import httpx2
import msgspec
import pytest

from tests.support import releases
from tests.support.applications import shop
from tests.support.mutual_tls import PROGRAM, exchange, is_open, presenting
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_S, poll_until
from tests.system.upgrades.registries import NEW, Registry
from waypost._base.protocol.native.applications import Departure
from waypost._client.admin import write_application
from waypost._client.consumer.certificate import Certificate
from waypost._client.machine_tokens import obtain_token


class Site:
    """An enforced service ``db``, and an outbound proxy of ``web`` for each machine."""

    def __init__(self, registry: Registry, build: str) -> None:
        self._registry = registry
        self._build = {} if build == NEW else releases.environment(build)
        registry.succeed(NEW, "allow db --output db.token")
        registry.succeed(NEW, "allow web --calls db")
        registry.succeed(NEW, "mtls db --enforce")
        self.admin = f"@{registry.directory / 'admin.token'}"

        self.port = free_port()
        run = "run", "db", "--mtls", "--mtls-port", str(self.port)
        db = f"@{registry.directory / 'db.token'}"
        self._start("db", db, *run, "--", *PROGRAM, "http", str(free_port()))
        poll_until(lambda: is_open(self.port), "the inbound proxy listens")

    def add(self, machine: str) -> int:
        """Give a machine a token, and return the port of its outbound proxy."""
        port = free_port()
        login = asyncio.run(obtain_token(self.admin, "web", machine))
        self._start(machine, login, "proxy", f"db:{port}")
        poll_until(lambda: is_open(port) and status_at(port) == 200, f"{machine} can call")
        return port

    def certificates_of(self, machine: str) -> list[Certificate]:
        files = (self._registry.directory / machine).rglob("*.certificate")
        return [msgspec.msgpack.decode(file.read_bytes(), type=Certificate) for file in files]

    def context_of(self, machine: str) -> ssl.SSLContext:
        """Return the present certificate of a machine, as it stays while that is cut off."""
        [certificate] = self.certificates_of(machine)
        return presenting(certificate.key, certificate.signed.chain)

    def _start(self, machine: str, login: str, *arguments: str) -> None:
        env = self._build | {"XDG_CACHE_HOME": str(self._registry.directory / machine)}
        process = self._registry.cli.start(*arguments, server=login, env=env, own_group=True)
        self._registry.enter_context(process)


def status_at(port: int) -> int:
    return httpx2.post(f"http://127.0.0.1:{port}/", timeout=TIMEOUT_S).status_code


def count_calls(port: int, stop: threading.Event) -> Counter[int]:
    statuses = Counter[int]()
    while not stop.wait(0.01):
        statuses[status_at(port)] += 1
    return statuses


def lasting_connection(port: int, context: ssl.SSLContext) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection("127.0.0.1", port)
    connection.sock = context.wrap_socket(socket.create_connection(("127.0.0.1", port), TIMEOUT_S))
    assert read(connection) == b"secret"
    return connection


def read(connection: http.client.HTTPConnection) -> bytes:
    connection.request("GET", "/")
    return connection.getresponse().read()


@pytest.mark.parametrize("build", [NEW, releases.V1_1], ids=["new", "old"])
def test_only_the_left_out_machine_loses_its_calls(tmp_path: Path, build: str) -> None:
    with Registry(tmp_path).start(a=releases.V1_1) as registry, ThreadPoolExecutor(2) as pool:
        registry.start(a=NEW)
        site = Site(registry, build)
        machines = "staying", "left-out", "finishing"
        ports = {machine: site.add(machine) for machine in machines}
        stop = threading.Event()
        calls = pool.submit(count_calls, ports["staying"], stop)

        try:
            poll_until(
                lambda: all("/" in site.certificates_of(name)[0].signed.stamp for name in machines),
                "each machine has a certificate of its own",
            )
            contexts = {machine: site.context_of(machine) for machine in machines}
            lasting = {name: lasting_connection(site.port, contexts[name]) for name in machines}

            departures = [
                Departure(program="web", service="web", machine=name, holder="", is_left_out=is_out)
                for name, is_out in (("left-out", True), ("finishing", False))
            ]
            asyncio.run(write_application(site.admin, shop(), 0, departures))
            poll_until(
                lambda: b" 403 " in exchange(site.port, context=contexts["left-out"]),
                "the left-out machine is refused",
            )
            with closing(lasting.pop("left-out")) as ended, pytest.raises(OSError):
                # CPython 3.15.1 would raise the error again for the thread's next TLS connection.
                pool.submit(read, ended).result()
            for connection in lasting.values():
                with closing(connection):
                    assert read(connection) == b"secret"
            assert exchange(site.port, context=contexts["finishing"]).endswith(b"secret")

            site.add("left-out")  # It returns, and its earlier certificate stays invalid.
            assert b" 403 " in exchange(site.port, context=contexts["left-out"])
        finally:
            stop.set()

        print("Calls of the machine that stays:", calls.result())
        assert calls.result().keys() == {200}
        assert "web, verified" in registry.cli.show("mtls", "db", server=site.admin).out
