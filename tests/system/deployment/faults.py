"""The faults. To add one, write a generator that causes it, yields, and repairs it.

Any two faults may overlap, so a fault must not need the registry or another program to be up. Work
that does belongs in ``prepare``. After an exception, the deployment is discarded without a repair.
"""

import contextlib
import itertools
import random
import shutil
import time
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from tests.system.deployment.calls import AGENT_CLIENTS, PYTHON_CLIENTS
from tests.system.deployment.deployment import (
    AGENTS,
    CLIENTS,
    LEARNER,
    NODES,
    STABLE_ORDERS,
    TOKEN_LIFETIME_S,
    WEB,
    Deployment,
    Engine,
)
from tests.system.deployment.firewall import DROP, LOSE_SOME, RESET, filtered
from tests.system.deployment.hosts import poll, wait_for
from tests.system.deployment.plain_consumers import call_by_gateway
from tests.system.deployment.registries import EtcdRegistry
from tests.system.deployment.verdict import REVEAL_S, Downtime

Steps = Iterator[None]

_LASTING_S: Final = 20.0
"""Longer than a token and then a lease, so that both expire during a fault."""
_AFTER_RESTART_S: Final = 12.0
"""Longer than a lease, so that a session from before a restart expires."""
_ISSUER_OUTAGE_S: Final = 35.0
"""Nodes accept the last JWT for 13 s, its token lasts 9 s, and a lease lasts 6 s more."""
_NODE_START_S: Final = 10.0
"""How long a restart waits for a node, which another fault may keep from getting ready."""
_GATEWAY_START_S: Final = 8.0
"""Enough for Traefik's first poll, but shorter than the rest of another fault."""
_CLOCK_STEP_S: Final = 3_600
"""Far longer than any token, JWT or lease."""


class Fault(NamedTuple):
    name: str
    applied: Callable[[Deployment], contextlib.AbstractContextManager[None]]
    seconds: float
    """How long the fault lasts after it has been applied."""
    prepare: Callable[[Deployment], None] | None
    """A step that runs before any fault of the scenario."""
    engine: Engine | None
    """The only engine on which the fault is possible."""
    resets_memory: bool
    """Whether the fault restarts a process that the soak test measures, which would hide a leak."""


FAULTS: Final[dict[str, Fault]] = {}
_token_numbers = itertools.count()


def fault(
    seconds: float = _LASTING_S,
    *,
    prepare: Callable[[Deployment], None] | None = None,
    engine: Engine | None = None,
    resets_memory: bool = False,
) -> Callable[[Callable[[Deployment], Steps]], Fault]:
    """Add a generator to ``FAULTS``. The arguments are the fields of ``Fault``."""

    def add(steps: Callable[[Deployment], Steps]) -> Fault:
        name, applied = steps.__name__.replace("_", "-"), contextlib.contextmanager(steps)
        FAULTS[name] = Fault(name, applied, seconds, prepare, engine, resets_memory)
        return FAULTS[name]

    return add


def faults_for(engine: Engine) -> list[Fault]:
    return [each for each in FAULTS.values() if each.engine in (None, engine)]


def random_pairs(faults: Collection[Fault], rng: random.Random) -> list[list[Fault]]:
    """Return all pairs in a random order.

    The longer fault of a pair comes first, so that a restart happens during an outage.
    """
    pairs = [rng.sample(pair, 2) for pair in itertools.combinations(faults, 2)]
    rng.shuffle(pairs)
    return [sorted(pair, key=lambda each: -each.seconds) for pair in pairs]


def _cut(d: Deployment, these: Collection[str], those: Collection[str] = NODES) -> Steps:
    with filtered(d.network, these, those, DROP):
        yield


# The nodes


@fault(resets_memory=True)
def leader_killed(d: Deployment) -> Steps:
    with d.near.nodes[d.leader].killed():
        yield


@fault()
def leader_paused(d: Deployment) -> Steps:
    with d.near.nodes[d.leader].paused():
        yield


@fault()
def leader_isolated(d: Deployment) -> Steps:
    """Cut the leader off from the other nodes and from etcd. Its clients still reach it."""
    yield from _cut(d, [d.leader], [*NODES, *d.near.storage])


@fault(resets_memory=True)
def learner_killed(d: Deployment) -> Steps:
    with d.near.nodes[LEARNER].killed():
        yield


