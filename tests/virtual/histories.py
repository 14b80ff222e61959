"""Generate faults from a seed, and apply them while programs use keys and compete for a lock."""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from random import Random
from typing import Final, NamedTuple

from tests.support.waiting import wait_until
from tests.virtual.contenders import LOCK, Contender, History
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Etcd, Node, Program
from tests.virtual.verdict import Finding
from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.native.commands import CloseLockSession, DropKey, Refused
from waypost._server.registry.auth.principals import OperatorPrincipal, using_principal
from waypost.errors import WaypostError

ENGINES: Final = ("raft", "paxos", "etcd")
_CONTENDERS: Final = 3
_HOLD_S: Final = 6.0
_HEAL_S: Final = 120.0
"""How long the lock may stay unused after the last fault. A restore blocks it for 60 s."""

_HOLDER: Final = "the holder"
_ITS_NODE: Final = "the holder's node"
_LOG: Final = "the leader or etcd"
_ROLES: Final = (_HOLDER, _HOLDER, _ITS_NODE, _ITS_NODE, _LOG, "the leader", "a node", "all nodes")
_CUTS: Final = {
    "cut off": {},
    "reject": {"rejects": True},
    "slow down": {"delay_s": 0.8},
    "lose packets of": {"loss": 0.3},
}
_OPERATIONS: Final = ("revoke", "delete the key", "destroy the session", "move")


class Setup(NamedTuple):
    engine: str


class Fault(NamedTuple):
    action: str
    target: str
    peer: str = ""
    """For a fault of links, their other end."""


class Step(NamedTuple):
    """Faults that last together, and an operation that follows their start."""

    at_s: float
    """The pause since the previous step."""
    faults: tuple[Fault, ...]
    operation: str
    duration_s: float
    holds_on: bool = True
    """Whether the holder tries to keep the lock until the step ends."""


def generate(seed: int) -> tuple[Setup, list[Step]]:
    """Return the steps of a seed. Consecutive seeds take the engines in turn."""
    rng = Random(seed)
    # In each history, a holder must find out by itself that it has lost the lock.
    steps = [Step(1, (Fault(rng.choice(("cut off", "pause")), _HOLDER, "all nodes"),), "", 16)]
    for operation in (*rng.sample(_OPERATIONS, 2), "", "", ""):
        faults = tuple(_fault(rng) for _ in range(rng.choice((1, 1, 2, 3))))
        duration_s = round(rng.choice((2, 7, 11, 16, 25)) * rng.uniform(0.8, 1.2), 3)
        steps.append(Step(rng.uniform(0, 5), faults, operation, duration_s, rng.random() < 0.7))
    if rng.random() < 0.5:
        faults = rng.choice(((), (Fault("cut off", _HOLDER, "all nodes"),)))
        steps.append(Step(rng.uniform(0, 5), faults, "restore", 8))
    rng.shuffle(steps)
    return Setup(ENGINES[seed % len(ENGINES)]), steps


def _fault(rng: Random) -> Fault:
    target = rng.choice(_ROLES)
    if rng.random() < 0.4:
        return Fault(rng.choice(("pause", "pause", "kill", "power off")), target)
    peer = rng.choice((_LOG, _ITS_NODE, "all nodes", "all nodes and etcd", "everything"))
    return Fault(rng.choice(("cut off", *_CUTS)), target, peer)


async def perform(deployment: Deployment, setup: Setup, steps: list[Step]) -> list[Finding]:
    """Run the steps, wait until every contender has had the lock again, and return the findings."""
    await deployment.start_cluster(engine=setup.engine)
    history = History(deployment)
    contenders = [await history.add(_HOLD_S, uses_keys=True) for _ in range(_CONTENDERS)]
    deployment.counts[setup.engine] += 1
    for step in steps:
        await advance(step.at_s)
        await wait_until(lambda: history.holder, "a contender has the lock", timeout_s=_HEAL_S)
        deployment.world.note(f"STEP {step}")
        await _take(history, step)

    count = len(history.holdings)
    await wait_until(
        lambda: {each.contender for each in history.holdings[count:]} == set(contenders),
        "each contender has had the lock again",
        timeout_s=_HEAL_S,
    )
    return history.findings()


