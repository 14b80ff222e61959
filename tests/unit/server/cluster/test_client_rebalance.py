"""Simulate how nodes exchange their client counts and rebalance clients."""

from waypost._server.cluster.client_rebalance import QUIET_NS, ClientRebalance

S = 1_000_000_000
CALM_S = QUIET_NS // S


class Nodes:
    """The number of clients of each node, and which nodes are up."""

    def __init__(self, **clients: int) -> None:
        self.clients = clients
        self.up = set(clients)
        self.knowledge = {name: ClientRebalance() for name in clients}
        self.now_s = 0
        self.moved = 0

    def run(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            for name in self.up:
                for other in self.up - {name}:
                    self.knowledge[other].reported(name, self.clients[name], self.now_s * S)
            for name in self.up:
                for place in self.knowledge[name].due(self.clients[name], self.now_s * S):
                    self.clients[name] -= 1
                    self.clients[place] += 1
                    self.moved += 1

    def restart(self, name: str) -> None:
        """Restart a node; its clients go to the others."""
        self.up.remove(name)
        left, self.clients[name] = self.clients[name], 0
        for number, other in enumerate(sorted(self.up)):
            self.clients[other] += left // len(self.up) + (number < left % len(self.up))
        self.run(4)
        self.up.add(name)
        self.knowledge[name] = ClientRebalance()


def test_a_minute_after_a_restart_the_nodes_share_the_clients_evenly() -> None:
    nodes = Nodes(a=2000, b=2000, c=2000)

    nodes.restart("c")
    nodes.run(60)

    assert all(abs(count - 2000) < 50 for count in nodes.clients.values())
    assert nodes.moved < 2100, "nobody moves twice"


def test_no_client_is_moved_during_a_rolling_restart() -> None:
    nodes = Nodes(a=2000, b=2000, c=2000)

    for name in "abc":
        nodes.restart(name)
        nodes.run(CALM_S - 5)

    assert nodes.moved == 0


def test_a_share_that_is_nearly_even_is_left_as_it_is() -> None:
    nodes = Nodes(a=2100, b=1950, c=1950)
    few = Nodes(a=3, b=0, c=0)

    nodes.run(100)
    few.run(100)

    assert nodes.moved == few.moved == 0


def test_the_surplus_moves_a_little_at_a_time() -> None:
    nodes = Nodes(a=3000, b=3000, c=0)

    nodes.run(CALM_S + 1)
    nodes.moved = 0
    nodes.run(1)

    assert 100 < nodes.moved < 200


def test_a_node_that_tells_nothing_is_sent_nobody_and_counts_for_nothing() -> None:
    nodes = Nodes(a=3000, b=3000, c=0)
    nodes.up.remove("c")

    nodes.run(100)

    assert nodes.moved == 0


def test_a_node_alone_keeps_its_clients() -> None:
    alone = ClientRebalance()

    assert all(alone.due(5000, second * S) == [] for second in range(100))
