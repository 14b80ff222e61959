"""Migrate thirty services to Waypost and back under traffic, following docs/compat/migrate.md.

Each service has one instance and calls are not retried, so any gap causes a failed request.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from random import Random

import consul
import pytest

import waypost
from tests.compat.sync.interop import servers as real
from tests.compat.sync.interop.servers import Provider, Server, Waypost, sync_of
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

Resolve = Callable[[str], list[int]]


class Backend(HTTPServer):
    """An instance that responds with the name of its service."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response_only(200, self.server.provider.service)
            self.end_headers()

    def __init__(self, service: str, registry: Server) -> None:
        super().__init__(("127.0.0.1", 0), self.Handler)
        self.registry = registry
        self.provider = Provider(service, self.server_port, host="127.0.0.1")
        threading.Thread(target=self.serve_forever, args=(0.1,), daemon=True).start()
        registry.register(self.provider)

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


class Service(threading.Thread):
    """A provider, and a consumer that calls each instance that it finds."""

    def __init__(self, name: str, registry: Server) -> None:
        super().__init__(name=name, daemon=True)
        self.backend, self.resolve = Backend(name, registry), registry.resolve
        self.rounds, self.failures, self.is_done = 0, [], threading.Event()

    def run(self) -> None:
        while not self.is_done.wait(0.1):
            try:
                ports = self.resolve(self.name)
                assert ports, "no instance"
                for port in ports:
                    with closing(HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
                        connection.request("GET", "/")
                        with connection.getresponse() as response:
                            assert response.reason == self.name
            except Exception as error:
                self.failures.append(f"{self.name}: {error!r}")
            self.rounds += 1

    def wait_until_listed(self, registries: tuple[Server, ...], *backends: Backend) -> None:
        ports = sorted(backend.server_port for backend in backends)
        poll_until(lambda: all(sorted(each.resolve(self.name)) == ports for each in registries))

    def move_provider(self, to: Server) -> None:
        old, self.backend = self.backend, Backend(self.name, to)
        self.wait_until_listed((old.registry, to), old, self.backend)
        old.registry.deregister(old.provider)
        self.wait_until_listed((old.registry, to), self.backend)
        self.finish_calls()
        old.stop()

    def move_consumer(self, resolve: Resolve) -> None:
        self.resolve = resolve
        self.finish_calls()

    def finish_calls(self) -> None:
        rounds = self.rounds
        poll_until(lambda: self.rounds >= rounds + 2)


def move(services: list[Service], to: Server, clients: list[Resolve]) -> None:
    random = Random(len(clients))
    steps = [(each.move_provider, to) for each in services]
    steps += [(each.move_consumer, random.choice(clients)) for each in services]
    random.shuffle(steps)
    with ThreadPoolExecutor(3) as teams:
        list(teams.map(lambda step: step[0](step[1]), steps))


@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", ["Consul", "Etcd", "Eureka", "Nacos", "Zookeeper"])
@pytest.mark.needs("consul", "eureka")
def test_migration_and_rollback_fail_no_request(kind: str, tmp_path: Path) -> None:
    with (
        getattr(real, kind)(tmp_path / "old") as old,
        Waypost(tmp_path / "new") as new,
        waypost.connect(new.url, cache_dir=None) as native,
        sync_of(old, new, "--both-ways") as sync,
    ):
        new.client = consul.Consul(port=new.port)
        clients: list[Resolve] = [
            new.resolve,
            lambda name: [each.port for each in native.resolve(name).instances],
            lambda name: real.Consul.resolve(new, name),
            lambda name: real.Eureka.resolve(new, name),
        ]
        services = [Service(f"shop-{number}", old) for number in range(30)]
        try:
            for service in services:
                service.wait_until_listed((old, new), service.backend)
                service.start()
            move(services, new, clients)
            move(services, old, [old.resolve])
        finally:
            for service in services:
                service.is_done.set()
            for service in services:
                if service.is_alive():
                    service.join()
                service.backend.stop()
        assert [failure for each in services for failure in each.failures] == []
        assert "held back" not in sync.whole_log()
        print(f"{kind}: {sum(each.rounds for each in services)} calls, none failed")
