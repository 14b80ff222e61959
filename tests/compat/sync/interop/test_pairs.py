"""Test a two-way sync between pairs of real registries, with random changes and crashes."""

import re
import time
from pathlib import Path
from random import Random

import pytest

from tests.compat.sync.interop import servers as real
from tests.compat.sync.interop.servers import Provider, Server, Waypost, run_sync, sync_of
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

CHANGES = 1_000
ALONE = "Consul Dubbo Dynamo Etcd Eureka GoZero Kubernetes Nacos NacosApi Waypost Zookeeper"
PAIRS = [f"{name}-Waypost" for name in ALONE.split()]
PAIRS += ["Consul-Eureka", "Etcd-Spring", "Kubernetes-Consul", "Nacos-Zookeeper"]


class Providers:
    """The providers that are registered in two registries, and random changes to them."""

    def __init__(self, one: Server, other: Server) -> None:
        self.backends, self.random = (one, other), Random(1)
        prefix = "shop.backend." if isinstance(one, real.Dynamo) else ""
        self.services = [f"{prefix}s{number}" for number in range(8)]
        self.providers: dict[int, tuple[Server, Provider]] = {}
        # These never change, so their copies must never be touched.
        self.steady = range(7001, 7025)
        for port in self.steady:
            self.register(self.backends[port % 2], Provider(self.services[port // 2 % 8], port))

    def register(self, backend: Server, provider: Provider) -> None:
        backend.register(provider)
        self.providers[provider.port] = backend, provider

    def change(self, stopped: Server | None) -> None:
        """Register, change or deregister a provider. It may return in the other registry."""
        random, backend = self.random, stopped
        while backend is stopped:
            port = random.randrange(8000, 8060)
            backend, known = self.providers.get(port, (random.choice(self.backends), None))
        if known and random.random() < 0.5:
            backend.deregister(self.providers.pop(port)[1])
        else:
            is_healthy, version = random.random() < 0.7, str(random.randrange(3))
            self.register(backend, Provider(self.services[port % 8], port, is_healthy, version))

    def restart(self, backend: Server) -> None:
        backend.start()
        for where, provider in self.providers.values():
            if where is backend and not backend.keeps_data:
                backend.register(provider)

    def seen(self, backend: Server) -> list[int]:
        names = self.services
        if isinstance(backend, Waypost):  # Waypost renames Dubbo's interfaces.
            names = [
                each["service"] for each in backend.request("GET", "/api/v1/services")["services"]
            ]
        return sorted(port for name in names for port in backend.resolve(name))

    def wait_until_equal(self) -> None:
        for backend, provider in self.providers.values():
            if isinstance(backend, real.Nacos):  # Nacos treats a registration as a heartbeat.
                backend.register(provider)
        wanted = sorted(port for port, (_, each) in self.providers.items() if each.is_healthy)
        poll_until(
            lambda: all(self.seen(backend) == wanted for backend in self.backends),
            lambda: [set(self.seen(backend)) ^ set(wanted) for backend in self.backends],
        )


@pytest.mark.timeout(600)
@pytest.mark.parametrize("pair", PAIRS)
def test_registries_converge_after_changes_and_crashes(pair: str, tmp_path: Path) -> None:
    first, second = (getattr(real, name) for name in pair.split("-"))
    with (
        first(tmp_path / "one") as one,
        second(tmp_path / "other") as other,
        sync_of(one, other, "--both-ways", "--hold", "15s", "-v") as sync,
    ):
        providers, stopped = Providers(one, other), None
        providers.wait_until_equal()
        for number in range(CHANGES):
            providers.change(stopped)
            time.sleep(0.005)  # This pace lets the sync see the intermediate states.
            if number in (200, 700):
                stopped = one if number == 200 else other
                stopped.kill()
            elif number in (250, 750):
                providers.restart(stopped)
                stopped = None
                providers.wait_until_equal()
            elif number == 400:
                sync.process.kill()
                output = sync.whole_log()
            elif number == 450:
                sync.__enter__()
            if number % 25 == 0:
                for backend in {one, other} - {stopped}:
                    assert set(providers.seen(backend)) >= set(providers.steady), sync.log()
        providers.wait_until_equal()
        poll_until(
            lambda: run_sync(one, other, "diff", "--both-ways").returncode == 0,
            lambda: run_sync(one, other, "diff", "--both-ways"),
        )
        writes = re.findall(r": (update|remove) \S+ at 192.0.2.1:(\d+)", output + sync.whole_log())
        assert writes
        assert not [write for write in writes if int(write[1]) in providers.steady]


@pytest.mark.parametrize(
    "kind", ["Consul", "Etcd", "Eureka", "Kubernetes", "Nacos", "NacosApi", "Spring", "Dubbo"]
)
def test_instance_keeps_its_fields_through_another_registry(kind: str, tmp_path: Path) -> None:
    fields = {"weight": 2.5, "zone": "eu-1", "version": "3.1", "tags": ["blue", "é"]}
    fields["ports"] = {"grpc": 9000}
    with (
        getattr(real, kind)(tmp_path / "between") as between,
        Waypost(tmp_path / "first") as first,
        Waypost(tmp_path / "last") as last,
    ):
        first.options = "?name=first"
        first.register(Provider("orders", 8080), meta={"team": "a b=c"}, **fields)
        with sync_of(first, between), sync_of(between, last) as sync:
            poll_until(lambda: last.resolve("orders") == [8080], sync.log)
            (found,) = last.instances("orders")
            assert {name: found[name] for name in fields} == fields
            assert found["meta"]["team"] == "a b=c"
            assert run_sync(first, between, "diff").returncode == 0
            first.register(Provider("orders", 8080), health="draining")
            poll_until(lambda: between.resolve("orders") == last.resolve("orders") == [])
            first.request(
                "POST", "/api/v1/services/orders/instances/p8080/health", json={"health": "passing"}
            )
            poll_until(lambda: between.resolve("orders") == last.resolve("orders") == [8080])
        between.register(Provider("orders", 9090))
        assert run_sync(first, between, "remove").returncode == 0
        poll_until(lambda: between.resolve("orders") == [9090])
