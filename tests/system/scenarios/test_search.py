"""The search with fixed seeds. ``make prove`` tries new ones."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT
from tests.virtual import search
from tests.virtual.deployment import Deployment
from tests.virtual.steps import Setup, Step

pytestmark = pytest.mark.needs("agent")


@pytest.mark.parametrize("seed", range(2, 7))
def test_generated_scenario_keeps_the_promises(seed: int) -> None:
    result = search.run(seed)

    assert not result.unexplained, result.report()


@pytest.mark.parametrize(
    "seed", [*range(1, 6), *(pytest.param(seed, marks=pytest.mark.prove) for seed in range(6, 301))]
)
def test_generated_deploys_keep_the_properties(seed: int) -> None:
    result = search.run(seed, kind="deploys")

    assert not result.unexplained, result.report()


# In seed 1239, a client moves to another node just before it would lose a grant.
@pytest.mark.parametrize("seed", [1, 2, 1239])
def test_generated_changes_of_access_cut_off_no_client(seed: int) -> None:
    result = search.run(seed, kind="access")

    assert not result.unexplained, result.report()


@pytest.mark.parametrize(
    "seed", [7, *(pytest.param(seed, marks=pytest.mark.prove) for seed in range(8, 27))]
)
@pytest.mark.skipif(sys.flags.hash_randomization, reason="needs PYTHONHASHSEED=0, as in make")
def test_seed_gives_the_same_events_in_another_process(seed: int) -> None:
    command = sys.executable, "-m", "tests.virtual", "--seed", str(seed), "--count", "1"

    output = subprocess.check_output(command, cwd=ROOT, text=True)

    assert f"digest {search.run(seed).digest}" in output


def test_failure_shrinks_to_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    async def crash_the_leader(deployment: Deployment) -> None:
        deployment.leader.process.call_soon_threadsafe(lambda: 1 / 0)

    steps = [Step(0.1, "rotate the tokens"), Step(0.2, "apply"), Step(0.3, "scale", "orders", 2)]
    setup = Setup("raft", False, {"orders": 1, "web": 1})
    monkeypatch.setattr("tests.virtual.steps.generate", lambda _: (setup, steps))
    monkeypatch.setattr(Deployment, "apply", crash_the_leader)

    report = search.shrink(search.run(5)).report()

    assert "STEP apply" in report
    assert "ZeroDivisionError" in report
    assert report.endswith(" -m tests.virtual incidents --seed 5 --steps 1")
