"""After the faults stop, a simulated client must find the repaired machines."""

from collections.abc import Callable
from random import Random

from msgspec import structs

from simulator.clients import HistoryRecorder, SimulatedClient
from simulator.marks import Marks
from simulator.network_messages import Reply, Request
from simulator.plan import Task, generate_plan


class Environment:
    """Records a client's timers and requests. A node's id is the number of its machine."""

    def __init__(self) -> None:
        self.timers: list[tuple[int, Callable[[int], None]]] = []
        self.sent: list[tuple[int, int, Request]] = []

    def call(self, at: int, callback: Callable[[int], None]) -> None:
        self.timers.append((at, callback))

    def send(self, client: int, machine: int, request: Request) -> None:
        self.sent.append((client, machine, request))

    def machine_of(self, nid: int) -> int:
        return nid


def test_client_tries_every_machine_despite_a_stale_leader_hint() -> None:
    setting = structs.replace(generate_plan(0, "raft").setting, members=5, spares=0)
    environment = Environment()
    tasks = [Task(0, 0, "register", 0, 0, 3)]
    client = SimulatedClient(0, setting, tasks, Random(0), environment, Marks(), HistoryRecorder())
    client.start()

    for _ in range(5):
        now, timer = environment.timers.pop()
        timer(now)
        client.end()
        _, machine, request = environment.sent[-1]
        if machine == 4:  # It is partitioned, and the last leader that it knew is down.
            client.reply(now, Reply(0, request.seq, request.attempt, "refused", leader=3))

    assert [machine for _, machine, _ in environment.sent] == [3, 4, 0, 1, 2]
