"""The promises of a lock with the default settings, on each engine."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise, product

import pytest

from tests.support.waiting import wait_until
from tests.virtual.contenders import History, Holding
from tests.virtual.deployment import Deployment, advance
from tests.virtual.histories import ENGINES
from tests.virtual.programs import Node

pytestmark = pytest.mark.virtual_time

ROLES = "leader", "follower"


def cases(*choices: Sequence[object], in_gate: set[str]) -> list[object]:
    """Return all combinations. Only ``make prove`` runs those whose id is not in ``in_gate``."""
    named = {"-".join(map(str, each)): each for each in product(*choices)}
    assert in_gate <= named.keys()
    return [
        pytest.param(*each, marks=() if name in in_gate else pytest.mark.prove)
        for name, each in named.items()
    ]


@pytest.fixture
async def history(deployment: Deployment, engine: str) -> History:
    await deployment.start_cluster(engine=engine)
    await advance(2)
    return History(deployment)


async def least_slack_s(holding: Holding, seconds: float) -> float:
    """Let time pass, and return how close the holder has come to its deadline."""
    least_s = float("inf")
    for _ in range(int(seconds * 10)):
        await advance(0.1)
        least_s = min(least_s, holding.lost_at_s - holding.process.time())
    return least_s


@contextmanager
def failed(deployment: Deployment, node: Node, fault: str) -> Iterator[None]:
    if fault == "split":  # Only the link between the leader and one follower fails.
        ends = [deployment.leader.machine], [deployment.followers[0].machine]
        link = deployment.world.network.cut(*ends)
        yield
        link.repair()
    else:
        with getattr(deployment, fault)(node):
            yield


@pytest.mark.parametrize(
    ("engine", "home", "victim", "fault", "round_trip_s"),
    cases(
        ENGINES,
        ROLES,
        ROLES,
        ("killed", "powered_off", "paused", "isolated", "split"),
        (0, 0.2, 0.8),
        in_gate={
            "raft-leader-leader-paused-0.8",
            "raft-follower-leader-killed-0",
            "raft-follower-follower-split-0.8",
            "paxos-leader-leader-isolated-0.2",
            "paxos-follower-follower-powered_off-0.8",
            "etcd-leader-leader-isolated-0.8",
            "etcd-follower-follower-paused-0.2",
        },
    ),
)
async def test_failure_of_one_node_costs_no_lock(
    history: History, home: str, victim: str, fault: str, round_trip_s: float
) -> None:
    deployment = history.deployment
    nodes = {"leader": deployment.leader, "follower": deployment.followers[0]}
    holder = await history.add(at=nodes[home])
    await wait_until(lambda: history.holder)
    await history.add(at=deployment.followers[1])
    if round_trip_s:
        machines = [each.machine for each in deployment.nodes]
        deployment.world.network.cut(
            [holder.machine], machines, delay_s=round_trip_s / 2, is_steady=True
        )
    await advance(3 + deployment.world.main.rng.random())
    assert holder.node is nodes[home]

    with failed(deployment, nodes[victim], fault):
        slack_s = await least_slack_s(history.holdings[0], 16)
    slack_s = min(slack_s, await least_slack_s(history.holdings[0], 9))

    assert slack_s > 1
    assert history.holder is holder
    assert len(history.holdings) == 1


@pytest.mark.parametrize(
    ("engine", "also", "fault"),
    cases(
        ENGINES,
        ("nothing", *ROLES),
        ("killed", "powered_off"),
        in_gate={"raft-leader-powered_off", "paxos-nothing-killed", "etcd-leader-powered_off"},
    ),
)
async def test_successor_runs_within_15_s_of_the_holders_death(
    history: History, also: str, fault: str
) -> None:
    deployment = history.deployment
    node = deployment.followers[0] if also == "follower" else deployment.leader
    holder = await history.add(at=node)
    await wait_until(lambda: history.holder)
    successor = await history.add(at=node)
    await advance(3 + deployment.world.main.rng.random())

    died_s = holder.process.time()
    with getattr(deployment, fault)(*([holder] if also == "nothing" else [holder, node])):
        await wait_until(lambda: history.holder is successor, timeout_s=60)

    assert history.holdings[-1].began_s - died_s < 15
    assert history.findings() == []


@pytest.mark.parametrize("engine", ENGINES)
async def test_ten_contenders_take_turns_without_a_gap(history: History) -> None:
    nodes = history.deployment.nodes
    contenders = [await history.add(0.2, at=nodes[number % 3]) for number in range(10)]
    await advance(2)

    first = len(history.holdings)
    await wait_until(lambda: len(history.holdings) > first + 30)

    turns = history.holdings[first : first + 30]
    assert all([each.contender for each in turns].count(one) == 3 for one in contenders)
    assert max(new.began_s - old.ended_s for old, new in pairwise(turns)) < 0.1
    assert history.findings() == []
