"""One node with three providers, and factories for its xDS clients."""

from collections.abc import Callable
from pathlib import Path

from tests.support.clients.xds.programs import (
    Caller,
    Envoy,
    js_client,
    python_client,
)
from tests.support.clients.xds.providers import Provider
from tests.support.nodes import server_config
from waypost._base.net.event_loop import new_event_loop
from waypost._base.protocol.native.commands import Command
from waypost._base.protocol.reports.traffic import InstanceCounts
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.app import ServerThread
from waypost.model import Health, Instance

Make = Callable[[Path, list[str], str], Caller]
GRPC: dict[str, Make] = {
    "grpcio": lambda directory, nodes, name: python_client(directory, nodes, f"xds:///{name}"),
    "grpc-js": lambda directory, nodes, name: js_client(directory, nodes, f"xds:///{name}"),
}
ALL: dict[str, Make] = {
    **GRPC,
    "envoy": lambda directory, nodes, name: Envoy(directory, nodes, name, "DELTA_GRPC"),
}


class Node:
    """One node, and three providers that a test can register."""

    def __init__(self) -> None:
        config = server_config(http_port=None)
        self._thread = ServerThread(config, loop_factory=new_event_loop).start()
        self.xds = [self._thread.server.addresses["xds"]]
        self.providers = {name: Provider(name) for name in "abc"}

    def register(
        self,
        service: str,
        id_: str,
        *,
        http: bool = False,
        health: Health = "passing",
        weight: float | None = None,
        zone: str = "",
        version: str = "",
    ) -> None:
        provider = self.providers[id_]
        port = provider.http_port if http else provider.grpc_port
        self.add(Instance(service, id_, "127.0.0.1", port, weight, zone, version), health)

    def add(self, instance: Instance, health: Health = "passing") -> None:
        """Register any instance permanently."""
        register = self._thread.server.registry.register(instance, ttl_ms=0, health=health)
        self._thread.submit(register).result()

    def split(self, shares: dict[str, float]) -> None:
        """Set the split of ``orders``, or remove it if there are no shares."""
        rule = RoutingRule(shares) if shares else None
        self._thread.submit(self._thread.server.features.routing.write("orders", rule)).result()

    def collect_rows(self) -> list[InstanceCounts]:
        """Return a list that receives the rows of all later traffic reports."""
        rows: list[InstanceCounts] = []
        listeners = self._thread.server.features.traffic.on_counts
        listeners.append(lambda _who, _service, new, *_rest: rows.extend(new))
        return rows

    def write(self, command: Command) -> None:
        self._thread.submit(self._thread.server.registry.write([command])).result()

    def stop(self) -> None:
        self._thread.stop()
        for provider in self.providers.values():
            provider.stop()
