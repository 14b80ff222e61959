"""Run generated scenarios, and shrink those that fail."""

import asyncio
import hashlib
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

from simulator.checkers.minimise import ddmin
from tests.virtual import access, histories, sequences
from tests.virtual import steps as incidents
from tests.virtual.deployment import Deployment
from tests.virtual.verdict import Finding, count_calls
from tests.virtual.world import VirtualWorld

KINDS: Final = {
    "incidents": incidents,
    "deploys": sequences,
    "access": access,
    "keys": histories,
}
"""The modules that generate and perform each kind of scenario."""
_SCENARIO_S: Final = 2400
"""A scenario that takes longer is stuck. Three deploys and the healing can need 2,160 s."""
_SHRINK_ATTEMPTS: Final = 30
"""Each attempt is a run of a few seconds, and a dozen steps rarely need more attempts."""


class Run(NamedTuple):
    """The result of one scenario."""

    kind: str
    seed: int
    numbers: Sequence[int]
    """The positions of the steps that ran, among all steps of the seed."""
    findings: list[Finding]
    timeline: list[str]
    digest: str
    """A hash of the timeline and of the times of all events."""
    virtual_s: float
    counts: Counter[str]

    @property
    def unexplained(self) -> list[Finding]:
        return [each for each in self.findings if not each.limit]

    def summary(self) -> str:
        """Return the steps, the first unexplained findings and the command that repeats the run."""
        setup, steps = KINDS[self.kind].generate(self.seed)
        numbers = " ".join(map(str, self.numbers))
        command = (
            f"{sys.executable} -m tests.virtual {self.kind} --seed {self.seed} --steps {numbers}"
        )
        lines = [f"Seed {self.seed}: {setup}"]
        lines += (f"  {n:2}. after {steps[n].at_s:7.3f} s, {steps[n]}" for n in self.numbers)
        lines += map(str, self.unexplained[:3])
        return "\n".join((*lines, f"To repeat this run: {command}"))

    def report(self) -> str:
        return "\n".join((*self.timeline, "", self.summary()))


def run(seed: int, numbers: Sequence[int] | None = None, *, kind: str = "incidents") -> Run:
    """Run the scenario of a seed in a new world, with all of its steps or with some."""
    setup, steps = KINDS[kind].generate(seed)
    numbers = range(len(steps)) if numbers is None else numbers
    world = VirtualWorld(seed)
    with (
        tempfile.TemporaryDirectory(prefix="waypost-virtual-") as directory,
        asyncio.Runner(loop_factory=lambda: world.main) as runner,
    ):
        findings, counts = runner.run(
            _perform(kind, Path(directory), setup, [steps[n] for n in numbers])
        )
        timeline = [line.replace(directory, "") for line in world.timeline]
        digest = hashlib.sha256(repr((world.digest, timeline)).encode()).hexdigest()[:12]
        return Run(kind, seed, numbers, findings, timeline, digest, world.elapsed_s, counts)


async def _perform(
    kind: str, directory: Path, setup: object, steps: list[Any]
) -> tuple[list[Finding], Counter[str]]:
    deployment = Deployment(directory)
    try:
        async with asyncio.timeout(_SCENARIO_S):
            findings = await KINDS[kind].perform(deployment, setup, steps)
    except (AssertionError, TimeoutError) as error:
        findings = [Finding("failed step", str(error) or "An operation did not end.")]
    return findings, Counter({**count_calls(deployment), **deployment.counts})


def shrink(failed: Run) -> Run:
    """Return a run with as few steps as possible that breaks the same rule."""
    rule, smallest = failed.unexplained[0].rule, failed

    def fails(numbers: list[int]) -> bool:
        nonlocal smallest
        attempt = run(failed.seed, numbers, kind=failed.kind)
        if any(each.rule == rule for each in attempt.unexplained):
            smallest = attempt
            print("It still fails with --steps", *numbers, flush=True)
        return smallest is attempt

    ddmin(failed.numbers, fails, _SHRINK_ATTEMPTS)
    return smallest
