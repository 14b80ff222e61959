"""Test a two-way sync between pairs of real registries, with random changes and crashes."""

import re
import time
from pathlib import Path
from random import Random

import pytest

from tests.interop.over_http import eventually
from tests.interop.sync import servers as real
from tests.interop.sync.servers import Provider, Server, Waypost, run_sync, sync_of

CHANGES = 1_000
ALONE = "Consul Dubbo Dynamo Etcd Eureka GoZero Kubernetes Nacos NacosApi Waypost Zookeeper"
PAIRS = [f"{name}-Waypost" for name in ALONE.split()]
PAIRS += ["Consul-Eureka", "Etcd-Spring", "Kubernetes-Consul", "Nacos-Zookeeper"]


class World:
    """What the providers on both sides have registered."""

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

    def change(self, away: Server | None) -> None:
        """Let a provider come, change or leave.  One that comes again may choose the other side."""
        random, backend = self.random, away
        while backend is away:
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
        if isinstance(backend, Waypost):  # Dubbo's interfaces have other names here
            names = [
                each["service"] for each in backend.request("GET", "/api/v1/services")["services"]
            ]
        return sorted(port for name in names for port in backend.resolve(name))

    def wait_until_equal(self) -> None:
        for backend, provider in self.providers.values():
            if isinstance(backend, real.Nacos):  # its heartbeat, which also registers it again
                backend.register(provider)
        wanted = sorted(port for port, (_, each) in self.providers.items() if each.is_healthy)
        eventually(
            lambda: all(self.seen(backend) == wanted for backend in self.backends),
            lambda: [set(self.seen(backend)) ^ set(wanted) for backend in self.backends],
        )


@pytest.mark.timeout(600)
@pytest.mark.parametrize("pair", PAIRS)
def test_both_ends_are_equal_after_random_changes_and_crashes(pair: str, tmp_path: Path) -> None:
    first, second = (getattr(real, name) for name in pair.split("-"))
    with (
        first(tmp_path / "one") as one,
        second(tmp_path / "other") as other,
        sync_of(one, other, "--both-ways", "--hold", "15s", "-v") as sync,
    ):
        world, away = World(one, other), None
        world.wait_until_equal()
        for number in range(CHANGES):
            world.change(away)
            time.sleep(0.005)  # so that the sync sees the states in between
            if number in (200, 700):
                away = one if number == 200 else other
                away.kill()
            elif number in (250, 750):
                world.restart(away)
                away = None
                world.wait_until_equal()
            elif number == 400:
                sync.end()
                output = sync.whole_log()
            elif number == 450:
                sync.__enter__()
            if number % 25 == 0:
                for backend in {one, other} - {away}:
                    assert set(world.seen(backend)) >= set(world.steady), sync.log()
        world.wait_until_equal()
        eventually(
            lambda: run_sync(one, other, "diff", "--both-ways").returncode == 0,
            lambda: run_sync(one, other, "diff", "--both-ways"),
        )
        writes = re.findall(r": (update|remove) \S+ at 192.0.2.1:(\d+)", output + sync.whole_log())
        assert writes
        assert not [write for write in writes if int(write[1]) in world.steady]


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "kind", ["Consul", "Etcd", "Eureka", "Kubernetes", "Nacos", "NacosApi", "Spring", "Dubbo"]
)
def test_an_instance_keeps_its_fields_on_its_way_through_another_registry(
    kind: str, tmp_path: Path
) -> None:
    fields = {"weight": 2.5, "zone": "eu-1", "version": "3.1", "tags": ["blue", "é"]}
    with (
        getattr(real, kind)(tmp_path / "between") as between,
        Waypost(tmp_path / "first") as first,
        Waypost(tmp_path / "last") as last,
    ):
        first.options = "?name=first"
        first.register(Provider("orders", 8080), meta={"team": "a b=c"}, **fields)
        with sync_of(first, between), sync_of(between, last) as sync:
            eventually(lambda: last.resolve("orders") == [8080], sync.log)
            (found,) = last.instances("orders")
            assert {name: found[name] for name in fields} == fields
            assert found["meta"]["team"] == "a b=c"
            assert run_sync(first, between, "diff").returncode == 0
            first.register(Provider("orders", 8080), health="draining")
            eventually(lambda: between.resolve("orders") == last.resolve("orders") == [])
            first.request(
                "POST", "/api/v1/services/orders/instances/p8080/health", json={"health": "passing"}
            )
            eventually(lambda: between.resolve("orders") == last.resolve("orders") == [8080])
        between.register(Provider("orders", 9090))
        assert run_sync(first, between, "remove").returncode == 0
        eventually(lambda: between.resolve("orders") == [9090])
