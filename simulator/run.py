"""Run one seed and check the history that its clients observed."""

import logging
import traceback
from typing import Final

import msgspec

from simulator.checkers.models import RegistryModel
from simulator.checkers.operations import Operation, Verdict
from simulator.checkers.session_guarantees import check_monotonic, check_once, check_staleness
from simulator.checkers.watch_order import check_watch
from simulator.checkers.wgl import check_linearizable
from simulator.checkers.witness import check_witness
from simulator.plan import MS, Engine, Plan, generate_plan
from simulator.simulation import Simulation
from simulator.trace import Line
from simulator.violation import Violation
from waypost.errors import WaypostError

SLOW_CHECK_EVERY: Final = 16
"""One seed in this many also runs the slow checker that does not trust log indexes."""
SLOW_CHECK_STEPS: Final = 50_000
"""The step limit for the slow checker, so that one hard history cannot dominate the run time."""
DRIFT_SHARE: Final = 20
"""The clock that measures staleness may drift by one part in this number."""


# Silence the simulated nodes, because their log messages would duplicate the event log.
logging.getLogger("waypost.server").addHandler(logging.NullHandler())


class Failure(msgspec.Struct, frozen=True):
    """A violated invariant and a description of the violation."""

    invariant: str
    description: str
    where: str = ""
    """The traceback, if the failure is an exception."""
    verdict: Verdict | None = None


class Outcome(msgspec.Struct, frozen=True):
    """The result of one run."""

    seed: int
    engine: Engine
    steps: int
    virtual_ns: int
    convergence_ns: int
    """How long the cluster took to converge, or 0 if it did not."""
    trace: str
    """A hash of everything that happened."""
    marks: dict[str, int]
    failure: Failure | None = None
    lines: tuple[Line, ...] = ()
    """The event log, if the run failed or details were requested."""
    history: tuple[Operation, ...] = ()


def run_seed(seed: int, engine: Engine) -> Outcome:
    """Generate the plan for a seed and run it."""
    return run_plan(generate_plan(seed, engine))


def run_plan(plan: Plan, *, details: bool = False) -> Outcome:
    """Run a plan and check the history of its clients."""
    simulation = Simulation(plan, details=details)
    failure: Failure | None = None
    history: list[Operation] = []
    try:
        simulation.run()
    except Violation as violation:
        failure = Failure(violation.invariant, violation.description)
    except (AssertionError, WaypostError, LookupError, TypeError, ValueError) as error:
        # A node should never raise an exception, so any exception fails the run.
        failure = Failure(f"raised {type(error).__name__}", str(error), traceback.format_exc())
    else:
        history = simulation.history()
        failure = _check_history(plan, simulation, history)
    if failure is not None and not history:
        history = list(simulation.recorder.operations)
    is_verbose = failure is not None or details
    return Outcome(
        seed=plan.seed,
        engine=plan.setting.engine,
        steps=simulation.trace.steps,
        virtual_ns=simulation.now,
        convergence_ns=simulation.convergence_ns,
        trace=simulation.trace.digest,
        marks=simulation.marks.counts,
        failure=failure,
        lines=tuple(simulation.trace.lines) if is_verbose else (),
        history=tuple(history) if is_verbose else (),
    )


def _check_history(plan: Plan, simulation: Simulation, history: list[Operation]) -> Failure | None:
    """Check the client history and return the first failure, if any."""
    model = RegistryModel()
    has_clock_faults = any(fault.kind == "clock_stop" for fault in plan.faults)
    verdicts = [
        ("linearizable", check_witness(model, history)),
        ("monotonic", check_monotonic(history)),
        ("once", check_once(simulation.oracle.effects.once)),
    ]
    verdicts += [
        ("watch", check_watch(simulation.oracle.effects.changes, watched))
        for watcher in simulation.watchers
        for watched in watcher.histories
    ]
    if not has_clock_faults:
        reads = [op for op in history if op.kind == "resolve" and op.stale is not None]
        slack = 500 * MS // DRIFT_SHARE
        verdicts.append(("staleness", check_staleness(history, reads, slack=slack)))
    if plan.seed % SLOW_CHECK_EVERY == 0:
        exact = [op for op in history if op.stale == 0]
        verdicts.append(
            ("linearizable", check_linearizable(model, exact, steps_max=SLOW_CHECK_STEPS))
        )
    for name, verdict in verdicts:
        if verdict.outcome == "unknown":
            simulation.marks.hit("checker undecided")
        elif not verdict.is_ok:
            return Failure(name, verdict.why, verdict=verdict)
    return None
