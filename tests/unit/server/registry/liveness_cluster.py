"""The failure detectors of three nodes and their providers, on a clock that the test moves."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any

from waypost._base.protocol.native.commands import Attach, Command, LogBatch, Register, decode_part
from waypost._base.protocol.routing.offers import serving
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import Share
from waypost._server.registry.sessions.leases import TrackedSession, TrackedSessions
from waypost._server.registry.sessions.liveness import Liveness
from waypost._server.registry.sessions.port_evidence import PortState
from waypost._server.registry.writes.cluster_time import ClusterClock
from waypost._server.registry.writes.own import OwnWrites
from waypost.model import Instance

S = 1_000_000_000
HOLD_S = 300


class Provider:
    """The connection of a provider, which responds to pings unless it is silent."""

    def __init__(self, cluster: Cluster, session: str, node: str) -> None:
        self.cluster, self.session, self.node = cluster, session, node
        self.last_contact_ns = cluster.now_ns
        self.is_silent = self.was_reset = self.is_closed = False

    def ping(self) -> None:
        if not self.is_silent:
            self.last_contact_ns = self.cluster.now_ns

    def session_moved(self) -> None:
        self.is_closed = True

    session_expired = session_moved

    def close(self, *, was_reset: bool = False) -> None:
        self.was_reset = was_reset
        sessions = self.cluster.nodes[self.node].sessions
        sessions.begin_grace_period(self, self.session, self.cluster.now_ns)


class Cluster:
    """Three nodes that apply each write at the end of the tick in which it was proposed."""

    def __init__(self) -> None:
        self.now_ns = S
        self.catalog = Catalog()
        self.lost: set[str] = set()
        self._proposed: list[tuple[list[Command], Any]] = []
        self._providers = 0
        self._tests: list[Callable[[], None]] = []
        self.writes = {name: self._write_queue(name) for name in "abc"}
        self.nodes = {name: self._liveness(name) for name in self.writes}

    def _write_queue(self, name: str) -> Any:
        def offer(part: bytes, listener: Any, *_: object) -> None:
            self._proposed.append((decode_part(part), listener))

        return SimpleNamespace(
            catalog=self.catalog,
            own=OwnWrites(offer),
            can_append=name == "a",
            leader_nid=1,
            cluster_ms=lambda now_ns: now_ns // 1_000_000,
            cluster_clock=ClusterClock(lambda: 0),
        )

    def _liveness(self, name: str) -> Liveness:
        return Liveness(
            name,
            self.writes[name],
            lambda: self.now_ns,
            is_cut_off=lambda: False,
            age_ms=lambda: 0,
            hold_ms=HOLD_S * 1000,
            move_clients=lambda: None,
            last_contact_ns=lambda other: 0 if other in self.lost else self.now_ns,
        )

    def write(self, *commands: Command) -> Any:
        batch = LogBatch(self.now_ns // 1_000_000, [list(commands)])
        applied = apply_entry(self.catalog, self.catalog.revision + 1, batch)
        for node in self.nodes.values():
            node.on_applied(applied)
        return applied.outcomes[0][0]

    def provide(
        self, service: str, count: int, owner: str = "", on: str = "abc", version: str = ""
    ) -> list[Provider]:
        providers = []
        for _ in range(count):
            self._providers += 1
            name, node = f"p{self._providers}", on[self._providers % len(on)]
            register = Register(
                Instance(service, name, "127.0.0.1", self._providers, version=version), name
            )
            attachment = self.write(Attach(name, node, 9_000, 2_000), register)
            self.catalog.owners.put((service, name), Share(owner, 1))
            providers.append(provider := Provider(self, name, node))
            self.nodes[node].sessions.track(
                name,
                attachment,
                ttl_ms=9_000,
                grace_ms=2_000,
                connection=provider,
                now_ns=self.now_ns,
            )
        return providers

    def run(self, seconds: float) -> None:
        for _ in range(int(seconds * 2)):
            while self._tests:
                self._tests.pop()()
            self.now_ns += S // 2
            for name, node in self.nodes.items():
                if name not in self.lost:
                    node.tick(self.now_ns)
            proposed, self._proposed = self._proposed, []
            for commands, listener in proposed:
                listener.completed(0, 0, [self.write(*commands)])

    def test_ports(self, state: PortState) -> dict[str, PortState]:
        """Let the nodes test ports, and return the states that replace ``state`` for a session."""
        states: dict[str, PortState] = {}

        def test(sessions: TrackedSessions, held: TrackedSession) -> None:
            self._tests.append(
                lambda: sessions.record_port_test(
                    held, "remote", states.get(held.id, state), self.now_ns
                )
            )

        for node in self.nodes.values():
            node.sessions.test_port = partial(test, node.sessions)
        return states

    def restart(self, name: str) -> None:
        self.nodes[name] = self._liveness(name)
        self.nodes[name].reconcile(self.now_ns)

    def usable(self, service: str) -> int:
        return len(serving(self.catalog.records(service), None))

    def registered(self, service: str) -> int:
        return len(self.catalog.rows(service))

    @property
    def suspects(self) -> int:
        return len(self.catalog.services.suspects)


def silence(providers: list[Provider]) -> list[Provider]:
    for provider in providers:
        provider.is_silent = True
    return providers
