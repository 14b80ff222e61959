"""Unmodified DNS, Consul and Nacos clients follow a split by its equivalent weights."""

from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.interop.dns.programs import Backends, Proxy, dig, haproxy, nginx_with_srv
from tests.support.clients.consul.programs import PY_CONSUL, python_program
from tests.support.clients.nacos.programs import Client
from tests.support.nodes import server_config
from tests.support.ports import free_ports
from tests.support.waiting import poll_until
from waypost._base.net.event_loop import new_event_loop
from waypost._server.app import ServerThread
from waypost.model import Instance

pytestmark = pytest.mark.outside_gate("It downloads or compiles third-party programs.")

HOSTS = {"127.0.0.2": "1", "127.0.0.3": "2", "127.0.0.4": "2", "127.0.0.5": "3"}
"""The version at each address."""


class Node:
    """A node at which the services ``web`` and ``shop`` have an instance on each of ``HOSTS``."""

    def __init__(self) -> None:
        self.thread = ServerThread(server_config(dns_port=0), loop_factory=new_event_loop).start()
        self.addresses = self.thread.server.addresses
        self.places = list(zip(HOSTS, free_ports(len(HOSTS)), strict=True))
        self.versions = {port: HOSTS[host] for host, port in self.places}
        for service in ("web", "shop"):
            for host, port in self.places:
                instance = Instance(service, host, host, port, version=HOSTS[host])
                self.thread.submit(
                    self.thread.server.registry.register(instance, ttl_ms=0)
                ).result()

    def split(self, service: str, shares: dict[str, float]) -> None:
        self.thread.submit(self.thread.server.features.routing.set_split(service, shares)).result()

    def percentages(self, by_port: dict[int, int]) -> dict[str, float]:
        """Return each version's percentage of the calls or weights."""
        sums = Counter[str]()
        for port, count in by_port.items():
            sums[self.versions[port]] += count
        return {version: 100 * count / sums.total() for version, count in sums.items()}


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    yield node
    node.thread.stop()


@pytest.mark.parametrize("start_proxy", [haproxy, nginx_with_srv])
def test_proxy_follows_the_srv_weights(
    start_proxy: Callable[[Path, str], Proxy], node: Node, tmp_path: Path
) -> None:
    dns = node.addresses["dns"]
    with Backends(*node.places), start_proxy(tmp_path / "proxy", dns) as proxy:
        poll_until(lambda: proxy.seen() == set(HOSTS), proxy.log)
        node.split("web", {"1": 95, "2": 5})

        def is_split() -> bool:
            calls = node.percentages({port: n for (_, port), n in proxy.calls(538).items()})
            print(calls)
            return calls == pytest.approx({"1": 95, "2": 5}, abs=1)

        poll_until(is_split, proxy.log)

    records = map(str.split, dig(dns.rpartition(":")[2], "SRV", "web.service.waypost"))
    weights = node.percentages({int(port): int(weight) for _, weight, port, _ in records})
    assert weights == pytest.approx({"1": 95, "2": 5}, abs=0.5)


@pytest.mark.needs("consul")
def test_py_consul_receives_the_weights_from_a_blocking_query(node: Node, tmp_path: Path) -> None:
    with python_program(PY_CONSUL)(tmp_path / "client", node.addresses["http"], "do") as client:
        index, _ = client.request("health.service", ["web"], {"passing": True})
        node.split("web", {"1": 95, "2": 5})
        _, entries = client.request("health.service", ["web"], {"passing": True, "index": index})

    weights = {each["Service"]["Port"]: each["Service"]["Weights"]["Passing"] for each in entries}
    assert node.percentages(weights) == pytest.approx({"1": 95, "2": 5}, abs=0.5)


@pytest.mark.timeout(600)  # The first run downloads and compiles the clients.
@pytest.mark.parametrize("kind", ["python", "java"])
@pytest.mark.needs("nacos")
def test_nacos_client_picks_by_the_pushed_weights(kind: str, node: Node, tmp_path: Path) -> None:
    with Client(kind, tmp_path, node.addresses["http"], 1) as client:
        client.expect(*node.versions)
        node.split("shop", {"1": 95, "2": 5})
        client.expect(*list(node.versions)[:3], by="pick")

        picks = node.percentages(Counter(client.ports("pick")))

    print(picks)
    assert picks == pytest.approx({"1": 95, "2": 5}, abs=1)