@fault(engine="raft")
def learner_cut_from_leader(d: Deployment) -> Steps:
    """Leave the learner its links to the followers, from which it can still fetch the log."""
    yield from _cut(d, [LEARNER], [d.leader])


@fault()
def no_quorum(d: Deployment) -> Steps:
    yield from _cut(d, NODES, [*NODES, *d.near.storage])


@fault(resets_memory=True)
def all_nodes_down(d: Deployment) -> Steps:
    with contextlib.ExitStack() as repairs:
        for node in d.near.nodes.values():
            repairs.enter_context(node.killed())
        yield


@fault(resets_memory=True)
def lone_node(d: Deployment) -> Steps:
    """Crash all nodes, and let only one return."""
    with all_nodes_down.applied(d):
        d.near.nodes["a"].start()
        yield


@fault(_AFTER_RESTART_S, resets_memory=True)
def rolling_restart(d: Deployment) -> Steps:
    for name, node in d.near.nodes.items():
        node.restart()
        poll(lambda name=name: d.is_ready(name), _NODE_START_S)
    yield


@fault(resets_memory=True)
def old_backup_restored(d: Deployment) -> Steps:
    # The backup's split lists neither running version, so each instance gets an equal share.
    d.expected.canary_shares["orders"] = 1 / 2
    d.expected.may_end_rollout = True
    d.near.restore_backup()
    yield


def _step_clock(d: Deployment, offset_s: int) -> Steps:
    d.set_clock(d.leader, offset_s)
    yield
    d.set_clock(d.leader, 0)


@fault()
def clock_ahead(d: Deployment) -> Steps:
    yield from _step_clock(d, _CLOCK_STEP_S)


@fault()
def clock_behind(d: Deployment) -> Steps:
    yield from _step_clock(d, -_CLOCK_STEP_S)


@fault(engine="etcd")
def etcd_down(d: Deployment) -> Steps:
    assert isinstance(d.near, EtcdRegistry)
    with d.near.etcd.killed():
        yield


@fault(engine="etcd")
def etcd_paused(d: Deployment) -> Steps:
    assert isinstance(d.near, EtcdRegistry)
    with d.near.etcd.paused():
        yield


# The routes to the nodes. Consumers still reach all providers.


@fault()
def packet_loss(d: Deployment) -> Steps:
    with filtered(d.network, NODES, [*NODES, *d.near.storage, *CLIENTS], LOSE_SOME):
        yield


@fault()
def all_clients_cut(d: Deployment) -> Steps:
    yield from _cut(d, CLIENTS)


@fault()
def consumer_cut(d: Deployment) -> Steps:
    yield from _cut(d, ["shop"])


@fault()
def stable_version_cut(d: Deployment) -> Steps:
    yield from _cut(d, STABLE_ORDERS)


@fault()
def canary_cut(d: Deployment) -> Steps:
    yield from _cut(d, ["canary"])


@fault()
def agents_cut(d: Deployment) -> Steps:
    """Cut off all machines that have an agent, which includes the consumers."""
    yield from _cut(d, AGENTS)


@fault()
def provider_agents_cut(d: Deployment) -> Steps:
    """Cut off all agents of a service, while the consumers still follow the registry."""
    yield from _cut(d, WEB)


@fault()
def connections_reset(d: Deployment) -> Steps:
    """Let a firewall reject the providers' connections, as if the providers had crashed."""
    with filtered(d.network, [*STABLE_ORDERS, "canary", *WEB], NODES, RESET):
        yield


# Logins and sites


@fault(_ISSUER_OUTAGE_S)
def issuer_down(d: Deployment) -> Steps:
    d.issuer.is_up = False
    yield
    d.issuer.is_up = True


def _issue_short_token(d: Deployment) -> None:
    name = f"apps-{next(_token_numbers)}"
    d.set_default_token(d.near.allow(name, "--resolve", "*", "--expires", f"{TOKEN_LIFETIME_S}s"))


@fault(prepare=_issue_short_token)
def default_token_expired(d: Deployment) -> Steps:
    """Give the consumers' agent a new default token, and let it expire."""
    yield
    d.set_default_token(d.default_token)


def _change_rules(d: Deployment) -> None:
    d.put_trust_rules('keys = ["{name}/"]')
    d.put_trust_rules()