async def _take(history: History, step: Step) -> None:
    deployment, world = history.deployment, history.deployment.world
    if step.operation == "restore":
        began_ns = world.now_ns
        backup = await deployment.back_up()
        history.record_for_all_keys("back up", began_ns)
        await advance(step.duration_s)

    holder = history.holdings[-1].contender
    holder.holds_on = step.holds_on
    find = partial(_programs, deployment, holder, holder.node or deployment.leader)
    chosen = [(each.action, find(each.target), find(each.peer)) for each in step.faults]
    with ExitStack() as faults:
        for action, targets, peers in chosen:
            faults.enter_context(_applied(deployment, action, targets, peers))
        if step.operation == "restore":
            began_ns = world.now_ns
            await deployment.restore(backup)
            history.record_for_all_keys("restore", began_ns)
            deployment.counts["restores"] += 1
        operation = asyncio.create_task(_operate(history, step.operation, holder))
        await advance(step.duration_s)
    holder.holds_on = False
    await _restart_stopped(deployment)
    await operation

    if step.operation == "revoke":
        await history.admit(holder)
        await deployment.restart(holder)


def _programs(
    deployment: Deployment, holder: Contender, its_node: Node, role: str
) -> Sequence[Program]:
    choose = deployment.world.main.rng.choice
    roles: dict[str, Callable[[], Sequence[Program]]] = {
        "": list,
        _HOLDER: lambda: [holder],
        _ITS_NODE: lambda: [its_node],
        _LOG: lambda: deployment.of(Etcd) or [deployment.leader],
        "the leader": lambda: [deployment.leader],
        "a node": lambda: [choose(deployment.nodes)],
        "all nodes": lambda: deployment.nodes,
        "all nodes and etcd": lambda: [*deployment.nodes, *deployment.of(Etcd)],
        "everything": lambda: deployment.programs,
    }
    return roles[role]()


@contextmanager
def _applied(
    deployment: Deployment, action: str, targets: Sequence[Program], peers: Sequence[Program]
) -> Iterator[None]:
    if action in _CUTS:
        ends = ([each.machine for each in side] for side in (targets, peers))
        link = deployment.world.network.cut(*ends, **_CUTS[action])
        yield
        link.repair()
    else:
        faults = {
            "pause": deployment.paused,
            "kill": deployment.killed,
            "power off": deployment.powered_off,
        }
        with faults[action](*(each for each in targets if not deployment.is_down(each))):
            yield


async def _restart_stopped(deployment: Deployment) -> None:
    """Do the work of a supervisor, because a diskless node does not start without its etcd."""
    errors = deployment.world.errors
    for node in deployment.nodes:
        await wait_until(lambda n=node: n.is_ready or not n.process.is_alive, timeout_s=_HEAL_S)
        if not node.is_ready and deployment.of(Etcd) and "did not respond" in errors[-1]:
            errors.pop()
            await node.start()


async def _operate(history: History, operation: str, holder: Contender) -> None:
    deployment = history.deployment
    if operation == "revoke":
        deployment.counts["revocations"] += await deployment.revoke(holder.identity)
    elif operation == "move":
        for each in deployment.of(Contender):
            each.process.call_soon_threadsafe(each.channel.leave)
    elif operation in _OPERATIONS:
        for node in deployment.nodes:
            if node.is_ready and not deployment.is_down(node):
                node.process.create_task(_end_lock(deployment, node, operation))
                break


async def _end_lock(deployment: Deployment, node: Node, operation: str) -> None:
    """Write what Consul's API writes for an operator."""
    if pair := node.server.node.catalog.keys.find(key := full_key(LOCK, "")):
        command = DropKey(key) if operation == "delete the key" else CloseLockSession(pair.holder)
        operator = OperatorPrincipal(node.server.node.writes)
        with suppress(WaypostError), using_principal(operator):
            done = await node.server.registry.write([command])
            assert not isinstance(done.outcomes[0], Refused), done
            deployment.counts["forced_ends"] += 1
