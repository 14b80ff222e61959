"""Events that hit many calls at once must not roll back a good version."""

from collections import Counter

import pytest

from tests.unit.server.features.rollouts.simulation import Consumer, Run, Version
from waypost._base.protocol.routing.rollout_plan import RolloutPlan

pytestmark = pytest.mark.slow

TENANTS = Consumer("shop", 120), Consumer("web", 70), Consumer("billing", 10)


@pytest.mark.parametrize("errors", [0.3, 1.0])
def test_shared_outage_that_begins_with_a_step_is_no_evidence(errors: float) -> None:
    def state_after_outage(seed: int) -> str:
        run = Run(Version(), Version(), TENANTS, RolloutPlan(steps=(10, 100), hold_ms=20_000), seed)
        while not run.rollout.step:
            run.until(run.second + 1)
        run.outage = lambda _second: (errors, 1.0)
        return run.until(run.second + 15).rollout.state

    assert Counter(map(state_after_outage, range(10))) == {"running": 10}


@pytest.mark.parametrize("names", [["a"], ["a", "b", "c"], ["a@rule", "b@rule", "c@rule"]])
@pytest.mark.parametrize(("seconds", "state"), [(1, "running"), (10, "rolled_back")])
def test_one_burst_of_errors_is_no_proof_however_many_report_it(
    names: list[str], seconds: int, state: str
) -> None:
    good, consumers = Version(errors=0), [Consumer(name, 70) for name in names]
    run = Run(good, good, consumers, RolloutPlan(steps=(10, 100))).until(1)

    run.new = Version(errors=1)
    run.until(run.second + seconds)
    run.new = good

    assert run.until(30).rollout.state == state
