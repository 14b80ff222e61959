"""A model of a platform that deploys one service with automatic rollouts and the default plan.

After each of its actions, the platform checks four properties from the consumer's side: a good
deploy is never blocked, no instance is overloaded, a new version starts with a small share, and a
faulty version is stopped if the platform waits for readiness.

A version whose name starts with "faulty" fails every call.
"""

import asyncio
import math
from typing import Final, Self

from tests.virtual.deployment import Deployment, advance
from tests.virtual.programs import PythonConsumer, PythonProvider
from tests.virtual.verdict import Finding, judge, was_disturbed
from waypost._base.protocol.reports.traffic import REPORT_S
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import RoutingRule, rollout_text
from waypost._server.features.rollouts.holds import SHORT_STEP_MS

SERVICE: Final = "orders"
FIRST_VERSION: Final = "good-0"
STYLES: Final = {"rolling": 1, "in place": 0, "side by side": math.inf}
"""The number of pods that each style of deploy may run in addition to the replicas."""
DEADLINE_S: Final = 600
"""How long Kubernetes waits for a deploy."""
_PACE_S: Final = 2
"""The time between two actions. A node needs up to a second to adjust a canary's share."""
_REJECTED_S: Final = 10
"""How long a deploy still waits after a rejection. Waiting until the deadline would waste time."""
_TOLERANCE: Final = 0.011
"""The error of ``PythonConsumer.shares``."""
_PLAN: Final = RolloutPlan()


def is_faulty(version: str) -> bool:
    return version.startswith("faulty")


