"""Generate a scenario from a seed, and run its steps.

A scenario is a series of incidents, each with one ordinary operation and up to two faults. Most
faults hit a program that takes part in the operation, shortly before it or while it runs, because
that is where races are. Steps name roles instead of programs, so any subset of the steps can run.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from random import Random
from typing import Final, Literal, NamedTuple

from tests.support.waiting import wait_until
from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import Agent, DnsConsumer, Issuer, Program, PythonConsumer
from tests.virtual.verdict import Finding, judge
from waypost._base.protocol.calls.call_settings import PolicyName

SERVICES: Final = {"orders": "python", "web": "consul"}
"""The API with which each service registers."""


def _agents(deployment: Deployment, programs: list[Program]) -> list[Program]:
    return [each for each in deployment.neighbors(programs) if isinstance(each, Agent)]


ROLES: Final[dict[str, Callable[[Deployment], list[Program]]]] = {
    "the leader": lambda d: [d.leader],
    "a follower": lambda d: d.followers[:1],
    "two nodes": lambda d: d.nodes[:2],
    "all nodes": lambda d: d.nodes,
    "one provider of orders": lambda d: d.providers("orders")[:1],
    "all providers of orders": lambda d: d.providers("orders"),
    "one provider of web": lambda d: d.providers("web")[:1],
    "the agents of web": lambda d: _agents(d, d.providers("web")),
    "the consumers' agent": lambda d: _agents(d, d.of(DnsConsumer)),
    "the Python consumer": lambda d: d.of(PythonConsumer),
    "the issuer": lambda d: d.of(Issuer),
}
PROCESS_FAULTS: Final = {
    "kill": Deployment.killed,
    "power off": Deployment.powered_off,
    "pause": Deployment.paused,
}
FAULTS: Final[dict[str, Callable[..., AbstractContextManager[None]]]] = PROCESS_FAULTS | {
    "cut off": Deployment.cut_off,
    "firewall": partial(Deployment.cut_off, rejects=True),
    "slow down": partial(Deployment.cut_off, loss=0.05, delay_s=0.1),
}
_LEAD_S: Final = 8.0
"""How early a fault may precede its operation. A node notices a silent client within this time."""
_WRITE_S: Final = 0.012
"""The time in which an operation usually connects and commits its first write."""
_INCIDENTS: Final = 8
"""More incidents would make a failure slower to shrink, and fewer would waste time on the setup."""
_HANG_S: Final = 120
"""How long a provider hangs. Without an ejection, it then causes far too many timeouts."""


class Step(NamedTuple):
    """An operation or a fault. Steps overlap, because none waits for the previous one."""

    at_s: float
    action: str
    target: str = ""
    amount: float = 0
    """The duration of a fault in seconds, or the number of replicas."""

    @property
    def is_fault(self) -> bool:
        return self.action in FAULTS or self.action == "hang"

    def __str__(self) -> str:
        amount = f"for {self.amount:g} s" if self.is_fault else f"to {self.amount:g}"
        return " ".join(filter(None, (self.action, self.target, self.amount and amount)))


class Loss(NamedTuple):
    """A provider's machine dies for good, and another program gets its address."""

    at_s: float
    service: str
    kind: Literal["kill", "power"]
    reused_after_s: float
    replaced_after_s: float
    registers: bool
    """Whether the other program registers, under another service."""


class Setup(NamedTuple):
    engine: str
    logins: bool
    replicas: dict[str, int]
    policy: PolicyName | None = None


def generate(seed: int) -> tuple[Setup, list[Step | Loss]]:
    """Return the scenario of a seed."""
    rng = Random(seed)
    replicas = {service: rng.randint(1, 3) for service in SERVICES}
    setup = Setup(rng.choice(("raft", "paxos")), rng.random() < 0.5, replicas)
    steps, at_s = [], _LEAD_S + 2
    for _ in range(_INCIDENTS):
        operation, participants = _operation(rng, at_s)
        steps.append(operation)
        for _ in range(rng.choice((0, 1, 1, 1, 2))):
            role = rng.choice(participants if rng.random() < 0.7 else list(ROLES))
            offset_s = rng.choice(
                (-rng.uniform(0, _LEAD_S), rng.uniform(0, _WRITE_S), _log_uniform(rng, 0.001, 3))
            )
            duration_s = round(_log_uniform(rng, 2, 500 if rng.random() < 0.05 else 40), 1)
            steps.append(Step(at_s + offset_s, rng.choice(list(FAULTS)), role, duration_s))
        at_s += rng.uniform(1, 25)
    # A loss delays the deploys of its service past their faults, so only some scenarios have one.
    if rng.random() < 0.5:
        steps.append(_loss(rng, rng.uniform(0, at_s / 2)))
    # The registry hides other silent providers within seconds, and the default policy avoids any
    # slow one. Only round robin at a hung provider therefore depends on the ejection.
    if rng.random() < 1 / 3:
        setup = setup._replace(policy="round_robin")
        steps.append(Step(at_s, "hang", rng.choice(list(SERVICES)), _HANG_S))
    return setup, sorted(steps, key=lambda step: step.at_s)


