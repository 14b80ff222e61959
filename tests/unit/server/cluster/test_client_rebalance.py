"""Simulate how nodes exchange their client counts and rebalance clients."""

from random import Random

import pytest

from waypost._server.cluster.client_counts import MOVES_PER_S_MAX, QUIET_NS, ClientRebalance

S = 1_000_000_000
QUIET_S = QUIET_NS // S


class Nodes:
    """Simulated nodes, with the number of clients of each."""

    def __init__(self, **clients: int) -> None:
        self.clients = clients
        self.up = set(clients)
        self.random = Random(1).random
        self.rebalancers = {name: ClientRebalance(self.random) for name in clients}
        self.now_s = 0
        self.moved = 0

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            for name in self.up:
                for other in self.up - {name}:
                    self.rebalancers[other].reported(name, self.clients[name], self.now_s * S)
            for name in self.up:
                for target in self.rebalancers[name].due(self.clients[name], self.now_s * S):
                    self.clients[name] -= 1
                    self.clients[target] += 1
                    self.moved += 1

    def restart(self, name: str) -> None:
        """Restart a node, and spread its clients over the other nodes."""
        self.up.remove(name)
        left, self.clients[name] = self.clients[name], 0
        for number, other in enumerate(sorted(self.up)):
            self.clients[other] += left // len(self.up) + (number < left % len(self.up))
        self.run(4)
        self.up.add(name)
        self.rebalancers[name] = ClientRebalance(self.random)


def test_clients_are_balanced_a_minute_after_a_restart() -> None:
    nodes = Nodes(a=2000, b=2000, c=2000)

    nodes.restart("c")
    nodes.run(60)

    assert all(abs(count - 2000) < 50 for count in nodes.clients.values())
    assert nodes.moved < 2100, "some clients moved twice"


def test_no_client_is_moved_during_a_rolling_restart() -> None:
    nodes = Nodes(a=2000, b=2000, c=2000)

    for name in "abc":
        nodes.restart(name)
        nodes.run(QUIET_S - 5)

    assert nodes.moved == 0


def test_small_imbalance_moves_no_clients() -> None:
    nodes = Nodes(a=2100, b=1950, c=1950)
    few = Nodes(a=3, b=0, c=0)

    nodes.run(100)
    few.run(100)

    assert nodes.moved == few.moved == 0


def test_surplus_moves_gradually() -> None:
    nodes = Nodes(a=3000, b=3000, c=0)

    nodes.run(QUIET_S + 1)
    nodes.moved = 0
    nodes.run(1)

    assert 100 < nodes.moved < 200


@pytest.mark.slow
def test_large_cluster_fills_a_new_node_at_a_limited_rate() -> None:
    nodes = Nodes(new=0, **{f"n{number}": 5000 for number in range(20)})

    nodes.run(QUIET_S + 5)
    assert 0 < nodes.moved <= 5 * MOVES_PER_S_MAX
    nodes.run(60)

    assert max(nodes.clients.values()) - min(nodes.clients.values()) < 50
    assert nodes.moved < 4800, "some clients moved twice"


def test_emptiest_node_is_not_the_only_target() -> None:
    """The emptiest node may be one that clients cannot reach."""
    nodes = Nodes(a=1500, b=1200, c=0, d=300)
    nodes.run(QUIET_S)

    targets = nodes.rebalancers["a"].due(1500, (nodes.now_s + 1) * S)

    assert set(targets) == {"c", "d"}


def test_node_without_reports_is_ignored() -> None:
    nodes = Nodes(a=3000, b=3000, c=0)
    nodes.up.remove("c")

    nodes.run(100)

    assert nodes.moved == 0


def test_no_client_is_sent_to_a_node_that_has_just_disconnected() -> None:
    nodes = Nodes(a=100, b=100, c=100)
    nodes.run(QUIET_S + 5)

    nodes.rebalancers["a"].retain({"b"})

    assert nodes.rebalancers["a"].due(150, (nodes.now_s + 1) * S) == []


def test_single_node_keeps_its_clients() -> None:
    single = ClientRebalance(Random(1).random)

    assert all(single.due(5000, second * S) == [] for second in range(100))