@fault(_AFTER_RESTART_S, prepare=_change_rules)
def trust_rules_changed(d: Deployment) -> Steps:
    """Give all logins another grant and take it away again, just before another fault."""
    yield


@fault()
def site_link_cut(d: Deployment) -> Steps:
    yield from _cut(d, ["far"])


@fault(resets_memory=True)
def far_site_down(d: Deployment) -> Steps:
    with d.far.nodes["far"].killed():
        yield


# Providers


def _expect_larger_canary(d: Deployment) -> None:
    """Allow a canary the fraction of the old instances that has gone, unless it was rejected."""
    if d.expected.canary_shares["orders"]:
        d.expected.canary_shares["orders"] = 1 / len(STABLE_ORDERS)


@fault()
def provider_killed(d: Deployment) -> Steps:
    _expect_larger_canary(d)
    with d.providers["orders-1"].killed():
        yield


@fault()
def provider_hung(d: Deployment) -> Steps:
    _expect_larger_canary(d)
    with d.providers["orders-2"].paused():
        yield


@fault(_AFTER_RESTART_S)
def provider_restart(d: Deployment) -> Steps:
    _expect_larger_canary(d)
    d.providers["orders-1"].restart()
    yield


@fault(resets_memory=True)
def dead_machine(d: Deployment) -> Steps:
    d.network.unplug("web-1")
    with d.agents["web-1"].killed(), d.providers["web-1"].killed(), contextlib.ExitStack() as stack:
        stack.callback(d.network.plug, "web-1")  # The next deployment uses the same network.
        yield


@fault(_AFTER_RESTART_S, resets_memory=True)
def provider_agents_restart(d: Deployment) -> Steps:
    for name in WEB:
        d.agents[name].restart()
    yield


@fault(_AFTER_RESTART_S, resets_memory=True)
def provider_agent_replaced(d: Deployment) -> Steps:
    """Start an agent without its data, so that a new id must inherit the machine's services."""
    agent = d.agents["web-2"]
    if agent.is_running:
        with agent.killed():
            shutil.rmtree(d.directory / "data" / "web-2")
    yield


@fault(2 * REVEAL_S)
def faulty_canary(d: Deployment) -> Steps:
    d.expected.is_canary_faulty = d.expected.may_end_rollout = True
    d.fault_file("canary").touch()
    yield
    d.fault_file("canary").unlink()


def _roll_back(d: Deployment) -> None:
    d.abort_rollout()
    d.wait_for_canary(is_listed=False)
    d.wait_until_canary_is_unused()
    d.expected.canary_shares["orders"] = 0.0
    d.expected.may_end_rollout = True


@fault(_AFTER_RESTART_S, prepare=_roll_back)
def canary_rolled_back(d: Deployment) -> Steps:
    """Leave a rolled-back version running, which must get no call during another fault."""
    yield


# The consumers' machine


@fault(_AFTER_RESTART_S, resets_memory=True)
def consumer_restart(d: Deployment) -> Steps:
    began = time.monotonic()
    d.consumer.restart(is_crash=True)
    first_call = float(d.consumer.process.read_line())
    d.expected.downtimes.append(Downtime((*PYTHON_CLIENTS, "grpc"), began, first_call))
    yield


@fault(_AFTER_RESTART_S, resets_memory=True)
def gateway_restart(d: Deployment) -> Steps:
    """Crash Traefik and its reporter. Traefik has no routes until the agent has responded."""

    def status() -> int:
        with d.network.inside("shop"), contextlib.suppress(OSError):
            return call_by_gateway("billing")[0]
        return 0

    if d.gateway:
        began = time.monotonic()
        for program in d.gateway:
            program.restart(is_crash=True)
        wait_for(status, "Traefik listens")
        poll(lambda: status() not in (0, 404), _GATEWAY_START_S)
        d.expected.downtimes.append(Downtime(("traefik",), began, time.monotonic()))
    yield


@fault(_AFTER_RESTART_S, resets_memory=True)
def consumer_agent_restart(d: Deployment) -> Steps:
    began = time.monotonic()
    d.agents["shop"].restart()
    wait_for(lambda: d.http_status("shop", "/readyz"), "the agent listens")
    d.expected.downtimes.append(Downtime(AGENT_CLIENTS, began, time.monotonic()))
    yield
