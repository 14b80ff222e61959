"""Generate a sequence of three deploys from a seed, and run it.

Scaling and evictions can accompany any deploy. Crashes and registry outages accompany only the
first two, so the third one shows that the service has recovered.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import takewhile
from random import Random
from typing import Final, NamedTuple

from tests.virtual.deployment import Deployment, advance
from tests.virtual.deploys import DEADLINE_S, FIRST_VERSION, STYLES, Platform, is_faulty
from tests.virtual.programs import Program
from tests.virtual.steps import Step, inject
from tests.virtual.verdict import Finding, was_disturbed

_REPLICAS: Final = (1, 2, 4)
_ROLES: Final[dict[str, Callable[[Platform], Sequence[Program]]]] = {
    "a new pod": lambda p: p.new[:1],
    "an old pod": lambda p: p.old[-1:],
    "all pods": lambda p: p.pods,
    "the leader": lambda p: [p.deployment.leader],
    "all nodes": lambda p: p.deployment.nodes,
}


class Setup(NamedTuple):
    nodes: str
    replicas: int


class Deploy(NamedTuple):
    """One deploy. The ``Step`` objects that follow it count their time from its start."""

    at_s: float
    """The pause since the previous deploy."""
    kind: str
    """Either "good" or "faulty" for a new version, or "back" for the previous version."""
    style: str
    waits: bool
    has_traffic: bool
    timeout_s: float


def generate(seed: int) -> tuple[Setup, list[Deploy | Step]]:
    """Return the sequence of a seed."""
    rng, steps = Random(seed), list[Deploy | Step]()
    for number in range(3):
        kind = rng.choice(("good", "faulty", "back") if number else ("good", "faulty"))
        style = rng.choice(list(STYLES))
        waits, has_traffic = rng.random() < 0.5, rng.random() < (0.8 if kind == "faulty" else 0.5)
        # Some teams start the next deploy without waiting for the verdict.
        timeout_s = rng.choice((20, 70)) if waits and rng.random() < 0.2 else DEADLINE_S
        steps.append(Deploy(rng.choice((0, 2, 20)), kind, style, waits, has_traffic, timeout_s))
        span_s = rng.choice((5, 60, 120)) if waits and kind != "back" else 8
        if rng.random() < 0.4:
            steps.append(_operation(rng, rng.uniform(0, span_s)))
        if number < 2 and rng.random() < 0.4:
            steps.append(_fault(rng, rng.uniform(0, span_s)))
    # Three nodes cost several times as much CPU time as one.
    return Setup("abc" if rng.random() < 0.04 else "a", rng.choice(_REPLICAS)), steps


def _operation(rng: Random, at_s: float) -> Step:
    if rng.random() < 0.6:
        return Step(at_s, "scale", amount=rng.choice(_REPLICAS))
    return Step(at_s, "evict", rng.choice(("a new pod", "an old pod")))


def _fault(rng: Random, at_s: float) -> Step:
    role = rng.choice(list(_ROLES))
    action = "cut off" if role == "all pods" else rng.choice(("kill", "power off"))
    return Step(at_s, action, role, rng.choice((2, 10, 45)))


async def perform(
    deployment: Deployment, setup: Setup, steps: list[Deploy | Step]
) -> list[Finding]:
    """Run the steps, go back to the first version if a faulty one runs, and return the findings."""
    platform = await Platform.start(deployment, setup.replicas, setup.nodes)
    versions = [FIRST_VERSION]
    for number, step in enumerate(steps):
        if not isinstance(step, Deploy):
            continue
        await advance(step.at_s)
        while len(versions) == 3 and was_disturbed(deployment, deployment.world.elapsed_s):
            await advance(1)
        version = versions[-2:][0] if step.kind == "back" else f"{step.kind}-{len(versions)}"
        versions.append(version)
        deployment.world.note(f"STEP {version}: {step}")
        platform.consumer.is_idle = not step.has_traffic
        meanwhile = takewhile(lambda each: isinstance(each, Step), steps[number + 1 :])
        await asyncio.gather(
            platform.deploy(version, step.style, waits=step.waits, timeout_s=step.timeout_s),
            *(_take(platform, each) for each in meanwhile),
        )
    if any(is_faulty(each.version) for each in platform.pods):
        await platform.deploy(FIRST_VERSION)
    return await platform.findings()


async def _take(platform: Platform, step: Step) -> None:
    await advance(step.at_s)
    platform.deployment.world.note(f"STEP {step}")
    if step.action == "scale":
        await platform.scale(int(step.amount))
    elif step.action == "evict":
        await platform.evict(*_ROLES[step.target](platform))
    else:
        await inject(platform.deployment, step, _ROLES[step.target](platform))