class Platform:
    """Starts and stops pods, one at a time, and records the properties that do not hold."""

    def __init__(self, deployment: Deployment, consumer: PythonConsumer) -> None:
        self.deployment, self.consumer, self._world = deployment, consumer, deployment.world
        self._version, self._replicas = FIRST_VERSION, len(self.pods)
        self._fewest = self._replicas
        """The fewest pods that would have shared the calls during this deploy without Waypost."""
        self._small_until_s = 0.0
        """The end of the new version's first step, unless an old pod goes earlier."""
        self._must_stop = False
        """Whether the current version is faulty, and can be compared with a good one."""
        self._had_left_over = False
        """Whether ``_is_left_over`` has been true for a pod since the deploy began."""
        self._lock = asyncio.Lock()
        self._findings: dict[tuple[str, str], Finding] = {}

    @classmethod
    async def start(cls, deployment: Deployment, replicas: int, nodes: str = "a") -> Self:
        """Start a cluster, the first version, and a consumer with one call per second."""
        await deployment.start_cluster(nodes)
        await deployment.deploy(SERVICE, FIRST_VERSION, replicas=replicas)
        await deployment.apply(automatic=True)
        return cls(deployment, await deployment.start_python_consumer(SERVICE))

    @property
    def pods(self) -> list[PythonProvider]:
        return self.deployment.of(PythonProvider)

    @property
    def new(self) -> list[PythonProvider]:
        """The pods of the version that was last deployed."""
        return [each for each in self.pods if each.version == self._version]

    @property
    def old(self) -> list[PythonProvider]:
        """The other pods, in the order in which they are stopped: unready ones first."""
        others = (each for each in self.pods if each.version != self._version)
        return sorted(others, key=lambda each: each.passes_probe)

    @property
    def rule(self) -> RoutingRule:
        return self.consumer.rule_of(SERVICE)

    def share_of(self, version: str) -> float:
        shares = self.consumer.shares(SERVICE)
        return sum(shares.get(each.address, 0) for each in self.pods if each.version == version)

    async def deploy(
        self,
        version: str,
        style: str = "rolling",
        *,
        waits: bool = True,
        timeout_s: float = DEADLINE_S,
    ) -> bool:
        """Replace the pods of all other versions, and return whether that has finished.

        With ``waits``, the platform stops an old pod only while all new ones are ready.
        """
        began_s = self._world.elapsed_s
        # The deploy's first pod can cause the eviction, before the first observation.
        self._had_left_over = any(map(self._is_left_over, self.deployment.all_providers))
        self._version, self._small_until_s, self._must_stop = version, 0, False
        until_s, is_done = began_s + timeout_s, False
        while not is_done and self._world.elapsed_s < until_s:
            async with self._lock:
                is_done = await self._act(style, waits)
            if waits and version in self.rule.rejected:
                until_s = min(until_s, self._world.elapsed_s + _REJECTED_S)
        is_rejected = version in self.rule.rejected
        is_late = not is_done and timeout_s == DEADLINE_S
        if not is_faulty(version) and (is_rejected or is_late):
            since_s = self._first_start_s() if is_rejected else began_s
            self._find("blocked deploy", f"{version} is not accepted", since_s)
        if self._must_stop and waits and (is_done or (is_late and not is_rejected)):
            limit = (
                "the nodes have forgotten a caller" if self._is_caller_forgotten(began_s) else ""
            )
            self._find("faulty deploy", f"{version} was not stopped", began_s, limit)
        if is_done:
            self._fewest = self._replicas
        return is_done

    async def scale(self, replicas: int) -> None:
        """Change the number of replicas. During a deploy, the old version grows or shrinks."""
        async with self._lock:
            version = self.old[-1].version if self.old else self._version
            pods = [each for each in self.pods if each.version == version]
            count = max(1, len(pods) + replicas - self._replicas)
            for pod in pods[count:]:
                await self._stop(pod)
            for _ in range(count - len(pods)):
                await self._start(version)
            self._replicas, self._fewest = replicas, min(count, replicas)

    async def evict(self, *pods: PythonProvider) -> None:
        """Stop some pods gracefully, and then start others of the same versions."""
        async with self._lock:
            running = [each for each in pods if each in self.pods]
            for pod in running:
                await self._stop(pod)
            for pod in running:
                await self._start(pod.version)

    async def findings(self) -> list[Finding]:
        """Wait until the deployment has healed, and return the findings of the whole run."""
        self.consumer.is_idle = False
        return [*self._findings.values(), *await judge(self.deployment)]

    async def _act(self, style: str, waits: bool) -> bool:
        """Take the next action of a deploy, or return True if none is left."""
        if len(self.new) < self._replicas and len(self.pods) < self._replicas + STYLES[style]:
            await self._start(self._version)
        elif waits and not all(each.passes_probe for each in self.new):
            await self._observe()
        elif surplus := self.old + self.new[self._replicas :]:
            await self._stop(surplus[0])
        else:
            return True
        return False

    async def _start(self, version: str) -> None:
        if self.old and all(each.version != version for each in self.deployment.all_providers):
            self._small_until_s = self._world.elapsed_s + SHORT_STEP_MS / 1000 - _PACE_S
            is_comparable = not any(is_faulty(each.version) for each in self._serving())
            self._must_stop = is_faulty(version) and is_comparable and not self.consumer.is_idle
        await self.deployment.add_provider(SERVICE, version, error_rate=is_faulty(version))
        await self._observe()

    async def _stop(self, pod: PythonProvider) -> None:
        if pod in self.old and pod in self._serving():
            self._small_until_s = 0
        await self.deployment.remove(pod)
        await self._observe()

    def _is_caller_forgotten(self, at_s: float) -> bool:
        """Return True if the nodes had restarted since the consumer's last call before a time."""
        called_s = max(each.began_s for each in self.consumer.calls if each.began_s < at_s)
        return any(
            called_s < fault.ended_s + REPORT_S and all(map(fault.stops, self.deployment.nodes))
            for fault in self.deployment.faults
        )

    def _is_left_over(self, pod: PythonProvider) -> bool:
        """Return True if a fault has kept a pod from deregistering, and it has not expired yet."""
        faults = self.deployment.faults
        return (
            pod not in self.pods
            and any(
                each.began_s < pod.removed_s and pod.stopping_s < each.ended_s for each in faults
            )
            and self.consumer.may_call(pod.registration.instance)
        )

    def _first_start_s(self) -> float:
        pods = self.deployment.all_providers
        return min(each.added_s for each in pods if each.version == self._version)

    def _serving(self) -> list[PythonProvider]:
        """Return the pods that may get calls."""
        return [each for each in self.pods if each.version not in self.rule.rejected] or self.pods

    async def _observe(self) -> None:
        await advance(_PACE_S)
        now_s, serving = self._world.elapsed_s, self._serving()
        self._fewest = max(1, min(self._fewest, len(serving)))
        self._had_left_over |= any(map(self._is_left_over, self.deployment.all_providers))
        if was_disturbed(self.deployment, now_s):
            return
        limit = "a pod that stopped during an outage is still listed" if self._had_left_over else ""
        shares = self.consumer.shares(SERVICE)
        if set(shares) != {each.address for each in serving}:
            self._find("wrong instances", f"the shares are {shares} for {serving}", now_s, limit)
        if max(shares.values(), default=0) > 1 / self._fewest + _TOLERANCE:
            self._find("overload", f"the shares {shares} exceed 1/{self._fewest}", now_s, limit)
        share = sum(shares.get(each.address, 0) for each in self.new)
        if now_s < self._small_until_s and share > _PLAN.steps[0] / 100 + _TOLERANCE:
            since_s = self._first_start_s()
            self._find("large first step", f"{self._version} gets {share:.0%}", since_s)

    def _find(self, rule: str, details: str, since_s: float, limit: str = "") -> None:
        """Record the first finding of each kind. A fault since ``since_s`` excuses it."""
        if was_disturbed(self.deployment, since_s):
            limit = f"{rule} during a fault"
        rollout = self.rule.rollout
        state = f" Rollout of {rollout.version}: {rollout_text(rollout)}" if rollout else ""
        finding = Finding(rule, f"At {self._world.elapsed_s:.0f} s, {details}.{state}", limit)
        self._findings.setdefault((rule, limit), finding)