def _loss(rng: Random, at_s: float) -> Loss:
    """Return a loss whose delays may be shorter or longer than a lease."""
    service, kind = rng.choice(list(SERVICES)), rng.choice(("kill", "power"))
    reused_s, replaced_s = round(_log_uniform(rng, 0.5, 40), 1), rng.randint(5, 75)
    return Loss(at_s, service, kind, reused_s, replaced_s, rng.random() < 0.5)


def _operation(rng: Random, at_s: float) -> tuple[Step, list[str]]:
    """Return an operation, and the roles that take part in it."""
    service, role = rng.choice(list(SERVICES)), rng.choice(list(ROLES))
    nodes = ["the leader", "a follower"]
    clients = [rng.choice([each for each in ROLES if service in each]), rng.choice(nodes)]
    clients.append("the Python consumer" if service == "orders" else "the consumers' agent")
    operations = [
        (6, Step(at_s, "deploy", service), clients),
        (2, Step(at_s, "scale", service, rng.randint(1, 3)), clients),
        (4, Step(at_s, "restart", role), [role, rng.choice(nodes)]),
        (2, Step(at_s, "rotate the tokens"), nodes),
        (2, Step(at_s, "apply"), nodes),
        (1, Step(at_s, "rotate the secret"), nodes),
        (1, Step(at_s, "switch the engine"), nodes),
    ]
    return rng.choices(operations, [weight for weight, *_ in operations])[0][1:]


def _log_uniform(rng: Random, low: float, high: float) -> float:
    return math.exp(rng.uniform(math.log(low), math.log(high)))


async def perform(deployment: Deployment, setup: Setup, steps: list[Step | Loss]) -> list[Finding]:
    """Start a deployment, wait until all steps have ended, and return the findings."""
    deployment.policy = setup.policy
    await deployment.start_cluster(engine=setup.engine, logins=setup.logins)
    for service, api in SERVICES.items():
        await deployment.deploy(service, replicas=setup.replicas[service], api=api)
    await deployment.start_consumers(*SERVICES)
    locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
    deployment.planned_end_s = deployment.world.elapsed_s + max(map(_end_s, steps), default=0)

    async def take(step: Step | Loss) -> None:
        await advance(step.at_s)
        deployment.world.note(f"STEP {step}")
        if isinstance(step, Loss):
            async with locks[step.service]:
                await _lose(deployment, step)
        elif step.action in FAULTS:
            await inject(deployment, step, ROLES[step.target](deployment))
        else:
            async with locks[step.target]:  # A team does not run two deploys of a service together.
                await _operate(deployment, step)

    await asyncio.gather(*map(take, steps))
    return await judge(deployment)


def _end_s(step: Step | Loss) -> float:
    if isinstance(step, Loss):
        return step.at_s + max(step.reused_after_s, step.replaced_after_s)
    return step.at_s + (step.amount if step.is_fault else 0)


async def _lose(deployment: Deployment, loss: Loss) -> None:
    provider = deployment.providers(loss.service)[0]
    programs = deployment.neighbors([provider])
    # The end of another fault would start the programs again.
    await wait_until(lambda: not any(map(deployment.is_down, programs)), timeout_s=math.inf)

    async def reuse() -> None:
        await advance(loss.reused_after_s)
        await deployment.reuse_address(provider, registers=loss.registers)

    with deployment.lost(provider, loss.kind):
        reusing = asyncio.create_task(reuse())
        await advance(loss.replaced_after_s)
        await deployment.add_provider(loss.service, provider.version)
    await reusing


async def inject(deployment: Deployment, step: Step, programs: Sequence[Program]) -> None:
    """Apply a step's fault to some programs, and wait until it has ended."""
    if step.action in PROCESS_FAULTS:
        programs = [
            p for p in programs if not any(map(deployment.is_down, deployment.neighbors([p])))
        ]
    if programs:
        with FAULTS[step.action](deployment, *programs):
            await advance(step.amount)


async def _operate(deployment: Deployment, step: Step) -> None:
    match step.action:
        case "deploy":
            await deployment.deploy(step.target, f"{step.at_s:.0f}")
        case "scale":
            await deployment.scale(step.target, int(step.amount))
        case "hang":
            replicas = max(2, len(deployment.providers(step.target)))
            provider, *_ = await deployment.scale(step.target, replicas)
            await wait_until(lambda: not deployment.is_down(provider), timeout_s=math.inf)
            with deployment.hung(provider):
                await advance(step.amount)
        case "restart":
            for program in ROLES[step.target](deployment):
                if program in deployment.programs and not deployment.is_down(program):
                    await deployment.restart(program)
        case "rotate the tokens":
            await deployment.rotate_tokens()
        case "apply":
            await deployment.apply()
        case "rotate the secret":
            await deployment.rotate_secret()
        case "switch the engine":
            await deployment.switch_engine()
